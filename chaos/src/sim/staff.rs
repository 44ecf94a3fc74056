//! Those who decide about held mail on a simulated node: the filter that checks it again, the
//! moderator and the operator. They look again and again, so a decision that fails is repeated.

use std::time::Duration;

use ppsw_base::{Clock as _, Quarantine, Reason};
use ppsw_spool::queue::{
    AddressOutcome, AddressStatus, AttemptOutcome, Created, Partition, QueuedMessage,
};
use rand::RngExt as _;
use tokio::time::sleep;

use super::{
    client, lists,
    world::{Command, Process, now},
};
use crate::{
    checker::Fate,
    traffic::{
        cases::{Finding, Gate, Tag},
        lists::AUTHOR,
    },
};

/// The time between two checks of the held messages.
const POLL: Duration = Duration::from_millis(500);
const DEADLINE: Duration = Duration::from_secs(5);

/// Decides about held messages as long as the process lives.
pub(crate) async fn run(process: Process) {
    loop {
        sleep(POLL).await;
        for partition in process.spool.partitions() {
            if !partition.may_deliver() {
                continue;
            }
            for message in partition.held() {
                // Most wait for some seconds, so that they live through faults and rewrites.
                let lot = if process.world.is_calm() { 0 } else { rand::rng().random_range(0..20) };
                let key = (partition.id(), message.id);
                process.world.ledger.held(now(), process.node, message.id);
                match lot {
                    0..3 if process.in_flight().insert(key) => {
                        let process = process.clone();
                        let partition = partition.clone();
                        tokio::spawn(async move {
                            let done = decide(&process, &partition, &message).await.is_some();
                            let event = format!("decision about {}: {done}", message.id);
                            process.world.ledger.trace(now(), &event);
                            process.in_flight().remove(&key);
                        });
                    }
                    3 => {
                        let command = Command::Carry { partition: key.0, message: Some(key.1) };
                        process.world.order(process.node, command);
                    }
                    _ => {}
                }
            }
        }
    }
}

/// Takes the next step for a held message. Returns `None` unless it is known to have worked.
async fn decide(process: &Process, partition: &Partition, message: &QueuedMessage) -> Option<()> {
    let tag = Tag::find(&message.envelope.sender)?;
    let unchecked = !message.envelope.quarantine.as_ref()?.unchecked.is_empty();
    if unchecked && !matches!(tag.case.gate, Gate::Scanner { finds: Finding::Clean, .. }) {
        let reason = "the filter has found something".to_owned();
        let quarantine = Quarantine { reason, ..Quarantine::default() };
        return partition.judge(message.id, &quarantine, DEADLINE).await.ok().map(drop);
    }
    process.world.ledger.decide(now(), tag.number);
    let creates = match (tag.case.fate, tag.case.gate) {
        (Fate::Delivered | Fate::Released, _) => {
            let due = Some(process.clock.now());
            return partition.release(message.id, due, DEADLINE).await.ok().map(drop);
        }
        (Fate::Dropped, _) => None,
        (Fate::Returned, Gate::Moderator) => Some(lists::notice(process, AUTHOR, tag)?),
        // Such a message has one recipient.
        (Fate::Returned, _) => {
            Some(lists::report(process, client::SENDER, format!("bounce {} 0\r\n", tag.number))?)
        }
    };
    let outcome = give_up(message, creates);
    let finished = outcome.finished.clone();
    partition.record(outcome, DEADLINE).await.ok()?;
    process.world.ledger.recorded(now(), message.id, &finished);
    Some(())
}

/// The outcome that ends all recipients of a message.
fn give_up(message: &QueuedMessage, creates: Option<Created>) -> AttemptOutcome {
    let results: Vec<_> = (0..)
        .zip(&message.recipients)
        .map(|(recipient, attempt)| AddressOutcome {
            obstacle: None,
            reason: Reason::Other,
            recipient,
            address: attempt.recipient.address.clone(),
            verdict: AddressStatus::Failed,
            text: "unwanted".to_owned(),
            host: String::new(),
            began: None,
            has_siblings: false,
        })
        .collect();
    AttemptOutcome {
        message: message.id,
        finished: results.iter().map(|result| result.recipient).collect(),
        results,
        creates: creates.into_iter().collect(),
        warned: false,
        partial: false,
        obsolete: Vec::new(),
    }
}
