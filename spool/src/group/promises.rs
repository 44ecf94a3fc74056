//! The followers' promises to elect no other leader, on which the lease rests (`lease.rs`).
//!
//! A follower that accepts a request grants no vote for an election timeout. openraft records such
//! replies too, but may attribute one to a later heartbeat than the one that it answers
//! (`heartbeats.rs`). Here, each reply counts only for its own request.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
    time::Duration,
};

use openraft::raft::AppendEntriesRequest;
use ppsw_base::{MutexExt as _, NodeId};
use ppsw_proto::raft::{self as wire, append_reply::Kind};
use tokio::time::Instant;

use super::types::TypeConfig;

/// The term of a leader's request, and a time before the follower could have received it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Sent {
    pub(super) term: u64,
    pub(super) at: Instant,
}

impl Sent {
    pub(super) fn now(request: &AppendEntriesRequest<TypeConfig>) -> Self {
        Self { term: request.vote.leader_id.term, at: Instant::now() }
    }
}

/// The newest request that each follower of one group has accepted.
#[derive(Debug, Default)]
pub(super) struct Promises {
    newest_accepted: Mutex<BTreeMap<NodeId, Sent>>,
}

impl Promises {
    /// Notes the reply to a request.
    pub(super) fn note(&self, node: NodeId, sent: Sent, reply: &wire::AppendReply) {
        // A follower whose log differs accepts the leader all the same.
        if matches!(reply.kind(), Kind::Matched | Kind::Conflict) {
            let mut newest_accepted = self.newest_accepted.locked();
            let recorded = newest_accepted.entry(node).or_insert(sent);
            *recorded = sent.max(*recorded);
        }
    }

    /// Whether the leader, and the nodes that have accepted a request of `term` that was sent less
    /// than `max_age` ago, are a majority of `voters`.
    pub(super) fn has_recent_majority(
        &self,
        voters: &BTreeSet<NodeId>,
        leader: NodeId,
        term: u64,
        max_age: Duration,
    ) -> bool {
        let newest_accepted = self.newest_accepted.locked();
        let now = Instant::now();
        let mut supporters = 0;
        for node in voters {
            if *node == leader
                || newest_accepted
                    .get(node)
                    .is_some_and(|sent| sent.term == term && now < sent.at + max_age)
            {
                supporters += 1;
            }
        }
        supporters > voters.len() / 2
    }
}
