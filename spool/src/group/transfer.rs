//! Transfers the leadership of a group to another voter.
//!
//! A successor is *fit* if it is a voter, lacks few entries, and has answered a heartbeat lately.

use std::time::Duration;

use openraft::{Instant, async_runtime::watch::WatchReceiver};
use ppsw_base::NodeId;
use tokio::time::timeout;

use super::{ChangeError, Group, ProposeError};
use crate::limits;

impl Group {
    /// Hands leadership over to `to`, if that node is fit. Once the transfer has begun, this
    /// replica has no lease in this term, even if leadership does not move. If the successor does
    /// not take over within an election timeout, this replica campaigns itself.
    ///
    /// # Errors
    /// `Unfit` if `to` is not a voter, lags or is silent, or if another node leads in the end;
    /// `NotNow` if leadership did not move in time or another transfer is under way; `Propose` if
    /// this replica does not lead.
    pub async fn transfer(&self, to: NodeId, deadline: Duration) -> Result<(), ChangeError> {
        // The guard keeps a second transfer from starting until this one has ended.
        let Ok(_guard) = self.transferring().try_lock() else {
            return Err(ChangeError::NotNow("another transfer is under way".to_owned()));
        };
        if to == self.node() && self.leads() {
            return Ok(());
        }
        self.check_successor(to)?;
        self.wait_until_replicated_to(to).await?;

        let term = self.status().term;
        self.give_up_lease(term);
        let triggered = self.raft().trigger().transfer_leader(to).await;
        triggered.map_err(|error| ProposeError::Stopped(error.to_string()))?;

        let Ok(leader) = timeout(deadline, self.wait_for_leader_after(term)).await else {
            let why = format!("leadership has not moved within {deadline:?}");
            return Err(ChangeError::NotNow(why));
        };
        let leader = leader?;
        if leader == to {
            return Ok(());
        }
        let why = format!("it did not take over in time; node {leader} leads now");
        Err(ChangeError::Unfit { node: to, why })
    }

    /// The best candidate for `transfer`: of the other voters that answer, the one with the most
    /// entries.
    #[must_use]
    pub fn best_successor(&self) -> Option<NodeId> {
        let status = self.status();
        let candidates =
            status.voters.iter().copied().filter(|node| self.transfer_is_possible(*node));
        candidates.max_by_key(|node| status.matched.get(node).copied().flatten())
    }

    /// Whether [`Group::transfer`] to this node would be tried now.
    #[must_use]
    pub fn transfer_is_possible(&self, to: NodeId) -> bool {
        self.check_successor(to).is_ok()
    }

    /// Checks that this replica leads, and that `to` is another voter which keeps up and answers.
    fn check_successor(&self, to: NodeId) -> Result<(), ChangeError> {
        let status = self.status();
        if status.leader != Some(self.node()) {
            return Err(ProposeError::NotLeader { leader: status.leader }.into());
        }
        if to == self.node() {
            return Err(unfit(to, "it leads already"));
        }
        if !status.voters.contains(&to) {
            return Err(unfit(to, "it is not a voter of this group"));
        }

        let matched = status.matched.get(&to).copied().flatten();
        let last_index = status.last_index.unwrap_or(0);
        if matched.is_none_or(|index| index + limits::TRANSFER_LAG_MAX < last_index) {
            return Err(unfit(to, "it lags behind; wait until it has caught up"));
        }

        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let last_answer =
            metrics.heartbeat.as_ref().and_then(|all| all.get(&to).copied().flatten());
        if last_answer.is_none_or(|at| at.elapsed() > self.timing().election_min) {
            return Err(unfit(to, "it has not answered a heartbeat lately"));
        }
        Ok(())
    }

    /// Waits until a successor has stored the entries that exist now. One whose disk hangs still
    /// answers heartbeats for a while, and a transfer to it would stop the group for a second.
    async fn wait_until_replicated_to(&self, to: NodeId) -> Result<(), ChangeError> {
        let last_index = self.status().last_index;
        let mut metrics = self.raft().metrics();
        let stored = async {
            while self.status().matched.get(&to).is_some_and(|matched| *matched < last_index) {
                if metrics.changed().await.is_err() {
                    break;
                }
            }
        };
        let limit = self.timing().election_min + self.round_trip(to);
        if timeout(limit, stored).await.is_err() {
            return Err(unfit(to, "it has not stored the newest entries in time"));
        }
        // This replica may have been deposed meanwhile.
        self.check_successor(to)
    }

    /// Returns the next leader after `term`.
    async fn wait_for_leader_after(&self, term: u64) -> Result<NodeId, ChangeError> {
        let mut metrics = self.raft().server_metrics();
        loop {
            let leader = {
                let current = metrics.borrow_watched();
                if current.vote.leader_id.term > term { current.current_leader } else { None }
            };
            if let Some(leader) = leader {
                return Ok(leader);
            }
            if metrics.changed().await.is_err() {
                return Err(ProposeError::Stopped("during a transfer".to_owned()).into());
            }
        }
    }
}

fn unfit(node: NodeId, why: &str) -> ChangeError {
    ChangeError::Unfit { node, why: why.to_owned() }
}
