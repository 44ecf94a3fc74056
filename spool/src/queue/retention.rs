//! Limits the length of this node's log, and reports what pins it (docs/internals/spool.md,
//! "Retention").
//!
//! All groups share the log, so one old entry pins its segment and all later ones. The log may grow
//! to twice the size of the queued mail, or to a configured floor if that is more. Beyond that
//! *bound*, each group with entries in the oldest segments takes a checkpoint. If messages still
//! need those entries, its leader is asked to rewrite them ([`super::carry`]).
//!
//! A [`Hold`] names the first entry of a group, and the generation of the segment that contains it.

use std::sync::Weak;

use metrics::gauge;
use ppsw_base::{MessageId, NodeId, UnixMs};
use rand::RngExt as _;
use tracing::{debug, warn};

use super::{
    Partition,
    index::Pin,
    spool::{Inner, Spool},
};
use crate::{
    group::{Group, GroupId},
    limits::{RETENTION_PERIOD, RETENTION_PERIOD_LONG_LOG},
    log::{Hold, Retention, Usage},
};

/// Length of the node's log, and what pins it.
#[derive(Clone, Debug, Default)]
pub struct LogReport {
    pub usage: Usage,
    /// Approximate size of the log entries that the messages in this node's partitions need.
    pub live_bytes: u64,
    /// Length beyond which old messages are rewritten.
    pub bound_bytes: u64,
    /// Groups with entries in the log. The one that pins most segments comes first.
    pub kept: Vec<PinnedRange>,
}

/// The part of the log that a group pins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PinnedRange {
    pub group: GroupId,
    /// Index of the group's first entry.
    pub first: u64,
    /// Number of segments from the one with that entry to the end of the log.
    pub segments: u64,
    /// Size of these segments.
    pub bytes: u64,
    pub reason: PinReason,
}

/// Reason why a group needs its oldest segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PinReason {
    /// A queued message.
    Message { id: MessageId, received: UnixMs },
    /// A message that is being received.
    Upload { id: MessageId },
    /// A replay needs these recent entries to decide whether later ones are applied or refused.
    History,
    /// No reason: a checkpoint could free `entries`. It is taken as soon as that frees enough.
    Checkpoint { entries: u64 },
    /// A checkpoint was taken, but a voter still needs the entries.
    Voter { node: NodeId, silent_ms: Option<u64> },
    /// The group is the control group, or no longer runs here.
    Other,
}

/// Checks the length of the log until the spool is dropped.
pub(super) async fn run(inner: Weak<Inner>) {
    let mut too_long = false;
    loop {
        let period = if too_long { RETENTION_PERIOD_LONG_LOG } else { RETENTION_PERIOD };
        let pause = period.mul_f64(rand::rng().random_range(0.75..1.25));
        tokio::time::sleep(pause).await;
        let Some(inner) = inner.upgrade() else { return };
        too_long = Spool::from_inner(inner).trim_if_too_long().await;
    }
}

impl Spool {
    /// Reports length and pins of the node's log. Asks the file system.
    #[must_use]
    pub fn log_report(&self) -> LogReport {
        let log = self.groups().log();
        let usage = log.usage();
        let retention = log.retention();
        let live_bytes = self.live_bytes();
        let mut kept: Vec<PinnedRange> =
            retention.holds.iter().map(|hold| self.pinned_range(*hold, &retention)).collect();
        kept.sort_by_key(|range| (std::cmp::Reverse(range.segments), range.group));
        LogReport { usage, live_bytes, bound_bytes: self.bound_bytes(live_bytes), kept }
    }

    /// If the log is too long, takes the checkpoints that shorten it, and asks the leaders to do
    /// the rest. Returns whether it is too long.
    async fn trim_if_too_long(&self) -> bool {
        let retention = self.groups().log().retention();
        let live_bytes = self.live_bytes();
        let bound = self.bound_bytes(live_bytes);
        // The bound also limits how many free segment files are kept for reuse.
        self.groups().log().keep_files(bound);
        report_metrics(&retention, live_bytes);

        let Some(keep_from) = first_generation_to_keep(&retention, bound) else { return false };
        for hold in retention.holds.iter().filter(|hold| hold.generation < keep_from) {
            let Some(upto) = self.groups().log().last_before(hold.group, keep_from) else {
                continue;
            };
            self.trim_group(*hold, upto).await;
        }
        true
    }

    /// Lets a group free its entries up to `upto`, as far as it can, and asks its leader for the
    /// rest.
    async fn trim_group(&self, hold: Hold, upto: u64) {
        let Some(group) = self.groups().get(hold.group) else { return };
        if let Err(error) = group.finish_purge() {
            warn!(group = hold.group, "the log is too long and was not trimmed: {error}");
        }
        if group.status().checkpoint_index >= Some(upto) {
            // The entries are about to be purged.
            return;
        }

        let Some(partition) = self.get(hold.group) else {
            // The checkpoint of the control group contains its whole state.
            return take_checkpoint(&group).await;
        };
        let last_purgeable = partition.last_purgeable_index();
        if last_purgeable >= Some(hold.first) {
            take_checkpoint(&group).await;
        }
        if last_purgeable < Some(upto)
            && let Err(why) = self.groups().ask_trim(hold.group, upto).await
        {
            debug!(partition = hold.group, upto, "cannot ask the leader to trim the log: {why}");
        }
    }

    fn bound_bytes(&self, live_bytes: u64) -> u64 {
        self.log_floor().max(live_bytes.saturating_mul(2))
    }

    fn live_bytes(&self) -> u64 {
        self.partitions().iter().map(Partition::live_bytes).sum()
    }

    fn pinned_range(&self, hold: Hold, retention: &Retention) -> PinnedRange {
        let PinnedSize { segments, bytes } = pinned_size(hold, retention);
        let reason = self.pin_reason(hold);
        PinnedRange { group: hold.group, first: hold.first, segments, bytes, reason }
    }

    /// Finds out why a group still has its oldest entry.
    fn pin_reason(&self, hold: Hold) -> PinReason {
        let Some(partition) = self.get(hold.group) else { return PinReason::Other };
        if let Some(reason) = voter_that_lags(&partition.group(), hold.first) {
            return reason;
        }

        let last_in_oldest_segment =
            self.groups().log().last_before(hold.group, hold.generation + 1);
        let (first_needed, pin) = partition.first_pin();
        if Some(first_needed) > last_in_oldest_segment {
            // The oldest segment could be freed.
            return PinReason::Checkpoint { entries: first_needed.saturating_sub(hold.first) };
        }

        match pin {
            Pin::Message(id) => match partition.get(id) {
                Some(message) => PinReason::Message { id, received: message.envelope.received },
                None => PinReason::History,
            },
            Pin::Upload(id) => PinReason::Upload { id },
            Pin::History | Pin::Nobody => PinReason::History,
        }
    }
}

async fn take_checkpoint(group: &Group) {
    if let Err(error) = group.checkpoint().await {
        warn!(group = group.id(), "the log is too long and was not trimmed: {error}");
    }
}

/// Returns the voter that prevents the purge of entries from `first` on although a later checkpoint
/// exists.
fn voter_that_lags(group: &Group, first: u64) -> Option<PinReason> {
    let status = group.status();
    let checkpoint = status.checkpoint_index.filter(|index| *index >= first)?;
    let (node, matched) = status.matched.iter().min_by_key(|(_, matched)| **matched)?;
    if *matched >= Some(checkpoint) {
        return None;
    }
    let silent_ms = status.heard_ms.get(node).copied().flatten();
    Some(PinReason::Voter { node: *node, silent_ms })
}

fn report_metrics(retention: &Retention, live_bytes: u64) {
    gauge!("ppsw_log_bytes").set(log_bytes(retention) as f64);
    gauge!("ppsw_log_live_bytes").set(live_bytes as f64);
    for hold in &retention.holds {
        let segments = pinned_size(*hold, retention).segments;
        gauge!("ppsw_log_oldest_entry_segments", "group" => hold.group.to_string())
            .set(segments as f64);
    }
}

fn log_bytes(retention: &Retention) -> u64 {
    retention.segments.iter().map(|(_, bytes)| bytes).sum()
}

#[derive(Default)]
struct PinnedSize {
    segments: u64,
    bytes: u64,
}

/// Measures the log from the segment with a group's first entry to its end.
fn pinned_size(hold: Hold, retention: &Retention) -> PinnedSize {
    let mut size = PinnedSize::default();
    for &(generation, bytes) in &retention.segments {
        if generation >= hold.generation {
            size.segments += 1;
            size.bytes += bytes;
        }
    }
    size
}

/// The first generation to keep, so that the log is not longer than `bound`. `None` if it is short
/// enough. The segment that is being written always stays.
fn first_generation_to_keep(retention: &Retention, bound: u64) -> Option<u64> {
    let mut bytes = log_bytes(retention);
    let mut keep_from = None;
    for pair in retention.segments.windows(2) {
        if bytes <= bound {
            break;
        }
        let (_, oldest_bytes) = pair[0];
        let (next_generation, _) = pair[1];
        bytes -= oldest_bytes;
        keep_from = Some(next_generation);
    }
    keep_from
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_segments_go_until_the_log_is_short_enough() {
        let segments = vec![(3, 10), (4, 10), (5, 15), (6, 10)];
        let retention = Retention { segments, holds: Vec::new() };
        assert_eq!(first_generation_to_keep(&retention, 45), None);
        assert_eq!(first_generation_to_keep(&retention, 44), Some(4));
        assert_eq!(first_generation_to_keep(&retention, 25), Some(5));
        assert_eq!(first_generation_to_keep(&retention, 24), Some(6));
        assert_eq!(
            first_generation_to_keep(&retention, 0),
            Some(6),
            "never the one that is being written"
        );
        let hold = Hold { group: 1, first: 7, generation: 5 };
        let size = pinned_size(hold, &retention);
        assert_eq!((size.segments, size.bytes), (2, 25));
    }
}
