//! Turns the results of addresses into an outcome, which is the entry that the queue records, and
//! finds the recipients that it finishes. This module does no I/O.
//!
//! Routing leads each recipient to one or more addresses, which are identified by keys. A recipient
//! is finished when all its addresses have been delivered or have failed.
//!
//! While several addresses are left, the queue keeps a *wait* for each, which says when to retry
//! it. One further wait, [`FinalAddress::others`], covers the addresses without their own, and
//! keeps the recipient due. The queue does not know the routes, so an outcome has to tell it which
//! recipients are finished and which waits are *obsolete*.

use std::collections::{BTreeMap, HashMap, HashSet};

use ppsw_base::MessageId;
use ppsw_spool::queue::{
    AddressOutcome, AddressStatus, AttemptOutcome, FinalAddress, QueuedMessage, RecipientEntry,
    Wait,
};

use super::{plan::Plan, result::AddressResult};

/// The facts that the rounds of an attempt have found, and that the queue does not keep.
#[derive(Default)]
pub(super) struct Ledger {
    /// For each recipient, the keys of all addresses that it led to when it was last routed.
    pub(super) keys_by_recipient: BTreeMap<u32, Vec<String>>,
    pub(super) delivered_keys: HashSet<String>,
    /// The keys that have been deferred or have failed since they were last planned.
    recorded_keys: HashSet<String>,
    /// The number of plans that have been added.
    pub(super) rounds: usize,
    /// An outcome has changed the message since it was last read.
    pub(super) is_message_stale: bool,
    /// An outcome has been recorded while the attempt was still going on.
    pub(super) has_partial_outcome: bool,
    /// An outcome has finished the last recipient of the message.
    pub(super) is_complete: bool,
}

/// The results of one outcome for one recipient, by key.
type ResultsByKey<'a> = HashMap<&'a str, &'a AddressOutcome>;

/// An unfinished recipient in the queue, with the news that an outcome has for it.
struct OpenRecipient<'a> {
    number: u32,
    entry: &'a RecipientEntry,
    /// The keys of all addresses that it leads to.
    keys: &'a [String],
    results: &'a ResultsByKey<'a>,
}

impl OpenRecipient<'_> {
    /// Whether the outcome delivers or fails an address.
    fn has_final_result(&self, key: &str) -> bool {
        self.results.get(key).is_some_and(|result| result.is_final())
    }

    /// Whether the queue keeps waits for this recipient, or will do so after the outcome.
    fn uses_waits(&self) -> bool {
        !self.entry.waits.is_empty()
            || self.results.values().any(|result| needs_separate_waits(result))
    }
}

/// Returns an outcome with these results, which finishes no recipient and has no reports.
pub(crate) fn outcome_of(message: MessageId, results: &[AddressResult]) -> AttemptOutcome {
    let mut outcome = AttemptOutcome { message, ..AttemptOutcome::default() };
    outcome.results.reserve_exact(results.len());
    for result in results {
        let address = &result.address;
        for recipient in address.recipients.iter().copied() {
            outcome.results.push(AddressOutcome {
                recipient,
                address: address.key.clone(),
                verdict: result.verdict.clone(),
                text: result.text.clone(),
                reason: result.reason,
                obstacle: result.obstacle.clone(),
                host: result.host.as_ref().map(|host| host.name.clone()).unwrap_or_default(),
                began: result.began,
                has_siblings: address.is_one_of_several(),
            });
        }
    }
    outcome
}

/// Whether every recipient is finished after an outcome.
pub(crate) fn completes(message: &QueuedMessage, outcome: &AttemptOutcome) -> bool {
    let finished: HashSet<u32> = outcome.finished.iter().copied().collect();
    let mut recipients = (0_u32..).zip(&message.recipients);
    recipients.all(|(number, entry)| !entry.is_open() || finished.contains(&number))
}

impl Ledger {
    /// Takes over what a new plan knows about the recipients.
    pub(super) fn add_plan(&mut self, plan: &mut Plan) {
        self.rounds += 1;
        if self.rounds == 1 {
            self.keys_by_recipient = std::mem::take(&mut plan.keys_by_recipient);
            self.delivered_keys = std::mem::take(&mut plan.delivered_keys);
            return;
        }

        self.keys_by_recipient.append(&mut plan.keys_by_recipient);
        self.delivered_keys.extend(std::mem::take(&mut plan.delivered_keys));
        for address in plan.addresses() {
            self.recorded_keys.remove(&address.key);
        }
    }

    /// Notes the results of a partial outcome.
    pub(super) fn note_recorded(&mut self, results: &[AddressResult]) {
        self.is_message_stale = true;
        self.has_partial_outcome = true;
        for result in results {
            let keys = match result.verdict {
                AddressStatus::Delivered => &mut self.delivered_keys,
                AddressStatus::Deferred { .. } | AddressStatus::Failed => &mut self.recorded_keys,
            };
            keys.insert(result.address.key.clone());
        }
    }

    /// Adds to an outcome the recipients that it finishes, and the waits that are no longer needed.
    pub(super) fn conclude(&self, message: &QueuedMessage, outcome: &mut AttemptOutcome) {
        let AttemptOutcome { results, finished, obsolete, .. } = outcome;
        let mut by_recipient: BTreeMap<u32, ResultsByKey<'_>> = BTreeMap::new();
        for result in results.iter() {
            by_recipient.entry(result.recipient).or_default().insert(&result.address, result);
        }

        let no_results = ResultsByKey::new();
        for (&number, keys) in &self.keys_by_recipient {
            let entry = message.recipients.get(number as usize);
            let Some(entry) = entry.filter(|entry| entry.is_open()) else { continue };
            let results = by_recipient.get(&number).unwrap_or(&no_results);
            let recipient = OpenRecipient { number, entry, keys, results };
            // A held member that has left its alias stays until an operator decides about it.
            let is_kept =
                |(key, wait): (&String, &Wait)| wait.is_held && !self.has_ended(key, &recipient);
            if keys.iter().all(|key| self.has_ended(key, &recipient))
                && !entry.waits.iter().any(is_kept)
            {
                finished.push(number);
            } else if recipient.uses_waits() {
                self.append_obsolete_waits(&recipient, obsolete);
            }
        }
    }

    /// Whether an address is finished: by this outcome, by an earlier delivery, or in the queue.
    fn has_ended(&self, key: &str, recipient: &OpenRecipient<'_>) -> bool {
        recipient.has_final_result(key)
            || self.delivered_keys.contains(key)
            || recipient.entry.done.contains(key)
    }

    /// Whether an unfinished address has its own wait: by this outcome, in the queue, or by an
    /// earlier outcome of this attempt.
    fn has_own_wait(&self, key: &str, recipient: &OpenRecipient<'_>) -> bool {
        recipient.results.contains_key(key)
            || recipient.entry.waits.contains_key(key)
            || self.recorded_keys.contains(key)
    }

    /// Appends the waits that an unfinished recipient no longer needs.
    fn append_obsolete_waits(
        &self,
        recipient: &OpenRecipient<'_>,
        obsolete: &mut Vec<FinalAddress>,
    ) {
        let OpenRecipient { number, entry, keys, results } = *recipient;
        let mut open_keys: HashSet<&str> = keys.iter().map(String::as_str).collect();
        open_keys.retain(|key| !self.has_ended(key, recipient));
        let others = FinalAddress::others(number);

        // A wait is obsolete if the alias has lost this member, or another recipient has delivered
        // to it. An address with a final result in this outcome need not be listed.
        for key in entry.waits.keys().filter(|key| **key != others.address) {
            if !open_keys.contains(key.as_str()) && !recipient.has_final_result(key) {
                obsolete.push(FinalAddress { recipient: number, address: key.clone() });
            }
        }

        // The wait for the other addresses is obsolete once every open address has its own.
        let all_have_waits = open_keys.into_iter().all(|key| self.has_own_wait(key, recipient));
        let may_have_others_wait = !results.is_empty() || entry.waits.contains_key(&others.address);
        if all_have_waits && may_have_others_wait {
            obsolete.push(others);
        }
    }
}

/// Whether a result makes the queue keep a separate wait for each address of its recipient.
fn needs_separate_waits(result: &AddressOutcome) -> bool {
    result.has_siblings && result.verdict != AddressStatus::Delivered
}
