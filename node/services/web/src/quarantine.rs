//! Finds the spam that is held for one person.
//!
//! The spam stays in the queue. It is looked up there under every address that may be the person's.
//! Addresses change hands, so each result is then checked against who owned it on arrival. The
//! queue lists only envelopes, and subjects are read from the messages within a time limit.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use ppsw_base::Owner;
use ppsw_control::limits::QUARANTINE_LISTED_MAX;
use ppsw_interface::Pattern;
use ppsw_list_rules::Received;
use ppsw_policy::{Configuration, accounts::Account};
use ppsw_proto::control::{HeldSpam, QuarantineRequest};
use tokio::time::{Instant, timeout};

use crate::{error::PageError, site::Site, unrecorded};

/// Time to read the subjects of held messages. A list is useful without them.
const SUBJECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Time after which a search reads no further subjects.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

/// How many subjects a search reads at the same time.
const SUBJECTS_AT_ONCE: usize = 25;

/// How much of a held message is searched for its subject.
const HEAD_BYTES: usize = 32 << 10;

/// A subject is cut to this length in a list.
const SUBJECT_CHARS_MAX: usize = 120;

/// The quarantine of one person.
pub(crate) struct Quarantine<'a> {
    pub(crate) site: &'a Site,
    pub(crate) configuration: &'a Configuration,
    pub(crate) account: &'a Account,
}

/// The held messages that a search of the queue has found.
pub(crate) struct Listing {
    /// The newest first.
    pub(crate) messages: Vec<HeldSpam>,
    /// The whole queue was searched. During a failover, a part of it has no leader.
    pub(crate) is_complete: bool,
    /// There are too many to list them all.
    pub(crate) has_more: bool,
}

impl Listing {
    /// Lists the spam that is held under some addresses. The queue files spam under the main
    /// address of its owner, and under the empty address if it has none.
    pub(crate) async fn at(
        site: &Site,
        addresses: BTreeSet<String>,
        is_wanted: impl Fn(&HeldSpam) -> bool,
    ) -> Self {
        let request = QuarantineRequest { addresses: Vec::from_iter(addresses), ..<_>::default() };
        let (found, is_complete) = site.cluster.quarantine(request).await;
        let mut messages = found.messages;
        messages.retain(is_wanted);
        messages
            .sort_by(|one, other| (other.received_ms, &other.id).cmp(&(one.received_ms, &one.id)));
        Self { messages, is_complete, has_more: found.more }
    }
}

/// Returns all addresses under which spam is held, and whether the whole queue was searched.
pub(crate) async fn all_held_addresses(site: &Site) -> (Vec<String>, bool) {
    let mut all: Vec<String> = Vec::new();
    loop {
        let after = Some(all.last().cloned().unwrap_or_default());
        let request = QuarantineRequest { after, ..<_>::default() };
        let (found, is_complete) = site.cluster.quarantine(request).await;
        // Each node lists only its first addresses, so beyond the limit the union may have gaps.
        let sorted = BTreeSet::from_iter(found.addresses);
        let is_last = sorted.len() < QUARANTINE_LISTED_MAX;
        all.extend(sorted.into_iter().take(QUARANTINE_LISTED_MAX));
        if is_last || !is_complete {
            return (all, is_complete);
        }
    }
}

/// Returns the owner of the recipient, as it was recorded when the message arrived.
pub(crate) fn owner(message: &HeldSpam) -> Owner {
    Owner::read(message.owner.as_deref())
}

/// Returns the address that a mail program would show as the sender.
pub(crate) fn author(message: &HeldSpam) -> &str {
    if message.author.is_empty() { &message.sender } else { &message.author }
}

impl Quarantine<'_> {
    /// Lists all of the person's spam, including that for which no owner was recorded.
    pub(crate) async fn list(&self) -> Listing {
        let Self { site, configuration, account } = *self;
        let mut addresses = BTreeSet::from_iter(configuration.main_addresses(account));
        let others = unrecorded::held_addresses(site, configuration, account).await;
        addresses.extend(others.addresses);
        let mut listing = self.list_at(addresses).await;
        listing.is_complete &= others.is_complete;
        listing.has_more |= others.has_more;
        listing
    }

    /// Lists only the person's spam that is held under these addresses.
    pub(crate) async fn list_at(&self, addresses: BTreeSet<String>) -> Listing {
        let mut listing = Listing::at(self.site, addresses, |message| self.owns(message)).await;
        // A message that is held for several of the person's addresses is listed only once.
        listing.messages.dedup_by(|one, other| one.id == other.id);
        listing
    }

    fn owns(&self, message: &HeldSpam) -> bool {
        let HeldSpam { recipient, received_ms, .. } = message;
        self.configuration.is_owner(self.account, &owner(message), recipient, *received_ms)
    }

    /// Returns a message once for each of the person's addresses for which it is held.
    pub(crate) async fn find(&self, id: &str) -> Result<Vec<HeldSpam>, PageError> {
        let request = QuarantineRequest { id: Some(id.to_owned()), ..<_>::default() };
        let (found, is_complete) = self.site.cluster.quarantine(request).await;
        if found.messages.is_empty() && !is_complete {
            let text = "A server does not answer at the moment. Try again in a minute.";
            return Err(PageError::Unavailable(text.to_owned()));
        }
        let (mut own, others): (Vec<_>, Vec<_>) =
            found.messages.into_iter().partition(|it| self.owns(it));

        // The queue selects recipients by patterns, and a sender can put `*` into a suffix. An
        // action on such a recipient would also reach other people's copies, so it is left out.
        own.retain(|it| {
            let pattern = Pattern::new(&it.recipient);
            !others.iter().any(|other| pattern.matches(&other.recipient))
        });
        Ok(own)
    }

    /// Returns the subject of each message, or a remark in its place.
    pub(crate) async fn subjects(&self, messages: &[HeldSpam]) -> Vec<String> {
        join_all(messages.iter().map(|message| self.subject_for_list(&message.id))).await
    }

    /// Keeps the messages whose sender or subject contains a text in lower case. Returns how many
    /// subjects could not be read.
    pub(crate) async fn search(&self, messages: &mut Vec<HeldSpam>, text: &str) -> usize {
        let deadline = Instant::now() + SEARCH_TIMEOUT;
        // If the wait for a permit times out, the deadline has passed and only senders are
        // searched.
        let _permit = timeout(SEARCH_TIMEOUT, self.site.user_searches().acquire()).await;
        let mut unread_subjects = 0;
        for batch in std::mem::take(messages).chunks(SUBJECTS_AT_ONCE) {
            let results =
                join_all(batch.iter().map(|message| self.matches_search(message, text, deadline)))
                    .await;
            for (message, result) in batch.iter().zip(results) {
                match result {
                    Some(true) => messages.push(message.clone()),
                    Some(false) => {}
                    None => unread_subjects += 1,
                }
            }
        }
        unread_subjects
    }

    /// Whether the sender or the subject contains a text, or `None` if the subject cannot be read.
    async fn matches_search(
        &self,
        message: &HeldSpam,
        text: &str,
        deadline: Instant,
    ) -> Option<bool> {
        if [&message.author, &message.sender].iter().any(|it| it.to_lowercase().contains(text)) {
            return Some(true);
        }
        if Instant::now() >= deadline {
            return None;
        }
        Some(self.read_subject(&message.id).await?.to_lowercase().contains(text))
    }

    async fn read_subject(&self, id: &str) -> Option<String> {
        let head = timeout(SUBJECT_TIMEOUT, self.site.cluster.held_content(id, HEAD_BYTES)).await;
        Some(Received::read(&head.ok()??).subject)
    }

    async fn subject_for_list(&self, id: &str) -> String {
        let Some(subject) = self.read_subject(id).await else {
            return "(subject not available)".to_owned();
        };
        match subject.trim() {
            "" => "(no subject)".to_owned(),
            subject => subject.chars().take(SUBJECT_CHARS_MAX).collect(),
        }
    }
}
