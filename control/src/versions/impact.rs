//! Asks the members what a prepared version would do to their mail. The answer is a preview,
//! and never keeps the version from becoming active.
//!
//! Each member tries the version on two samples: its queued mail, and the mail that it has recently
//! delivered. Whatever could not be checked, such as a silent node, is reported as a *gap*.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use ppsw_base::NodeId;
use ppsw_proto::control as pb;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::{edit, members, prepare};
use crate::{
    context::Context,
    limits::IMPACT_ADDRESSES_MAX,
    state::{FileSet, State},
};

/// How long a push waits for an assessment. A member normally stops much earlier, and reports what
/// it has checked so far.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// How many refused recipients are shown to the operator, to help them recognise a mistake.
const EXAMPLES_MAX: usize = 3;

/// Adds up the findings of all members, and lists the nodes and partitions that were not checked.
pub(super) async fn everywhere(
    context: &Arc<Context>,
    state: &State,
    file_set: &FileSet,
    prepared: &members::Prepared,
) -> pb::PushImpact {
    let request = &members::prepare_request(context, Some(file_set), &[]);
    let mail_nodes = prepared.ready.iter().copied().filter(|node| delivers_mail(state, *node));
    let assessments = mail_nodes.map(|node| async move {
        let answer = timeout(ANSWER_TIMEOUT, assess_on_node(context, node, request)).await;
        (node, answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time"))))
    });

    // The address lists start as `Some`, because `None` would mean that they are unknown.
    let mut sum = pb::PushImpact {
        queued_addresses: Some(pb::ImpactAddresses::default()),
        recent_addresses: Some(pb::ImpactAddresses::default()),
        ..pb::PushImpact::default()
    };
    for (node, answer) in join_all(assessments).await {
        match answer {
            Ok(part) => add_node_impact(&mut sum, node, part),
            Err(status) if status.code() == Code::Unimplemented => {
                sum.gaps.push(format!("node {node}: it runs an older ppswd"));
            }
            Err(status) => sum.gaps.push(format!("node {node}: {}", status.message())),
        }
    }

    let behind =
        prepared.behind.iter().map(|member| member.node).filter(|node| delivers_mail(state, *node));
    sum.gaps.extend(behind.map(|node| format!("node {node}: it does not have the version")));
    let unchecked = state.partitions.keys().filter(|id| !sum.partitions.contains(id));
    sum.gaps.extend(unchecked.map(|id| format!("the queue of partition {id}")));
    sum.examples.sort();
    sum.examples.dedup();
    sum.examples.truncate(EXAMPLES_MAX);
    sum
}

/// Whether a node is a member that delivers mail, which a witness does not.
fn delivers_mail(state: &State, node: NodeId) -> bool {
    state.members.get(&node).is_some_and(|member| !member.witness)
}

async fn assess_on_node(
    context: &Arc<Context>,
    node: NodeId,
    request: &pb::PrepareRequest,
) -> Result<pb::PushImpact, Status> {
    if node == context.node {
        return here(context, request).await;
    }
    let client = context.dialer.transfer(node);
    let mut client = client.ok_or_else(|| Status::unavailable("its address is not known"))?;
    Ok(client.assess(request.clone()).await?.into_inner())
}

/// Assesses the requested version, which must have been prepared, against the mail of this node.
pub(crate) async fn here(
    context: &Arc<Context>,
    request: &pb::PrepareRequest,
) -> Result<pb::PushImpact, Status> {
    let compiled = prepare::requested_file_set(request)
        .and_then(|file_set| context.store.get_ready(&file_set));
    let compiled =
        compiled.ok_or_else(|| Status::failed_precondition("it does not have the version"))?;
    // Without the edits, an alias that a manager has just added would count as refused.
    let compiled = edit::with_journal(context, &context.state(), compiled).await;
    let compiled = compiled.map_err(|error| Status::unavailable(error.to_string()))?;
    Ok(context.hooks.assess(compiled, context.led()).await?)
}

fn add_node_impact(sum: &mut pb::PushImpact, node: NodeId, part: pb::PushImpact) {
    add_counts(sum.queued.get_or_insert_default(), part.queued.unwrap_or_default());
    add_counts(sum.recent.get_or_insert_default(), part.recent.unwrap_or_default());
    add_addresses(&mut sum.queued_addresses, part.queued_addresses);
    add_addresses(&mut sum.recent_addresses, part.recent_addresses);
    sum.examples.extend(part.examples);
    sum.gaps.extend(part.gaps.iter().map(|gap| format!("node {node}: {gap}")));
    sum.partitions.extend(part.partitions);
}

/// Merges the addresses of one node. `None` means unknown, and makes the sum unknown as well.
fn add_addresses(sum: &mut Option<pb::ImpactAddresses>, part: Option<pb::ImpactAddresses>) {
    *sum = sum.take().zip(part).map(|(sum, part)| pb::ImpactAddresses {
        checked: capped_union(sum.checked, part.checked),
        refused: capped_union(sum.refused, part.refused),
        affected: capped_union(sum.affected, part.affected),
    });
}

/// Returns the sorted union of two lists, cut to [`IMPACT_ADDRESSES_MAX`].
fn capped_union(mut all: Vec<String>, more: Vec<String>) -> Vec<String> {
    all.extend(more);
    all.sort();
    all.dedup();
    all.truncate(IMPACT_ADDRESSES_MAX);
    all
}

fn add_counts(sum: &mut pb::ImpactCounts, part: pb::ImpactCounts) {
    sum.checked += part.checked;
    sum.refused += part.refused;
    sum.rerouted += part.rerouted;
    sum.withheld += part.withheld;
    sum.partial |= part.partial;
}
