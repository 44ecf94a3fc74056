//! The clients of one node. They pass messages to the spool in the way an SMTP session does.

use std::time::Duration;

use bytes::Bytes;
use ppsw_base::{Clock as _, Envelope, Quarantine, Recipient};
use ppsw_spool::queue::AcceptError;
use rand::RngExt as _;

use super::{
    ledger::Ledger,
    world::{Process, now, pause},
};
use crate::{
    checker::{Answer, Item, body_hash},
    traffic::{
        cases::{self, Case, Gate, Tag},
        sizes,
    },
};

/// How long a client waits for its `250`, and for a leader.
const COMMIT_DEADLINE: Duration = Duration::from_secs(20);
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// One in so many messages has a case, and one in so many of those has megabytes.
const CASE_ONE_IN: u32 = 10;
const LARGE_ONE_IN: u32 = 80;

/// The sender of ordinary mail.
pub(crate) const SENDER: &str = "sender@client.example";

/// The header line that a node adds in front of each message.
pub(crate) const PREPEND: &str = "Received: by a simulated node\r\n";

/// One message that is being sent. If the process dies, dropping this notes that the client got no
/// answer.
struct Offer {
    ledger: Ledger,
    items: Vec<Item>,
    dot: bool,
    answer: Option<Answer>,
}

impl Offer {
    fn end(mut self, answer: Answer) {
        self.answer = Some(answer);
    }
}

impl Drop for Offer {
    fn drop(&mut self) {
        let silent = if self.dot { Answer::Unknown } else { Answer::NotOffered };
        let answer = self.answer.unwrap_or(silent);
        for item in &self.items {
            self.ledger.answer(now(), *item, answer);
        }
    }
}

/// Sends one message after the other until the faults are over.
pub(crate) async fn run(process: Process) {
    while !process.world.is_calm() {
        pause(5..160).await;
        send(&process).await;
    }
}

async fn send(process: &Process) {
    let Ok(mut writer) = process.spool.begin(LEADER_TIMEOUT).await else { return };
    let ledger = process.world.ledger.clone();
    let Draft { body, mut envelope, items, case } = draft(process);
    let mut offer = Offer { ledger, items, dot: false, answer: None };
    for chunk in body.chunks(64 * 1024) {
        if writer.write(chunk).await.is_err() {
            return offer.end(Answer::NotOffered);
        }
        pause(0..3).await;
    }
    if rand::rng().random_ratio(1, 40) {
        writer.abort().await;
        return offer.end(Answer::NotOffered);
    }
    offer.dot = true;
    envelope.received = process.clock.now();
    let accepted = writer.accept(envelope, COMMIT_DEADLINE).await;
    let answer = match accepted {
        Ok(_) => Answer::Acknowledged,
        // The client sees this answer, and keeps the message.
        Err(AcceptError::NoMajority | AcceptError::Moved | AcceptError::NoSpace) => Answer::Refused,
        Err(_) => Answer::Unknown,
    };
    if let Some(case) = case.filter(|_| answer == Answer::Acknowledged) {
        offer.ledger.count(case);
    }
    offer.end(answer);
}

/// Makes a body: `message N`, and a filling that depends on the number.
pub(super) fn body(message: u64, bytes: usize) -> Vec<u8> {
    let mut body = format!("message {message}\r\n").into_bytes();
    let mut state = message.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    while body.len() < bytes {
        // Marsaglia's xorshift: fast, and no two messages are alike.
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        body.extend_from_slice(&state.to_le_bytes());
    }
    body
}

/// A message that the ledger knows of.
struct Draft {
    body: Vec<u8>,
    envelope: Envelope,
    items: Vec<Item>,
    case: Option<&'static Case>,
}

fn draft(process: &Process) -> Draft {
    let ledger = &process.world.ledger;
    let mut rng = rand::rng();
    let has_case = process.world.has_cases && rng.random_ratio(1, CASE_ONE_IN);
    if has_case && let Some(case) = cases::choose(&mut rng, |_| true) {
        return special(ledger, Tag { round: 1, number: ledger.next_message(), case });
    }
    ordinary(ledger)
}

fn ordinary(ledger: &Ledger) -> Draft {
    let mut rng = rand::rng();
    let recipients = if rng.random_ratio(1, 5) { rng.random_range(2..5) } else { 1_u16 };
    let bytes = match rng.random_range(0..100) {
        0..90 => rng.random_range(0..3_000),
        90..98 => rng.random_range(3_000..60_000),
        _ => rng.random_range(60_000..600_000),
    };
    let message = ledger.next_message();
    let body = body(message, bytes);
    let items: Vec<_> = (0..recipients).map(|recipient| Item { message, recipient }).collect();
    items.iter().for_each(|item| ledger.offer(*item, body_hash(&body)));
    let addresses = (0..recipients).map(|number| format!("r{number}@sink.example"));
    Draft { body, envelope: envelope(SENDER.to_owned(), addresses), items, case: None }
}

fn special(ledger: &Ledger, tag: Tag) -> Draft {
    let mut rng = rand::rng();
    // The size is that of the post, or that of a copy, which contains the added header line.
    let added = if rng.random() { PREPEND.len() } else { 0 };
    let bytes = sizes::choose(&mut rng, LARGE_ONE_IN) - added;
    let mut body = body(tag.number, bytes);
    body.truncate(bytes);
    let plan = tag.plan(&mut rng);
    let items = ledger.offer_case(&plan, tag.number, &body);
    let mut envelope = envelope(tag.sender(), plan.recipients.into_iter());
    if tag.case.is_checked() {
        // The filter never answers in time, so all its verdicts go through the log.
        let waits = matches!(tag.case.gate, Gate::Scanner { .. });
        let unchecked = if waits { vec!["virus".to_owned()] } else { Vec::new() };
        let reason = tag.case.name.to_owned();
        envelope.quarantine = Some(Quarantine { reason, unchecked, ..Quarantine::default() });
    }
    Draft { body, envelope, items, case: Some(tag.case) }
}

pub(super) fn envelope(sender: String, addresses: impl Iterator<Item = String>) -> Envelope {
    Envelope {
        sender,
        recipients: addresses
            .map(|address| Recipient { address, ..Recipient::default() })
            .collect(),
        prepend: Bytes::from_static(PREPEND.as_bytes()),
        ..Envelope::default()
    }
}
