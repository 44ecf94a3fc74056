//! Sums up the mail that waits in some partitions, by its next hops.

use std::{pin::pin, sync::Arc, time::Duration};

use futures::StreamExt as _;
use ppsw_base::{PartitionId, UnixMs};
use ppsw_interface::flow::{Waiting, counts::window_start, measure::LASTING};
use ppsw_spool::queue::Replica;

use crate::scan::scan;

/// Younger mail is not counted, because most of it is about to leave.
const AGE_MIN: Duration = Duration::from_secs(5);

/// The mail that was waiting at one moment.
#[derive(Debug, Default)]
pub struct Census {
    pub waiting: Waiting,
    /// The partitions that were counted.
    partitions: Vec<PartitionId>,
}

impl Census {
    /// Counts the mail in these replicas, and lets other tasks run in between.
    pub async fn take(replicas: &[Arc<Replica>], now: UnixMs) -> Self {
        let mut census = Self::default();
        for replica in replicas {
            let received_until = UnixMs(now.0.saturating_sub(AGE_MIN.as_millis() as u64));
            // This adds the messages to the replica's totals per class of similar mail.
            replica.count(received_until).await;
            let mut totals = pin!(scan(replica.classes()));
            while let Some(total) = totals.next().await {
                let recent = replica.count_since(&total, window_start(now));
                census.waiting.add(&total, recent, now);
            }
            census.partitions.push(replica.id());
        }
        census
    }

    /// Whether a partition has not been counted, although its mail has waited long enough to affect
    /// the verdict on whether mail is flowing.
    pub(crate) fn lacks(&self, replica: &Replica, now: UnixMs) -> bool {
        !self.partitions.contains(&replica.id())
            && replica.oldest_queued().is_some_and(|received| now.since(received) >= LASTING)
    }
}
