//! Returns mail that has been held for too long. The node that leads a message does it.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt as _, stream};
use ppsw_base::{Clock, MessageId, UnixMs};
use ppsw_control::{Plane, Verb, Wanted};
use ppsw_policy::{Configuration, Options};
use ppsw_spool::queue::{Partition, QueuedMessage};
use tokio::{sync::watch, time::sleep};

use crate::{deliver::Deliverer, lists::is_held_by_list, sys::blocking};

/// Shortest and longest time between two searches. In between, it is a tenth of the shorter expiry.
const PERIOD_MIN: Duration = Duration::from_secs(1);
const PERIOD_MAX: Duration = Duration::from_secs(600);

/// Messages that are returned in parallel, so that their log entries share syncs.
const RETURNED_AT_ONCE: usize = 16;

pub(crate) struct Expiry {
    pub(crate) plane: Plane,
    pub(crate) deliverer: Deliverer,
    pub(crate) configuration: watch::Receiver<Arc<Configuration>>,
    pub(crate) clock: Arc<dyn Clock>,
}

impl Expiry {
    /// Never returns.
    pub(crate) async fn run(self) {
        let mut searched = self.clock.instant();
        loop {
            // In short steps, because a new policy may shorten the period.
            sleep(PERIOD_MIN).await;
            let configuration = Arc::clone(&self.configuration.borrow());
            let Options { hold_expiry, lists_hold_expiry, .. } = configuration.options();
            let Some(shortest) = hold_expiry.iter().chain(lists_hold_expiry).min() else {
                continue;
            };
            let waited = self.clock.instant().saturating_duration_since(searched);
            if waited < (*shortest / 10).min(PERIOD_MAX) {
                continue;
            }
            if self.plane.active_rules().soft_bounce_until(self.clock.now()).is_some() {
                continue;
            }
            for partition in self.plane.spool().partitions() {
                if partition.may_deliver() && self.plane.confirmed_clock().is_some() {
                    self.round(&partition, Arc::clone(&configuration)).await;
                }
            }
            searched = self.clock.instant();
        }
    }

    async fn round(&self, partition: &Partition, configuration: Arc<Configuration>) {
        let (held, now) = (partition.held(), self.clock.now());
        let expired: Vec<(MessageId, &str)> = blocking::run(move || {
            let expired = |message: Arc<QueuedMessage>| {
                expired_by(&message, configuration.options(), now)
                    .map(|option| (message.id, option))
            };
            held.filter_map(expired).collect()
        })
        .await;
        let expire = async |(id, option)| {
            let Some(message) = partition.get(id) else { return };
            let recipients: Vec<u32> = (0_u32..).take(message.recipients.len()).collect();
            let reason = format!("held for longer than {option} allows");
            let wanted = Wanted { verb: Verb::Expire, by: "ppswd".to_owned(), reason };
            if let Err(why) = self.deliverer.operate(partition, id, &recipients, &wanted).await {
                // The message stays, and the next round finds it again.
                tracing::warn!(%id, "cannot return a message whose hold has expired: {why}");
            }
        };
        stream::iter(expired).for_each_concurrent(RETURNED_AT_ONCE, expire).await;
    }
}

/// Returns the name of the option by which a held message has expired, if it has.
fn expired_by(message: &QueuedMessage, options: &Options, now: UnixMs) -> Option<&'static str> {
    let (expiry, option) = match is_held_by_list(message) {
        true => (options.lists_hold_expiry?, "lists_hold_expiry"),
        false => (options.hold_expiry?, "hold_expiry"),
    };
    (now.since(message.envelope.received) >= expiry).then_some(option)
}
