//! Tests of the whole queue. Tests of its parts are in their files.

mod cluster;
mod derive;
mod fake;
mod golden;
mod kept;
mod kept_replay;
mod leading;
mod replay;
mod retention;
mod revise;
mod salvage;
mod unconfirmed;
mod writing;

use ppsw_base::{Envelope, Expansion, MessageId, Origin, Quarantine, Recipient, TlsDemand, UnixMs};

use super::*;

fn id(counter: u64) -> MessageId {
    MessageId { second: 1_000, counter, node: 1 }
}

fn envelope(recipients: usize) -> Envelope {
    let to = |n| Recipient { address: format!("r{n}@example.org"), ..Recipient::default() };
    Envelope {
        sender: "s@example.org".into(),
        recipients: (0..recipients).map(to).collect(),
        received: UnixMs(1_000_000),
        prepend: bytes::Bytes::from_static(b"Received: here\r\n"),
        ..Envelope::default()
    }
}

fn outcome(
    message: MessageId,
    recipient: u32,
    verdict: AddressStatus,
    finish: bool,
) -> AttemptOutcome {
    AttemptOutcome {
        message,
        results: vec![AddressOutcome {
            obstacle: None,
            reason: ppsw_base::Reason::Other,
            recipient,
            address: format!("r{recipient}@example.org"),
            verdict,
            text: "451 4.2.2 later".into(),
            host: String::new(),
            began: None,
            has_siblings: false,
        }],
        finished: finish.then_some(recipient).into_iter().collect(),
        creates: Vec::new(),
        warned: false,
        partial: false,
        obsolete: Vec::new(),
    }
}
