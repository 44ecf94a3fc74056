//! Tells the policy how busy the node is.

use std::{sync::Arc, time::Duration};

use ppsw_base::{Clock as _, SystemClock};
use ppsw_control::Plane;
use ppsw_policy::{Configuration, LoadMetrics};
use ppsw_spool::queue::Spool;
use ppsw_sys::load::Load;
use tokio::sync::watch;

pub(super) struct NodeLoad {
    pub(super) spool: Spool,
    pub(super) plane: Plane,
    pub(super) load: Arc<Load>,
    pub(super) configuration: watch::Receiver<Arc<Configuration>>,
}

impl LoadMetrics for NodeLoad {
    /// Sums the backlog of the queue partitions that this node leads.
    fn queue_length(&self) -> u64 {
        let led_partitions =
            self.spool.partitions().into_iter().filter(|partition| partition.group().leads());
        led_partitions.map(|partition| partition.backlog() as u64).sum()
    }

    fn load(&self) -> Option<u32> {
        self.load.hundredths(SystemClock.instant())
    }

    fn commit_time(&self) -> Duration {
        let groups = self.spool.partitions().into_iter().map(|partition| partition.group());
        groups
            .filter(|group| group.leads())
            .map(|group| group.commit_time())
            .max()
            .unwrap_or_default()
    }

    fn room_bytes(&self) -> Option<u64> {
        Some(self.plane.free_bytes())
    }

    /// Returns the percentage of a personality's new sessions that `ppswctl shed` refuses.
    fn shed_percent(&self, personality: &str) -> u8 {
        self.plane.active_rules().shed_percent(personality, SystemClock.now())
    }

    /// Whether the policy or an operator has made all permanent refusals temporary.
    fn soft_bounces(&self) -> bool {
        let is_in_policy = self.configuration.borrow().options().soft_bounce;
        is_in_policy || self.plane.active_rules().soft_bounce_until(SystemClock.now()).is_some()
    }
}
