//! Asks several nodes the same question at once. This node answers without the network.

use std::{collections::BTreeMap, time::Duration};

use futures::{Stream, StreamExt as _, stream::FuturesUnordered};
use ppsw_base::{NodeId, PartitionId};
use tokio::time::timeout;
use tonic::{Response, Status};

use super::Context;
use crate::dial::Client;

/// A request that each node answers for itself.
pub(crate) trait Question: Clone + Send + Sync {
    type Answer: Send;

    /// Returns the answer of this node.
    fn answer(self, context: &Context)
    -> impl Future<Output = Result<Self::Answer, Status>> + Send;

    /// Sends the request to another node.
    fn send(
        self,
        client: Client,
    ) -> impl Future<Output = Result<Response<Self::Answer>, Status>> + Send;
}

pub(crate) struct Answers<T> {
    pub(crate) by_node: BTreeMap<NodeId, T>,
    /// The nodes that have failed, or have not answered in time.
    pub(crate) silent: Vec<NodeId>,
}

impl Context {
    /// Returns the members that have ever run. The others cannot answer.
    pub(crate) fn started_members(&self) -> Vec<NodeId> {
        self.last_state()
            .members
            .values()
            .filter(|member| member.started)
            .map(|member| member.id)
            .collect()
    }

    /// Asks one node, which may be this one.
    pub(crate) async fn ask<Q: Question>(
        &self,
        node: NodeId,
        question: Q,
        time_limit: Duration,
    ) -> Result<Q::Answer, Status> {
        if node != self.node {
            return self.dialer.call(node, time_limit, |client| question.send(client)).await;
        }
        let answer = timeout(time_limit, question.answer(self)).await;
        answer.map_err(|_| Status::deadline_exceeded("this node is too busy"))?
    }

    /// Asks these nodes, and waits for all of them.
    pub(crate) async fn ask_all<Q: Question>(
        &self,
        nodes: &[NodeId],
        question: &Q,
        time_limit: Duration,
    ) -> Answers<Q::Answer> {
        let by_node: BTreeMap<_, _> = self.answers(nodes, question, time_limit).collect().await;
        let silent = nodes.iter().copied().filter(|node| !by_node.contains_key(node)).collect();
        Answers { by_node, silent }
    }

    /// Asks all members about the partitions that they lead. Returns the answers, and the
    /// partitions that no answer covers. `covered_by` returns those that one answer covers.
    /// The wait ends once all partitions are covered, so a node that is down causes no delay.
    pub(crate) async fn ask_leaders<Q: Question>(
        &self,
        question: &Q,
        time_limit: Duration,
        covered_by: fn(&Q::Answer) -> &[PartitionId],
    ) -> (Vec<Q::Answer>, Vec<PartitionId>) {
        let state = self.last_state();
        let nodes: Vec<NodeId> = state.members.keys().copied().collect();
        let mut missing: Vec<PartitionId> = state.partitions.keys().copied().collect();
        let mut pending = self.answers(&nodes, question, time_limit);
        let mut answers = Vec::new();
        while let Some((_, answer)) = pending.next().await {
            missing.retain(|partition| !covered_by(&answer).contains(partition));
            answers.push(answer);
            if missing.is_empty() {
                break;
            }
        }
        (answers, missing)
    }

    /// Streams the answers in the order of their arrival.
    fn answers<Q: Question>(
        &self,
        nodes: &[NodeId],
        question: &Q,
        time_limit: Duration,
    ) -> impl Stream<Item = (NodeId, Q::Answer)> + Send + Unpin {
        let pending = FuturesUnordered::new();
        for &node in nodes {
            let asking = self.ask(node, question.clone(), time_limit);
            pending.push(async move { Some((node, asking.await.ok()?)) });
        }
        // Nodes that have failed or timed out yield `None` and are left out.
        pending.filter_map(std::future::ready)
    }
}
