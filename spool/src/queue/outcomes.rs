//! Records the outcome of an attempt, in several entries if one is not enough.
//!
//! After a timeout, the deliverer cannot know whether its entry was committed, so it records the
//! outcome again. A repetition must therefore create no second bounce, and must count as a success
//! even if the queue refuses it.

use std::{
    borrow::{Borrow, Cow},
    collections::{BTreeMap, BTreeSet, HashMap},
    time::Duration,
};

use tracing::debug;

use super::{
    entry::{self, DERIVE_VERSION, WAITS_VERSION},
    message::{AddressOutcome, AttemptOutcome, Created, QueuedMessage},
    replica::Replica,
};
use crate::{
    faults::{self, Fault},
    group::{ProposeError, Reply},
    limits::{ADDRESSES_PER_ENTRY_MAX, ENTRY_BYTES_MAX, OUTCOME_PART_BYTES, OUTCOMES_MAX_DELAY},
};

/// Reason why an outcome is not recorded, or is not known to be.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RecordError {
    /// After `Timeout`, record the same outcome again. `NotLeader` names the node to forward it to.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The queue will never take this outcome. Its addresses are still open, and the messages that
    /// it was to create do not exist.
    #[error("the queue has refused the outcome: {0}")]
    Refused(String),
}

impl Replica {
    /// Records the outcome of an attempt. `Ok` means that nothing is left to do: the outcome is
    /// recorded now or was before, or the message has left the queue.
    ///
    /// # Errors
    /// See [`RecordError`]. If the outcome needs several entries, those before the error remain,
    /// and none is proposed after it.
    pub async fn record(
        &self,
        outcome: impl Borrow<AttemptOutcome>,
        deadline: Duration,
    ) -> Result<(), RecordError> {
        let outcome = outcome.borrow();
        // This deliberate bug drops only one outcome in eight, so that it is not trivial to detect.
        if faults::active(Fault::DropOutcome) && outcome.message.counter.is_multiple_of(8) {
            return Ok(());
        }

        let for_older_nodes;
        let outcome = if self.may_write(WAITS_VERSION) {
            outcome
        } else {
            for_older_nodes = outcome.with_shared_due_times();
            &for_older_nodes
        };
        let whole = self.make_repeatable(outcome);
        let payload = entry::outcome(&whole);
        if payload.len() <= ENTRY_BYTES_MAX {
            let reply = self.propose_within(payload, OUTCOMES_MAX_DELAY, deadline).await?;
            return self.check_reply(&whole, reply);
        }

        for part in split_outcome(whole.into_owned()) {
            let part = self.make_repeatable(&part);
            let reply = self.propose(entry::outcome(&part), deadline).await?;
            self.check_reply(&part, reply)?;
        }
        Ok(())
    }

    /// Whether an outcome comes too late to create its messages, for example because an operator
    /// has dropped their recipients. [`Self::record`] succeeds all the same.
    pub fn is_too_late(&self, outcome: &AttemptOutcome) -> bool {
        self.get(outcome.message).is_none_or(|message| {
            is_superseded(outcome, &message)
                || outcome.ends_something() && !outcome.is_news_for(&message)
        })
    }

    /// Makes sure that a repetition of the outcome creates no messages, whatever their ids.
    fn make_repeatable<'a>(&self, outcome: &'a AttemptOutcome) -> Cow<'a, AttemptOutcome> {
        if outcome.creates.is_empty() {
            return Cow::Borrowed(outcome);
        }
        // The queue recognises a repetition because the delay warning, recipients or addresses that
        // it finishes are finished already. That works only if the outcome finishes any.
        let skip_if_repeated = outcome.ends_something() && self.may_write(DERIVE_VERSION);
        let mut outcome = outcome.clone();
        for created in &mut outcome.creates {
            created.once = skip_if_repeated;
        }
        Cow::Owned(outcome)
    }

    /// Turns a refusal into an error, unless the message has left the queue or all recipients that
    /// the outcome names are finished.
    fn check_reply(&self, outcome: &AttemptOutcome, reply: Reply) -> Result<(), RecordError> {
        let Reply::Refused(why) = reply else { return Ok(()) };
        let is_needed =
            self.get(outcome.message).is_some_and(|message| !is_superseded(outcome, &message));
        if is_needed && !faults::active(Fault::IgnoreRefusal) {
            return Err(RecordError::Refused(why));
        }
        debug!(id = %outcome.message, "an outcome was not needed: {why}");
        Ok(())
    }
}

impl AttemptOutcome {
    fn ends_something(&self) -> bool {
        self.warned
            || !self.finished.is_empty()
            || self.results.iter().any(AddressOutcome::is_final)
    }
}

/// Whether an outcome names some recipients, and all of them are already finished.
fn is_superseded(outcome: &AttemptOutcome, message: &QueuedMessage) -> bool {
    for number in outcome.named_recipients() {
        if message.recipients.get(number as usize).is_none_or(|recipient| recipient.is_open()) {
            return false;
        }
    }
    outcome.named_recipients().next().is_some()
}

/// Returns one group of results for each created message, which reports them, and a last group with
/// the results that no message reports.
fn group_by_report(results: Vec<AddressOutcome>, creates: &[Created]) -> Vec<Vec<AddressOutcome>> {
    let mut report_by_address = HashMap::new();
    for (number, created) in creates.iter().enumerate() {
        for (recipient, address) in &created.about {
            report_by_address.insert((*recipient, address.as_str()), number);
        }
    }

    let mut groups = vec![Vec::new(); creates.len() + 1];
    for result in results {
        let group = report_by_address.get(&(result.recipient, result.address.as_str()));
        groups[group.copied().unwrap_or(creates.len())].push(result);
    }
    groups
}

/// Splits an outcome that is too long for one entry. Each new message is followed by the results
/// that it reports, so a result is never recorded before its message, and normally in the same
/// entry.
fn split_outcome(outcome: AttemptOutcome) -> Vec<AttemptOutcome> {
    let AttemptOutcome { message, results, finished, creates, warned, partial, obsolete } = outcome;
    let groups = group_by_report(results, &creates);

    let empty = AttemptOutcome { message, partial: true, ..AttemptOutcome::default() };
    let mut parts = Parts { full: Vec::new(), last: empty.clone(), empty, bytes: 0 };
    let mut creates = creates.into_iter();
    for group in groups {
        match creates.next() {
            Some(created) => parts.add(Some(created), group),
            None => group.into_iter().for_each(|result| parts.add(None, vec![result])),
        }
    }
    let Parts { full: mut parts, mut last, empty, .. } = parts;

    // Obsolete waits (retry states of addresses) are removed after all results, because a later
    // result would recreate the wait that stands for the recipient's other addresses.
    for obsolete in obsolete.chunks(ADDRESSES_PER_ENTRY_MAX) {
        let next = AttemptOutcome { obsolete: obsolete.to_vec(), ..empty.clone() };
        parts.push(std::mem::replace(&mut last, next));
    }
    parts.push(AttemptOutcome { warned, partial, ..last });

    distribute_finished(&mut parts, finished);
    parts
}

/// Lists each finished recipient in the part with its last result, because a finished recipient
/// accepts no more results. A recipient without results goes into the last part.
fn distribute_finished(parts: &mut [AttemptOutcome], finished: Vec<u32>) {
    let mut last_part_by_recipient = BTreeMap::new();
    for (number, part) in parts.iter().enumerate() {
        last_part_by_recipient.extend(part.results.iter().map(|result| (result.recipient, number)));
    }
    for recipient in finished.into_iter().collect::<BTreeSet<u32>>() {
        let number = last_part_by_recipient.get(&recipient).copied().unwrap_or(parts.len() - 1);
        parts[number].finished.push(recipient);
    }
}

/// The parts of an outcome while it is being split.
struct Parts {
    /// The parts that are full.
    full: Vec<AttemptOutcome>,
    /// The part that is being filled.
    last: AttemptOutcome,
    /// The template for a new part.
    empty: AttemptOutcome,
    /// Size of what `last` contains.
    bytes: usize,
}

impl Parts {
    /// Adds a message and results that must share an entry. Begins a new part if they do not fit.
    fn add(&mut self, created: Option<Created>, results: Vec<AddressOutcome>) {
        let creates = created.into_iter().collect();
        let mut addition = AttemptOutcome { results, creates, ..self.empty.clone() };
        let bytes = entry::outcome(&addition).len();
        if self.bytes > 0 && self.bytes + bytes > OUTCOME_PART_BYTES {
            self.full.push(std::mem::replace(&mut self.last, self.empty.clone()));
            self.bytes = 0;
        }
        self.bytes += bytes;
        self.last.creates.append(&mut addition.creates);
        self.last.results.append(&mut addition.results);
    }
}
