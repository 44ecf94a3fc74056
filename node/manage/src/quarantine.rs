//! Finds the spam that is held for one person.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use ppsw_control::Pattern;
use ppsw_lists::Received;
use ppsw_mail::AddrSpec;
use ppsw_policy::{Configuration, accounts::Account};
use ppsw_proto::control::{HeldSpam, QuarantineRequest};
use tokio::time::timeout;

use crate::{error::PageError, site::Site};

/// Time to read the subjects of held messages. A list is useful without them.
const SUBJECT_TIME: Duration = Duration::from_secs(2);

/// Bytes of a held message in which its subject is looked for.
const HEAD_BYTES: usize = 32 << 10;

/// Characters of a subject that a list shows.
const SUBJECT_CHARS_MAX: usize = 120;

/// The quarantine of one person.
pub(crate) struct Quarantine<'a> {
    pub(crate) site: &'a Site,
    pub(crate) configuration: &'a Configuration,
    pub(crate) account: &'a Account,
}

pub(crate) struct Listing {
    /// The newest first.
    pub(crate) messages: Vec<HeldSpam>,
    /// The whole queue was searched. During a failover, a part of it has no leader.
    pub(crate) is_complete: bool,
    /// There are too many to list them all.
    pub(crate) has_more: bool,
}

/// Returns the addresses at which a person gets mail, or did before a change of name.
pub(crate) async fn all_addresses(configuration: &Configuration, account: &Account) -> Vec<String> {
    let mut addresses = configuration.addresses_of(account).await;
    addresses.extend(configuration.aliases_of(account));
    addresses.extend(configuration.former_addresses(account));
    addresses
}

/// Returns the address that a mail program would show as the sender.
pub(crate) fn author(message: &HeldSpam) -> &str {
    if message.author.is_empty() { &message.sender } else { &message.author }
}

impl Quarantine<'_> {
    pub(crate) async fn list(&self) -> Listing {
        self.list_for(&all_addresses(self.configuration, self.account).await).await
    }

    /// Asks first which spellings of the person's addresses have held mail, and then for that mail.
    /// So the messages of namesakes in other domains are never read.
    pub(crate) async fn list_for(&self, own: &[String]) -> Listing {
        let request = QuarantineRequest { prefixes: self.prefixes(own), ..<_>::default() };
        let (candidates, has_all_addresses) = self.site.cluster.quarantine(request).await;
        let mut former = self.configuration.former_addresses(self.account);
        let address = self.account.address();
        former.extend(self.configuration.has_left(address).then(|| address.to_owned()));
        let former = self.prefixes(&former);
        let may_be_own = |address: &String| {
            self.configuration.owner_of(address).is_some_and(|it| it.id() == self.account.id())
                || former.iter().any(|prefix| address.starts_with(prefix))
        };
        let addresses =
            BTreeSet::from_iter(candidates.addresses).into_iter().filter(may_be_own).collect();
        let request = QuarantineRequest { addresses, ..<_>::default() };
        let (found, is_complete) = self.site.cluster.quarantine(request).await;
        let mut messages = found.messages;
        messages.retain(|message| self.owns(message));
        messages
            .sort_by(|one, other| (other.received_ms, &other.id).cmp(&(one.received_ms, &one.id)));
        messages.dedup_by(|one, other| one.id == other.id);
        Listing {
            messages,
            is_complete: is_complete && has_all_addresses,
            has_more: found.more || candidates.more,
        }
    }

    /// Returns the beginnings of these addresses in any domain, with any suffix, and in quotes.
    fn prefixes(&self, addresses: &[String]) -> Vec<String> {
        let locals = addresses.iter().map(|it| AddrSpec::new(it).parts_or("").0.to_lowercase());
        let locals: BTreeSet<String> = locals.collect();
        let mut prefixes = Vec::new();
        // Suffixes come last, because anybody can invent more of them than a reply holds.
        for end in ['@', '"'].into_iter().chain(self.configuration.delimiters().chars()) {
            for local in &locals {
                prefixes.extend([format!("{local}{end}"), format!("\"{local}{end}")]);
            }
        }
        prefixes
    }

    fn owns(&self, message: &HeldSpam) -> bool {
        self.configuration.owned_at(self.account, &message.recipient, message.received_ms)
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
        // The queue selects recipients by patterns, and a sender can put `*` into a suffix.
        own.retain(|it| {
            let pattern = Pattern::new(&it.recipient);
            !others.iter().any(|other| pattern.matches(&other.recipient))
        });
        Ok(own)
    }

    /// Returns the subject of each message, or a remark in its place.
    pub(crate) async fn subjects(&self, messages: &[HeldSpam]) -> Vec<String> {
        join_all(messages.iter().map(|message| self.subject(&message.id))).await
    }

    async fn subject(&self, id: &str) -> String {
        let head = timeout(SUBJECT_TIME, self.site.cluster.held_content(id, HEAD_BYTES)).await;
        let Ok(Some(head)) = head else { return "(subject not available)".to_owned() };
        match Received::read(&head).subject.trim() {
            "" => "(no subject)".to_owned(),
            subject => subject.chars().take(SUBJECT_CHARS_MAX).collect(),
        }
    }
}
