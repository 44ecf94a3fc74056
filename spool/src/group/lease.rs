//! The lease: how a leader knows, without asking, that no other node leads.
//!
//! A follower that hears from its leader grants no vote for the longest election timeout. So a
//! leader is the only one if it *sent* the newest request that a majority has answered less than
//! that long ago. [`Promises`] records this time, so checking it costs no message. Two things end
//! the followers' promise early and are handled here: a transfer (the followers vote at once for
//! the chosen successor), and a follower that restarts and has forgotten when it last heard from
//! the leader (see [`Probation`]).

use std::time::{Duration, Instant as StdInstant};

use openraft::{Instant, RaftMetrics};

use super::{Timing, promises::Promises, types::TypeConfig};
use crate::limits;

/// The facts that decide on the lease besides openraft's own state.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    /// The term in which the machine was told that it leads; 0 if it does not lead.
    pub(super) led_term: u64,
    /// The newest term in which this replica has asked another one to take over; 0 if it never has.
    pub(super) handover_term: u64,
}

/// For how long after a request its answer gives the lease.
pub(super) const fn length(timing: Timing) -> Duration {
    timing.election_max.saturating_sub(limits::LEASE_MARGIN)
}

/// Whether a replica in this state holds a lease of the length `lease` now.
pub(super) fn holds(
    metrics: &RaftMetrics<TypeConfig>,
    claim: Claim,
    promises: &Promises,
    lease: Duration,
) -> bool {
    let vote = &metrics.vote;
    let leads = metrics.running_state.is_ok()
        && metrics.state.is_leader()
        && vote.committed
        && vote.leader_id.voted_for == metrics.id
        && vote.leader_id.term == claim.led_term;
    // A transfer cannot be taken back: the chosen successor may campaign at any later time. So a
    // leader that began to hand over never holds the lease again in this term.
    if !leads || claim.led_term == 0 || claim.handover_term >= claim.led_term {
        return false;
    }

    // During a change of voters, there are two sets, and each needs a majority.
    let voter_sets = metrics.membership_config.membership().get_joint_config();
    // openraft begins a transfer by itself once the leader is no longer a member.
    if !voter_sets.iter().any(|voters| voters.contains(&metrics.id)) {
        return false;
    }
    if voter_sets.iter().flatten().all(|voter| *voter == metrics.id) {
        // Nobody else can be elected, and there is nobody to answer.
        return true;
    }

    // Both the leader and enough followers must still refuse to vote for another node. The leader
    // does so while `last_quorum_acked` is recent, which is unset until a majority has answered in
    // this term. Its age is measured by openraft's clock, which also made the time stamp.
    metrics.last_quorum_acked.is_some_and(|at| at.elapsed() < lease)
        && voter_sets
            .iter()
            .all(|voters| promises.has_recent_majority(voters, metrics.id, claim.led_term, lease))
}

/// The time after a start in which a replica neither votes nor campaigns, if it may have heard from
/// a leader before. That leader relies on it for the longest election timeout.
#[derive(Clone, Copy, Debug)]
pub(super) struct Probation {
    until: Option<StdInstant>,
}

impl Probation {
    /// Starts the probation. A replica whose log holds no vote needs none.
    pub(super) fn new(has_voted: bool, now: StdInstant, timing: Timing) -> Self {
        Self { until: if has_voted { Some(now + timing.election_max) } else { None } }
    }

    /// The time that is left, if any.
    pub(super) fn left(self, now: StdInstant) -> Option<Duration> {
        let left = self.until?.saturating_duration_since(now);
        if left.is_zero() { None } else { Some(left) }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, sync::Arc};

    use openraft::{ServerState, type_config::TypeConfigExt};
    use ppsw_base::{Clock, SystemClock};

    use ppsw_proto::raft::{AppendReply, append_reply::Kind};

    use super::{
        super::{
            promises::Sent,
            types::{Membership, StoredMembership, Vote},
        },
        *,
    };

    fn leader(voters: &[u64], acked: Option<Duration>) -> RaftMetrics<TypeConfig> {
        let voters: BTreeSet<u64> = voters.iter().copied().collect();
        let membership = Membership::new_with_defaults(vec![voters], []);
        let mut metrics = RaftMetrics::new_initial(1);
        metrics.state = ServerState::Leader;
        metrics.vote = Vote::new_committed(5, 1);
        metrics.membership_config = Arc::new(StoredMembership::new(None, membership));
        metrics.last_quorum_acked = acked.map(|age| (TypeConfig::now() - age).into());
        metrics
    }

    const MINE: Claim = Claim { led_term: 5, handover_term: 0 };

    /// Replies as node, term of the request, its age in milliseconds, and kind.
    fn promises(replies: &[(u64, u64, u64, Kind)]) -> Promises {
        let promises = Promises::default();
        for &(node, term, ms, kind) in replies {
            let at = tokio::time::Instant::now() - Duration::from_millis(ms);
            let reply = AppendReply { kind: kind.into(), ..AppendReply::default() };
            promises.note(node, Sent { term, at }, &reply);
        }
        promises
    }

    fn holds_by_default(metrics: &RaftMetrics<TypeConfig>, claim: Claim) -> bool {
        holds(metrics, claim, &promises(&[(2, 5, 0, Kind::Matched)]), length(Timing::default()))
    }

    #[tokio::test(start_paused = true)]
    async fn lease_needs_recent_promises_of_a_majority_of_each_set_of_voters() {
        let holds = |voter_sets: &[&[u64]], replies: &[_]| {
            let voter_sets =
                voter_sets.iter().map(|voters| voters.iter().copied().collect()).collect();
            let mut metrics = leader(&[1], Some(Duration::ZERO));
            let membership = Membership::new_with_defaults(voter_sets, []);
            metrics.membership_config = Arc::new(StoredMembership::new(None, membership));
            holds(&metrics, MINE, &promises(replies), length(Timing::default()))
        };
        let fresh = |node| (node, 5, 0, Kind::Matched);
        let three: &[&[u64]] = &[&[1, 2, 3]];
        assert!(holds(three, &[(2, 5, 599, Kind::Matched)]));
        assert!(!holds(three, &[(2, 5, 600, Kind::Matched)]));
        assert!(holds(three, &[fresh(2), (2, 5, 900, Kind::Matched)]), "a late answer");
        assert!(holds(three, &[(2, 5, 0, Kind::Conflict)]));
        assert!(!holds(three, &[(2, 5, 0, Kind::HigherVote)]));
        assert!(!holds(three, &[(2, 4, 0, Kind::Matched)]), "an earlier term");
        assert!(!holds(three, &[fresh(4)]), "a learner");
        let joint: &[&[u64]] = &[&[1, 2, 3], &[1, 2, 3, 4]];
        assert!(!holds(joint, &[fresh(2)]));
        assert!(holds(joint, &[fresh(2), fresh(4)]));
        assert!(!holds(&[&[2, 3]], &[fresh(2), fresh(3)]), "the leader was removed");
    }

    #[test]
    fn lease_needs_a_recent_answer_of_a_majority() {
        let fresh = Some(Duration::from_millis(10));
        assert!(holds_by_default(&leader(&[1, 2, 3], fresh), MINE));
        assert!(holds_by_default(&leader(&[1, 2, 3], Some(Duration::from_millis(550))), MINE));
        assert!(!holds_by_default(&leader(&[1, 2, 3], Some(Duration::from_millis(601))), MINE));
        assert!(!holds_by_default(&leader(&[1, 2, 3], None), MINE));
        assert!(holds_by_default(&leader(&[1], None), MINE));
    }

    #[test]
    fn lease_needs_an_entry_of_the_term_and_ends_with_a_handover() {
        let metrics = leader(&[1, 2, 3], Some(Duration::ZERO));
        assert!(!holds_by_default(&metrics, Claim { led_term: 0, ..MINE }));
        assert!(!holds_by_default(&metrics, Claim { led_term: 4, ..MINE }));
        assert!(!holds_by_default(&metrics, Claim { handover_term: 5, ..MINE }));
        assert!(holds_by_default(&metrics, Claim { handover_term: 4, ..MINE }));
        let mut follower = metrics.clone();
        follower.state = ServerState::Follower;
        assert!(!holds_by_default(&follower, MINE));
        let mut deposed = metrics;
        deposed.vote = Vote::new(6, 2);
        assert!(!holds_by_default(&deposed, MINE));
    }

    #[test]
    fn probation_applies_only_to_replicas_that_have_voted() {
        let now = SystemClock.instant();
        let timing = Timing::default();
        assert_eq!(Probation::new(false, now, timing).left(now), None);
        let probation = Probation::new(true, now, timing);
        assert_eq!(probation.left(now), Some(timing.election_max));
        assert_eq!(probation.left(now + timing.election_max), None);
    }
}
