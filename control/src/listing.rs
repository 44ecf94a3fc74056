//! How `ppswctl queue list` and `ppswd salvage` show messages.

use std::{borrow::Cow, time::Duration};

use ppsw_base::NodeId;
use ppsw_interface::{Pattern, lock_text};
use ppsw_mail::{AddrSpec, canonical_address};
use ppsw_proto::control as pb;
use ppsw_spool::queue::{Member, MessageState, QueuedMessage, RecipientEntry, RecipientState};
use serde_json::{Value, json};

use crate::outcome::write_origin;

/// The fixed lifetime behind the field `expires`, which only remains because scripts read it. The
/// field `given_up` has the real time.
const MESSAGE_LIFETIME: Duration = Duration::from_secs(5 * 24 * 3600);

/// The reason that is shown for a message which an operator has put on hold.
const BY_OPERATOR: &str = "an operator holds it";

/// Describes a message in the queue. `node` leads its partition, and `lock` is that of its user.
#[must_use]
pub fn item(
    message: &QueuedMessage,
    partition: u32,
    node: NodeId,
    lock: Option<&pb::UserLock>,
) -> pb::QueueItem {
    let envelope = &message.envelope;
    let is_held = lock.is_some() || message.state == MessageState::Held;
    let hold = if is_held { describe_hold(message, lock) } else { Hold::default() };
    let provenance = envelope.provenance.as_ref();
    pb::QueueItem {
        id: message.id.to_string(),
        sender: envelope.sender.clone(),
        recipients: (0..).zip(&message.recipients).map(recipient).collect(),
        received_ms: envelope.received.0,
        next_retry_ms: if is_held { 0 } else { next_attempt_ms(message) },
        expires_ms: envelope.received.plus(MESSAGE_LIFETIME).0,
        // This depends on the policy, so a running node fills it in.
        given_up_ms: 0,
        not_before_ms: 0,
        not_before_reason: String::new(),
        size: message.size,
        state: if is_held { "held" } else { "queued" }.to_owned(),
        node,
        partition,
        warned: message.warned,
        origin: Some(write_origin(envelope.origin.clone())),
        sent_by: provenance.map_or("", |it| it.kind.name()).to_owned(),
        author: provenance.map_or("", |it| &it.author).to_owned(),
        signs: provenance.is_some_and(|it| it.signs),
        label: envelope.label.clone(),
        lock: hold.lock,
        reason: hold.reason,
        score: hold.spam_score,
        unconfirmed: false,
        omitted_recipients: 0,
        selected_members: Vec::new(),
        scheduler_state: pb::SchedulerState::Unspecified.into(),
    }
}

/// Why a message is held. All fields are empty for a message that is not.
#[derive(Default)]
struct Hold {
    /// The description of the user's lock, or empty if the user is not locked.
    lock: String,
    reason: String,
    spam_score: Option<f64>,
}

/// Explains a held message by its user's lock, or else its quarantine, or else an operator's hold.
fn describe_hold(message: &QueuedMessage, lock: Option<&pb::UserLock>) -> Hold {
    let quarantine = message.envelope.quarantine.as_ref();
    let score_in_hundredths = quarantine.and_then(|quarantine| quarantine.score);
    let spam_score = score_in_hundredths.map(|score| f64::from(score) / 100.0);
    if let Some(lock) = lock {
        let reason = lock_text(lock);
        return Hold { lock: reason.clone(), reason, spam_score };
    }
    let reason = quarantine.map_or(BY_OPERATOR, |quarantine| &quarantine.reason).to_owned();
    Hold { lock: String::new(), reason, spam_score }
}

/// Returns when the earliest unfinished recipient may be tried, or 0 if all are finished.
fn next_attempt_ms(message: &QueuedMessage) -> u64 {
    let due = message.recipients.iter().filter_map(RecipientEntry::due);
    let Some(earliest_due) = due.min() else { return 0 };
    earliest_due.max(message.not_before).0
}

/// Describes what the scheduler does with a message, if it has the message.
#[must_use]
pub fn scheduler_state(item: &pb::QueueItem) -> Option<&'static str> {
    match item.scheduler_state() {
        pb::SchedulerState::Unspecified => None,
        pb::SchedulerState::Ready => Some("ready"),
        pb::SchedulerState::Running => Some("running"),
        pb::SchedulerState::WaitingForSlot => Some("waiting for a slot"),
        pb::SchedulerState::WaitingAfterError => Some("waiting after a local error"),
        pb::SchedulerState::WaitingForOperator => Some("waiting for an operator's command"),
        pb::SchedulerState::WaitingForTrial => Some("waiting to be tried alone"),
    }
}

const fn state_name(state: RecipientState) -> &'static str {
    match state {
        RecipientState::New => "new",
        RecipientState::Deferred => "deferred",
        RecipientState::Delivered => "delivered",
        RecipientState::Failed => "failed",
    }
}

fn recipient((number, entry): (u32, &RecipientEntry)) -> pb::QueueRecipient {
    let is_own_member = entry.waits.is_empty() && entry.final_address.is_empty();
    let members = entry.members(number).filter(|_| !is_own_member);
    pb::QueueRecipient {
        address: entry.recipient.address.clone(),
        state: state_name(entry.state).to_owned(),
        attempts: entry.attempts,
        last_error: entry.last_error.clone(),
        next_due_ms: entry.due().unwrap_or_default().0,
        members: members.map(member).collect(),
        held: entry.is_held,
        selected: None,
    }
}

fn member(member: Member<'_>) -> pb::QueueRecipient {
    let schedule = member.schedule;
    pb::QueueRecipient {
        address: member.address().to_owned(),
        state: state_name(member.state).to_owned(),
        attempts: schedule.attempts,
        last_error: member.error.to_owned(),
        next_due_ms: if schedule.is_held { 0 } else { schedule.due.0 },
        held: schedule.is_held,
        ..pb::QueueRecipient::default()
    }
}

/// Returns the members of a recipient, or the recipient itself if it lists none.
#[must_use]
pub fn members_of(recipient: &pb::QueueRecipient) -> &[pb::QueueRecipient] {
    if recipient.members.is_empty() { std::slice::from_ref(recipient) } else { &recipient.members }
}

/// Returns an address for people. An internationalized domain has the form `xn--` as in the totals,
/// whichever form the sender has used.
#[must_use]
pub fn shown(address: &str) -> Cow<'_, str> {
    if AddrSpec::new(address).domain().is_ascii() {
        address.into()
    } else {
        canonical_address(address)
    }
}

/// Returns the members of a recipient, unless it only leads to another spelling of its own domain.
#[must_use]
pub fn other_members(recipient: &pb::QueueRecipient) -> &[pb::QueueRecipient] {
    match &recipient.members[..] {
        [only] if canonical_address(&only.address) == canonical_address(&recipient.address) => &[],
        members => members,
    }
}

/// Whether a recipient or a member still waits for the message.
#[must_use]
pub fn is_waiting(recipient: &pb::QueueRecipient) -> bool {
    matches!(recipient.state.as_str(), "new" | "deferred")
}

fn member_json(member: &pb::QueueRecipient) -> Value {
    json!({
        "address": member.address,
        "state": member.state,
        "attempts": member.attempts,
        "last_error": non_empty(&member.last_error),
        "next_retry": rfc3339(member.next_due_ms),
        "held": member.held,
        "selected": member.selected,
    })
}

/// Describes a message for scripts.
#[must_use]
pub fn item_json(item: &pb::QueueItem) -> Value {
    let recipients = item.recipients.iter().map(|recipient| {
        let mut json = member_json(recipient);
        let members = members_of(recipient).iter().filter(|it| is_waiting(it));
        json["members"] = members.map(member_json).collect();
        json
    });
    let origin = item.origin.clone().unwrap_or_default();
    json!({
        "id": item.id,
        "sender": item.sender,
        "recipients": Value::from_iter(recipients),
        "received": rfc3339(item.received_ms),
        "next_retry": rfc3339(item.next_retry_ms),
        "expires": rfc3339(item.expires_ms),
        "given_up": rfc3339(item.given_up_ms),
        "not_before": rfc3339(item.not_before_ms),
        "not_before_reason": non_empty(&item.not_before_reason),
        "size": item.size,
        "state": item.state,
        "scheduler": scheduler_state(item),
        "node": item.node,
        "partition": item.partition,
        "unconfirmed": item.unconfirmed,
        "user": non_empty(&origin.authenticated),
        "sent_by": non_empty(&item.sent_by),
        "author": non_empty(&item.author),
        "signs": item.signs,
        "label": non_empty(&item.label),
        "client": non_empty(address(&origin.client)),
        "client_name": non_empty(&origin.client_name),
        "lock": non_empty(&item.lock),
        "reason": non_empty(&item.reason),
        "score": item.score,
    })
}

fn non_empty(text: &str) -> Option<&str> {
    if text.is_empty() { None } else { Some(text) }
}

/// The address of a client, without its port.
#[must_use]
pub fn address(client: &str) -> &str {
    let address = client.rsplit_once(':').map_or(client, |(address, _)| address);
    address.trim_start_matches('[').trim_end_matches(']')
}

/// Describes a message for people, with a line for each recipient and each member behind it. Those
/// that wait but are not selected are only counted. A delivered recipient is shown only if it matches
/// `recipient_filter`.
#[must_use]
pub fn item_lines(item: &pb::QueueItem, now_ms: u64, recipient_filter: Option<&Pattern>) -> String {
    let mut lines = format!(
        "{:>7} {:>9} {} <{}>{}{}",
        span(now_ms.saturating_sub(item.received_ms)),
        item.size,
        item.id,
        shown(&item.sender),
        held_marker(item),
        if item.unconfirmed { " *** unconfirmed ***" } else { "" }
    );
    let is_left_out = |it: &&pb::QueueRecipient| is_waiting(it) && it.selected == Some(false);
    let held = |it: &pb::QueueRecipient| if it.held { " *** held ***" } else { "" };
    for recipient in item.recipients.iter().filter(|it| !is_left_out(it)) {
        let pb::QueueRecipient { state, address, .. } = recipient;
        if state != "delivered" || recipient_filter.is_some_and(|it| it.matches(address)) {
            lines += &format!("\n{state:>18} {}{}", shown(address), held(recipient));
        }
        for member in other_members(recipient).iter().filter(|it| !is_left_out(it)) {
            lines +=
                &format!("\n{:>18}   -> {}{}", member.state, shown(&member.address), held(member));
        }
    }
    let left_out = item.recipients.iter().flat_map(members_of).filter(is_left_out).count();
    if left_out > 0 {
        lines += &format!("\n{:>18} {left_out} not selected", "and");
    }
    lines
}

/// Returns the mark of a held message, which gives the reason only for a quarantine.
fn held_marker(item: &pb::QueueItem) -> String {
    let shows_reason =
        item.lock.is_empty() && !item.reason.is_empty() && item.reason != BY_OPERATOR;
    if item.state != "held" {
        String::new()
    } else if shows_reason {
        format!(" *** held *** {}", item.reason)
    } else {
        " *** held ***".to_owned()
    }
}

/// Formats a duration for tables, with its two largest units.
#[must_use]
pub fn span(milliseconds: u64) -> String {
    let seconds = milliseconds / 1000;
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m{:02}s", seconds / 60, seconds % 60),
        3600..86_400 => format!("{}h{:02}m", seconds / 3600, seconds / 60 % 60),
        _ => format!("{}d{:02}h", seconds / 86_400, seconds / 3600 % 24),
    }
}

/// Formats a time as RFC 3339 in UTC. The time 0 becomes `null`.
#[must_use]
pub fn rfc3339(unix_ms: u64) -> Value {
    let time =
        i64::try_from(unix_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    match time {
        Some(time) if unix_ms != 0 => time.to_string().into(),
        _ => Value::Null,
    }
}

#[cfg(test)]
mod tests {
    use ppsw_spool::queue::example::message;

    use super::*;

    #[test]
    fn internationalized_domain_is_listed_in_one_form() {
        let to =
            ["jörg@bücher.example", "team@Example.org"].map(|it| (it, RecipientState::Deferred));
        let mut mail = message("s@bücher.example", &to, 1);
        for (entry, address) in mail.recipients.iter_mut().zip(["jörg", "bo"]) {
            entry.final_address = format!("{address}@xn--bcher-kva.example");
        }
        let item = item(&mail, 1, 1, None);
        let text = item_lines(&item, 1, None);
        let expected = "<s@xn--bcher-kva.example> deferred jörg@xn--bcher-kva.example \
                        deferred team@Example.org deferred -> bo@xn--bcher-kva.example";
        assert!(Vec::from_iter(text.split_whitespace()).join(" ").ends_with(expected), "{text}");
        assert_eq!(item_json(&item)["recipients"][0]["address"], "jörg@bücher.example");
    }
}
