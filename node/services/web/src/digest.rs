//! Tells users once a day about the new mail in their quarantine, if they or the site want that.
//!
//! A *round* covers the mail that has arrived since the previous round was due. It visits the
//! accounts in the order of their keys, and regularly saves its [`Progress`] in a replicated table.
//! After a failure, any node continues from there, so a digest may be repeated but is not skipped.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use ppsw_base::{levels::QUARANTINE_LEVEL, units::counted};
use ppsw_control::versions::NewLines;
use ppsw_policy::{
    Configuration,
    accounts::{Account, PageAccess},
    tables::line::{self, Kind},
};
use ppsw_proto::control::HeldSpam;
use tokio::task::coop::consume_budget;

use crate::{
    document::Document,
    error::PageError,
    pages::quarantine::PATH,
    quarantine::{Quarantine, all_held_addresses, author},
    services::Notice,
    site::Site,
};

/// The hour at which a day's digests are due, in the organisation's time zone.
const DUE_HOUR: i8 = 7;

const DAY_MS: u64 = 24 * 3_600 * 1_000;

/// The replicated table with the [`Progress`], from which a new leader continues.
const TABLE: &str = "accounts/digests/records";
const KEY: &str = "progress";

/// The progress is saved after this many digests, so a crash repeats no more than that.
const DIGESTS_PER_SAVE: usize = 100;

/// The most messages that one digest lists.
const LISTED_MESSAGES_MAX: usize = 20;

/// How far the latest round of digests has come.
struct Progress {
    /// The times of arrival that the latest digests cover.
    period: Range<u64>,
    /// The key of the first account that may still lack its digest, while a round is under way.
    next_account: Option<String>,
}

/// Somebody who wants a digest.
struct Reader {
    account: Account,
    /// The addresses under which their spam is held, if these are known already.
    addresses: Option<BTreeSet<String>>,
}

enum DigestOutcome {
    Sent,
    /// The reader is locked, or has no new spam.
    Skipped,
}

/// Sends the digests that are due. One node should call this now and then.
pub async fn send_digests(site: &Site) {
    if let Err(error) = send_all(site).await {
        tracing::warn!(%error, "cannot send all quarantine digests; the rest will follow");
    }
}

/// Continues an unfinished round of digests, or begins the next one if it is due.
async fn send_all(site: &Site) -> Result<(), PageError> {
    let configuration = site.cluster.configuration();
    if !configuration.offers_quarantine() || !site.cluster.supports(QUARANTINE_LEVEL) {
        return Ok(());
    }
    let Some(due) = last_due_ms(&configuration, site.cluster.now_ms()) else { return Ok(()) };

    let table = read_progress_table(site).await?;
    let saved = table.get(KEY).and_then(|it| Progress::read(line::split(it).1));
    let Some(Progress { period, next_account }) = round_to_run(saved, due) else { return Ok(()) };

    let mut readers = find_readers(site, &configuration).await?;
    // A site at which nobody uses digests does not need to record any progress.
    if readers.is_empty() && next_account.is_none() && !configuration.options().quarantine_digest {
        return Ok(());
    }
    if let Some(next_account) = &next_account {
        // Skip the accounts that this round has served.
        readers.retain(|key, _| key >= next_account);
    }
    send_round(site, &configuration, period, readers).await
}

/// Returns the unfinished round, or else a new one up to the time `due`, unless that is done.
fn round_to_run(saved: Option<Progress>, due: u64) -> Option<Progress> {
    match saved {
        Some(saved) if saved.next_account.is_some() => Some(saved),
        Some(saved) if saved.period.end >= due => None,
        Some(saved) => Some(Progress { period: saved.period.end..due, next_account: None }),
        None => Some(Progress { period: due.saturating_sub(DAY_MS)..due, next_account: None }),
    }
}

/// Sends each reader their digest for a period, and saves the progress on the way.
async fn send_round(
    site: &Site,
    configuration: &Configuration,
    period: Range<u64>,
    readers: BTreeMap<String, Reader>,
) -> Result<(), PageError> {
    // Starting at the limit forces a save before the first digest. If saving does not work,
    // nothing must be sent, or each call would send it again.
    let mut sent_since_save = DIGESTS_PER_SAVE;
    for (key, Reader { account, addresses }) in readers {
        let progress = Progress { period: period.clone(), next_account: Some(key) };
        if sent_since_save >= DIGESTS_PER_SAVE {
            progress.save(site).await?;
            sent_since_save = 0;
        }
        let quarantine = Quarantine { site, configuration, account: &account };
        match send_digest(&quarantine, addresses, &period).await {
            Ok(DigestOutcome::Sent) => sent_since_save += 1,
            Ok(DigestOutcome::Skipped) => {}
            Err(error) => {
                progress.save(site).await?;
                return Err(error);
            }
        }
    }
    Progress { period, next_account: None }.save(site).await
}

/// Returns the people who want a digest, by the keys of their accounts.
async fn find_readers(
    site: &Site,
    configuration: &Configuration,
) -> Result<BTreeMap<String, Reader>, PageError> {
    let is_on_by_default = configuration.options().quarantine_digest;
    if is_on_by_default {
        readers_with_held_spam(site, configuration).await
    } else {
        Ok(readers_who_opted_in(configuration))
    }
}

fn readers_who_opted_in(configuration: &Configuration) -> BTreeMap<String, Reader> {
    let mut readers = BTreeMap::new();
    for account in configuration.accounts_with("digest=yes") {
        readers.insert(account.key(), Reader { account, addresses: None });
    }
    readers
}

/// Finds readers through the addresses of held spam, because there may be no table of all users.
async fn readers_with_held_spam(
    site: &Site,
    configuration: &Configuration,
) -> Result<BTreeMap<String, Reader>, PageError> {
    let mut readers = BTreeMap::new();
    let (addresses, is_complete) = all_held_addresses(site).await;
    if !is_complete {
        return Err(incomplete_search_error());
    }
    for address in addresses {
        // Let other tasks run during this long loop.
        consume_budget().await;
        for account in configuration.accounts_behind(&address) {
            let record = account.record(configuration.tables()).unwrap_or_default();
            // An alias that leads outside would pass the digest on to a stranger.
            let access = configuration.access_to_pages(&account, site.has_sign_on());
            if configuration.wants_digest(&record) && access != PageAccess::None {
                let reader = Reader { account, addresses: None };
                let reader = readers.entry(reader.account.key()).or_insert(reader);
                reader.addresses.get_or_insert_default().insert(address.clone());
            }
        }
    }
    Ok(readers)
}

/// Returns the error for a search of held spam that could not reach a part of the queue.
fn incomplete_search_error() -> PageError {
    PageError::Unavailable("a partition has no leader".to_owned())
}

/// Returns the latest time at which digests became due.
fn last_due_ms(configuration: &Configuration, now_ms: u64) -> Option<u64> {
    let now = configuration.options().organisation.local(now_ms);
    let day = if now.hour() < DUE_HOUR { now.date().yesterday().ok()? } else { now.date() };
    let due = now.time_zone().to_timestamp(day.at(DUE_HOUR, 0, 0, 0)).ok()?;
    due.as_millisecond().try_into().ok()
}

/// Sends one digest about the spam that arrived in `period`.
async fn send_digest(
    quarantine: &Quarantine<'_>,
    addresses: Option<BTreeSet<String>>,
    period: &Range<u64>,
) -> Result<DigestOutcome, PageError> {
    let Quarantine { site, account, .. } = quarantine;
    // The digest of a locked user might follow a thief's forwarding.
    if site.cluster.is_locked(account.name()) {
        return Ok(DigestOutcome::Skipped);
    }

    let mut listing = match addresses {
        Some(addresses) => quarantine.list_at(addresses).await,
        None => quarantine.list().await,
    };
    if !listing.is_complete {
        return Err(incomplete_search_error());
    }
    listing.messages.retain(|message| period.contains(&message.received_ms));
    if listing.messages.is_empty() {
        return Ok(DigestOutcome::Skipped);
    }

    let text = digest_text(quarantine, &listing.messages).await;
    let subject = format!("{} in your quarantine", counted(listing.messages.len(), "new message"));
    let to = account.address().to_owned();
    site.cluster.notify(&Notice { to, subject, text, is_for_mailbox: false }).await?;
    Ok(DigestOutcome::Sent)
}

/// Writes the body of a digest, which lists the first messages and counts the rest.
async fn digest_text(quarantine: &Quarantine<'_>, messages: &[HeldSpam]) -> String {
    let Quarantine { site, configuration, .. } = quarantine;
    let (listed, unlisted) = messages.split_at(messages.len().min(LISTED_MESSAGES_MAX));
    let mut text = format!(
        "{} has held back mail for you that looks like spam, or that you refuse.\n\
         You can read, release or delete it, and turn off this digest, at\n\n{}{PATH}\n\n\
         The senders wrote the following lines. Do not trust links in them.\n",
        configuration.options().organisation_name(),
        site.settings.url,
    );
    for (message, subject) in listed.iter().zip(quarantine.subjects(listed).await) {
        text += &format!("\n  From: {}\n  Subject: {subject}\n", author(message));
    }
    if !unlisted.is_empty() {
        text += &format!("\nThe page lists {}.\n", counted(unlisted.len(), "more message"));
    }
    text
}

async fn read_progress_table(site: &Site) -> Result<Document, PageError> {
    let text = site.cluster.read(TABLE).await.map_err(PageError::Unavailable)?;
    Ok(Document::parse(Kind::Map, &String::from_utf8_lossy(&text.unwrap_or_default())))
}

impl Progress {
    /// Parses `START END [NEXT]`, as [`Self::save`] writes it.
    fn read(value: &str) -> Option<Self> {
        let mut words = value.split_whitespace();
        let start = words.next()?.parse().ok()?;
        let end = words.next()?.parse().ok()?;
        Some(Self { period: start..end, next_account: words.next().map(str::to_owned) })
    }

    async fn save(&self, site: &Site) -> Result<(), PageError> {
        let seen = site.cluster.stamp();
        let old = read_progress_table(site).await?;
        let next_account = self.next_account.as_deref().unwrap_or_default();
        let line = format!("{KEY}: {} {} {next_account}", self.period.start, self.period.end);
        let mut new = old.clone();
        new.set(KEY, Some(line.trim_end()));
        let edit = old.edit(&new, TABLE.to_owned());
        if edit.lines.is_empty() {
            return Ok(());
        }
        let reason = "noted the progress of the quarantine digests".to_owned();
        let lines = NewLines { tables: vec![edit], seen, by: "ppswd".to_owned(), reason };
        Ok(site.cluster.write(lines).await?)
    }
}
