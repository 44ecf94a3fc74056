//! Schedules periodic work that only one node of the cluster does: the leader of the control group.

use std::time::Duration;

use ppsw_spool::ticks;
use tokio::time::sleep;

/// How often a node checks whether it has become the leader, while work is due.
const POLL_PERIOD: Duration = Duration::from_secs(1);

/// The schedule of a periodic job. A *turn* is one occasion on which this node should run it.
pub struct OnLeader<L> {
    /// Tells whether this node is the leader now.
    is_leader: L,
    period: Duration,
    /// Whether the next turn comes without waiting for a period.
    starts_now: bool,
}

impl<L: Fn() -> bool> OnLeader<L> {
    /// Schedules a job whose first turn comes after one period.
    pub const fn every(period: Duration, is_leader: L) -> Self {
        Self { is_leader, period, starts_now: false }
    }

    /// Lets the first turn come as soon as this node leads.
    pub fn starting_now(self) -> Self {
        Self { starts_now: true, ..self }
    }

    /// Waits until a period has passed since the previous turn ended, and this node leads.
    pub async fn turn(&mut self) {
        self.turn_or(|| {}).await;
    }

    /// Like [`Self::turn`], but calls `on_follower` whenever work is due while another node leads.
    pub async fn turn_or(&mut self, mut on_follower: impl FnMut()) {
        let starts_now = std::mem::take(&mut self.starts_now);
        if !starts_now {
            sleep(self.period).await;
        }
        while !(self.is_leader)() {
            on_follower();
            ticks::pause(POLL_PERIOD).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn turns_come_only_while_this_node_leads() {
        let start = Instant::now();
        let seconds = || start.elapsed().as_secs();
        let is_leader = || !(15..45).contains(&seconds());
        let mut job = OnLeader::every(Duration::from_secs(10), is_leader).starting_now();
        let (mut turns, mut followed) = (Vec::new(), 0);
        for _ in 0..4 {
            job.turn_or(|| followed += 1).await;
            turns.push(seconds());
        }
        assert_eq!(turns, [0, 10, 45, 55]);
        assert!((25..=26).contains(&followed), "{followed}");
        OnLeader::every(Duration::from_secs(10), is_leader).turn().await;
        assert_eq!(seconds(), 65);
    }
}
