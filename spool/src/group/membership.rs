//! Changes of a group's voters.
//!
//! A change adds or removes one voter, which takes a single entry. Leaders of ppswitch 0.4.0 and
//! older take two steps: a joint configuration, where the voters before and after the change each
//! need a majority, and then the new voters alone. If such a leader fails in between, the group
//! stays joint until somebody finishes the change.

use std::{collections::BTreeSet, time::Duration};

use openraft::{
    ChangeMembers,
    async_runtime::watch::WatchReceiver,
    errors::{ClientWriteError, RaftError},
    raft::Precondition,
};
use ppsw_base::NodeId;
use tokio::time::timeout;

use super::{ChangeError, Group, ProposeError, handle::propose_error, types::TypeConfig};
use crate::limits;

/// The `retain` argument of openraft's membership changes. A removed voter leaves the group.
const KEEP_AS_LEARNER: bool = false;

impl Group {
    /// Creates the group with these voters. Call this once, and only for a group that was never
    /// initialised. Does nothing if this replica already has a log or a vote.
    pub async fn initialise(&self, voters: &[NodeId]) -> Result<(), ChangeError> {
        let raft = self.raft();
        if raft.is_initialized().await.map_err(|e| ProposeError::Stopped(e.to_string()))? {
            return Ok(());
        }
        let voters: BTreeSet<NodeId> = voters.iter().copied().collect();
        raft.initialize(voters).await.map_err(|e| ChangeError::NotNow(e.to_string()))
    }

    /// Adds a voter: first as a learner until it has caught up, then as a voter. Returns when this
    /// is committed. A second call after an error continues where the first one stopped.
    pub async fn add_voter(&self, node: NodeId, deadline: Duration) -> Result<(), ChangeError> {
        self.add_and_promote(node, self.wait_until_caught_up(node), deadline).await
    }

    /// Adds a voter that is down, without waiting until it has caught up. The other voters must
    /// be a majority without it.
    pub async fn add_absent_voter(
        &self,
        node: NodeId,
        deadline: Duration,
    ) -> Result<(), ChangeError> {
        self.add_and_promote(node, std::future::ready(Ok(())), deadline).await
    }

    /// Adds a learner, and makes it a voter when it is `ready`.
    async fn add_and_promote(
        &self,
        node: NodeId,
        ready: impl Future<Output = Result<(), ChangeError>>,
        deadline: Duration,
    ) -> Result<(), ChangeError> {
        let status = self.status();
        let is_voter = status.voters.contains(&node);
        if is_voter && status.joint.is_empty() {
            return Ok(());
        }

        let work = async {
            if !is_voter {
                if !status.learners.contains(&node) {
                    // `false` tells openraft not to wait for the learner. It would only wait until
                    // the lag is below `replication_lag_threshold`, which is unlimited here.
                    let added = self.raft().add_learner(node, openraft::EmptyNode {}, false).await;
                    added.map_err(|e| change_error(e, deadline))?;
                }
                ready.await?;
            }
            let voters = ChangeMembers::AddVoterIds(BTreeSet::from([node]));
            let changed = self.raft().change_membership(voters, KEEP_AS_LEARNER).await;
            changed.map_err(|e| change_error(e, deadline))?;
            Ok(())
        };

        timeout(deadline, work).await.unwrap_or_else(|_| {
            let status = self.status();
            let matched = status.matched.get(&node).copied().flatten();
            let why = format!(
                "it has entry {matched:?} of {:?} after {deadline:?}; it goes on as a learner",
                status.last_index
            );
            Err(ChangeError::Unfit { node, why })
        })
    }

    /// Removes a voter or learner. The leader does not remove itself: it would continue to lead
    /// without a vote, and then hand over in the middle of deliveries.
    pub async fn remove_voter(&self, node: NodeId, deadline: Duration) -> Result<(), ChangeError> {
        if node == self.node() {
            let why = "it asks for its own removal; hand leadership over first".to_owned();
            return Err(ChangeError::Unfit { node, why });
        }

        let status = self.status();
        let nodes = BTreeSet::from([node]);
        let change = if status.voters.contains(&node) {
            ChangeMembers::RemoveVoters(nodes)
        } else if status.learners.contains(&node) {
            ChangeMembers::RemoveNodes(nodes)
        } else {
            return Ok(());
        };
        match timeout(deadline, self.raft().change_membership(change, KEEP_AS_LEARNER)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(change_error(error, deadline)),
            Err(_) => Err(ProposeError::Timeout(deadline).into()),
        }
    }

    /// Finishes an interrupted change of voters: from then on, `voters` are the group's voters.
    /// They must be one of the sets in [`super::GroupStatus::joint`]. The set after the change
    /// completes it, the one before undoes it. Does nothing if no change was interrupted.
    ///
    /// # Errors
    /// `Unfit` if this replica is not in the set; `NotNow` if it is none of these sets, or if the
    /// voters have changed meanwhile; `Propose`.
    pub async fn finish_change(
        &self,
        voters: &[NodeId],
        deadline: Duration,
    ) -> Result<(), ChangeError> {
        let node = self.node();
        let voters: BTreeSet<NodeId> = voters.iter().copied().collect();
        if !voters.contains(&node) {
            let why = "it would remove itself; hand leadership over first".to_owned();
            return Err(ChangeError::Unfit { node, why });
        }

        let current = self.raft().metrics().borrow_watched().membership_config.clone();
        let sets = current.membership().get_joint_config();
        if sets.len() < 2 {
            return Ok(());
        }
        if !sets.contains(&voters) {
            let why = format!("{voters:?} are not the voters before or after the change: {sets:?}");
            return Err(ChangeError::NotNow(why));
        }

        // If somebody else has finished the change meanwhile, this must not begin a new one.
        let unchanged =
            Precondition::LastMembershipLogId { last_membership_log_id: *current.log_id() };
        let change = ChangeMembers::ReplaceAllVoters(voters);
        let changed = self.raft().change_membership_if(change, KEEP_AS_LEARNER, [unchanged]);
        match timeout(deadline, changed).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(change_error(error, deadline)),
            Err(_) => Err(ProposeError::Timeout(deadline).into()),
        }
    }

    /// Takes only the first step towards other voters, like an older leader that is interrupted.
    ///
    /// # Errors
    /// As for any other change.
    #[cfg(any(test, feature = "simulation"))]
    pub async fn begin_joint_change(
        &self,
        voters: &[NodeId],
        deadline: Duration,
    ) -> Result<(), ChangeError> {
        let current = self.raft().metrics().borrow_watched().membership_config.clone();
        let sets = vec![current.voter_ids().collect(), voters.iter().copied().collect()];
        let nodes = current.membership().nodes().map(|(node, _)| *node);
        let joint = super::types::Membership::new_with_defaults(sets, nodes);
        let unchanged =
            Precondition::LastMembershipLogId { last_membership_log_id: *current.log_id() };
        let appended =
            self.raft().append_membership(joint, openraft::EntryPayload::Blank, [unchanged]);
        let appended = timeout(deadline, appended).await;
        let appended = appended.map_err(|_| ProposeError::Timeout(deadline))?;
        appended.map(drop).map_err(|error| change_error(error, deadline))
    }

    /// Waits until a learner lacks at most [`limits::LEARNER_LAG_MAX`] entries.
    async fn wait_until_caught_up(&self, node: NodeId) -> Result<(), ChangeError> {
        let mut metrics = self.raft().metrics();
        loop {
            let status = self.status();
            if status.leader != Some(self.node()) {
                return Err(ProposeError::NotLeader { leader: status.leader }.into());
            }
            let matched = status.matched.get(&node).copied().flatten();
            let last = status.last_index.unwrap_or(0);
            if matched.is_some_and(|index| index + limits::LEARNER_LAG_MAX >= last) {
                return Ok(());
            }
            if metrics.changed().await.is_err() {
                return Err(ProposeError::Stopped("while a learner caught up".to_owned()).into());
            }
        }
    }
}

fn change_error(
    error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
    deadline: Duration,
) -> ChangeError {
    match error {
        RaftError::APIError(ClientWriteError::ChangeMembershipError(refused)) => {
            ChangeError::NotNow(refused.to_string())
        }
        RaftError::APIError(ClientWriteError::PreconditionFailed(_)) => {
            ChangeError::NotNow("the voters have changed meanwhile".to_owned())
        }
        other => propose_error(other, deadline).into(),
    }
}
