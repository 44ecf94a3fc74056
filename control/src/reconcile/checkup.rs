//! Background task in which a node checks itself and compares the results with those of its peers.
//!
//! If its mail is stuck, the node stands aside until it is healthy.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::join_all;
use ppsw_base::{MutexExt as _, NodeId, PartitionId};
use ppsw_healing::fitness::{self, Checkups, Round};
use ppsw_proto::control::{self as pb, FaultKind};
use ppsw_spool::ticks;
use tokio::time::timeout;

use crate::{context::Context, limits};

/// The pause between two rounds.
const INTERVAL: Duration = Duration::from_secs(2);

/// A link counts as working for this long after it has carried entries. On a slow link, seconds
/// pass between two batches.
const LINK_ACTIVITY_WINDOW: Duration = Duration::from_secs(4);

/// Runs until the control plane stops.
pub(crate) async fn run(context: Arc<Context>) {
    metrics::counter!("ppsw_automatic_handovers_total").increment(0);
    let work = async {
        let mut progress = ApplyProgress::default();
        loop {
            update_gauges(&context);
            ticks::pause(INTERVAL).await;
            run_round(&context, &mut progress).await;
        }
    };
    context.stop.run_until_cancelled(work).await;
}

/// The applied index of each led partition that had unapplied entries in the last round.
#[derive(Debug, Default)]
struct ApplyProgress(BTreeMap<PartitionId, Option<u64>>);

impl ApplyProgress {
    /// Records the applied indexes. Returns whether some partition has waiting entries, and has
    /// applied none since the last call.
    fn update_and_detect_stall(&mut self, context: &Context) -> bool {
        let groups = context.led().into_iter().map(|partition| partition.group().status());
        let waiting = groups.filter(|group| group.last_index > group.applied_index);
        let waiting = waiting.map(|group| (group.id, group.applied_index)).collect();
        let before = std::mem::replace(&mut self.0, waiting);
        self.0.iter().any(|(id, applied)| before.get(id) == Some(applied))
    }
}

/// Tests this node's services, disk and links, and then asks the peers for their results. The peers
/// are told which scanners have failed here, so that they test those too.
async fn run_round(context: &Context, progress: &mut ApplyProgress) {
    let peers = context.peers();
    let watched_scanners: Vec<String> =
        context.condition.locked().scanners.keys().cloned().collect();
    context.note_readiness(context.not_ready().is_empty());
    let services = context.hooks.check_services(&watched_scanners, !peers.is_empty());
    let disk = timeout(limits::SELF_CHECK_TIMEOUT, context.groups.probe_disk());
    let now = context.clock.instant();
    let since = now.checked_sub(LINK_ACTIVITY_WINDOW).unwrap_or(now);
    let links = join_all(peers.iter().map(|peer| context.link_works(*peer, since)));
    let (mut own_checks, disk, links) = tokio::join!(services, disk, links);

    let failed_scanners =
        own_checks.iter().filter(|check| check.kind() == FaultKind::Scanner && !check.passed);
    let request =
        pb::CheckupRequest { scanners: failed_scanners.map(|it| it.subject.clone()).collect() };
    let peer_checkups =
        join_all(peers.iter().map(|peer| request_checkup(context, *peer, request.clone()))).await;
    let peer_checkups: Checkups = peer_checkups.into_iter().flatten().collect();

    // Only a timeout fails this check. A full disk answers at once, and is handled elsewhere.
    own_checks.push(self_check(FaultKind::Disk, disk.is_ok()));
    // A node and half of its peers are a majority. A peer that is down says nothing about links.
    let working_links = links.into_iter().filter(|is_reached| *is_reached).count();
    own_checks.push(self_check(FaultKind::Links, working_links * 2 >= peer_checkups.len()));

    {
        let mut condition = context.condition.locked();
        condition.count_misses(&peers, &peer_checkups);
        condition.watch_scanners(request.scanners, context.clock.instant());
    }

    // A leader whose disk hangs still commits on its followers, until its write queue is full.
    let is_mail_stuck =
        progress.update_and_detect_stall(context) || !context.groups.log().has_room();
    apply_results(context, own_checks, peer_checkups, is_mail_stuck);
}

fn self_check(kind: FaultKind, passed: bool) -> pb::SelfCheck {
    pb::SelfCheck { kind: kind.into(), subject: String::new(), passed }
}

async fn request_checkup(
    context: &Context,
    peer: NodeId,
    request: pb::CheckupRequest,
) -> Option<(NodeId, pb::CheckupReply)> {
    let call = context.dialer.call(peer, limits::REPORT_TIMEOUT, |mut client| async move {
        client.checkup(request).await
    });
    Some((peer, call.await.ok()?))
}

/// Stores the results of a round, and lets the node stand aside or return.
fn apply_results(context: &Context, own: Vec<pb::SelfCheck>, peers: Checkups, is_mail_stuck: bool) {
    let mut condition = context.condition.locked();
    let stood_aside = condition.fitness.aside.is_some();
    let previous_faults = condition.fitness.faults.clone();
    let may_act = context.options.self_healing;
    let round = Round { own: &own, peers: &peers, is_mail_stuck, may_act };
    condition.fitness.update(round, context.clock.instant());
    condition.record(own, peers);
    let stands_aside = condition.fitness.aside.is_some();
    let faults = condition.fitness.faults.clone();
    let cannot_commit =
        [FaultKind::Disk, FaultKind::Links].into_iter().any(|kind| condition.falls_short_in(kind));
    drop(condition);

    // An orderly handover needs a commit, and has had one round in which to succeed. If this node
    // still cannot commit, it abstains: its replicas send no requests, so the others elect new
    // leaders.
    context.groups.abstain(stood_aside && stands_aside && cannot_commit);
    for fault in faults.iter().filter(|fault| !previous_faults.contains(fault)) {
        tracing::error!("this node {}", fault.text);
    }
    if stands_aside && !stood_aside {
        metrics::counter!("ppsw_automatic_handovers_total").increment(1);
        tracing::warn!("this node stands aside, and hands over its partitions");
        context.refresh.notify_one();
    } else if stood_aside && !stands_aside {
        context.resume_after_standing_aside();
    }
}

fn update_gauges(context: &Context) {
    let faults = context.faults();
    for kind in (1..).map_while(|number| FaultKind::try_from(number).ok()) {
        let has_fault = faults.iter().any(|fault| fault.kind() == kind);
        metrics::gauge!("ppsw_node_fault", "cause" => fitness::label(kind))
            .set(u8::from(has_fault));
    }
    metrics::gauge!("ppsw_standing_aside").set(u8::from(context.stands_aside(context.node)));
}
