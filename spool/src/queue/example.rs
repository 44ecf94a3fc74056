//! A queued message for the tests of other crates.

use std::collections::BTreeSet;

use ppsw_base::{Envelope, MessageId, Recipient, UnixMs};

use super::{Body, MessageState, QueuedMessage, RecipientEntry, RecipientState};

/// Returns a message of 100 bytes, whose recipients are due 5 ms after its arrival.
#[must_use]
pub fn message(sender: &str, to: &[(&str, RecipientState)], received: u64) -> QueuedMessage {
    let recipients = to
        .iter()
        .map(|(address, state)| RecipientEntry {
            recipient: Recipient { address: (*address).to_owned(), ..Recipient::default() },
            state: *state,
            attempts: 0,
            last_error: String::new(),
            reason: ppsw_base::Reason::Other,
            obstacle: None,
            next_due: UnixMs(received + 5),
            paused_until: UnixMs(0),
            done: BTreeSet::new(),
            expansion: None,
            failed: <_>::default(),
            waits: <_>::default(),
            final_address: String::new(),
            is_held: false,
            announced: 0,
        })
        .collect();
    QueuedMessage {
        id: MessageId { second: received, counter: 0, node: 1 },
        envelope: Envelope {
            sender: sender.to_owned(),
            received: UnixMs(received),
            ..Envelope::default()
        },
        state: MessageState::Queued,
        recipients,
        expansions: Vec::new(),
        body: Body::Inline { index: 0 },
        size: 100,
        warned: false,
        not_before: UnixMs(0),
    }
}
