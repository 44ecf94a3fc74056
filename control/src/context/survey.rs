//! Probes, by which voters show that they really work. A report is not enough, because a node still
//! sends one when its disk hangs or its link drops large packets.
//!
//! A survey first collects the status report of each member. It then asks those that have answered
//! to write to their disks, to apply their groups' logs up to given indexes, and to reach their
//! peers.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use futures::future::{join, join_all};
use ppsw_base::NodeId;
use ppsw_proto::control as pb;
use tokio::time::{sleep, timeout};

use super::{Context, damage};
use crate::{
    limits, reach,
    state::{
        State,
        overview::{self, Probes, Reports},
    },
};

/// How often a probe checks whether a replica has caught up.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Context {
    /// Asks and probes all members, and returns the nodes and groups of the cluster.
    pub(crate) async fn survey(&self, state: &State) -> pb::StatusReply {
        let reports = self.reports(state).await;
        let probes = self.probe_all(state, &reports).await;
        overview::status(state, &reports, &probes)
    }

    /// Probes the nodes that have sent a report. One that sends no result has failed.
    pub(crate) async fn probe_all(&self, state: &State, reports: &Reports) -> Probes {
        let requests = overview::probe_requests(state, reports);
        let probes = requests.into_iter().map(|(node, request)| async move {
            if node == self.node {
                return (node, self.probe(&request).await);
            }
            match reach::probe(&self.dialer, node, request).await {
                Some(reply) => (node, reply),
                None => (node, pb::ProbeReply { is_missing: true, ..pb::ProbeReply::default() }),
            }
        });
        join_all(probes).await.into_iter().collect()
    }

    /// Whether the link to a peer works. On a full link the probe waits behind log entries, so
    /// entries that have arrived after `since` count as well.
    pub(crate) async fn link_works(&self, peer: NodeId, since: Instant) -> bool {
        reach::reaches(&self.dialer, peer).await || self.groups.has_carried_since(peer, since)
    }

    /// Returns the groups in which this node has not applied the entries that a probe asks for.
    fn groups_behind(&self, request: &pb::ProbeRequest) -> Vec<u32> {
        let mut behind = Vec::new();
        for (&id, &index) in &request.applied {
            let group = self.groups.get(id).filter(|group| !group.has_diverged());
            let applied = group.and_then(|group| group.status().applied_index);
            // `None` is less than any index, so a missing or diverged replica counts as behind.
            if applied < Some(index) {
                behind.push(id);
            }
        }
        behind
    }

    /// Tests this node's disk, its replicas and its links, all at the same time.
    pub(crate) async fn probe(&self, request: &pb::ProbeRequest) -> pb::ProbeReply {
        let catch_up = async {
            while !self.groups_behind(request).is_empty() {
                sleep(CATCH_UP_POLL_INTERVAL).await;
            }
        };
        let disk_probe = timeout(limits::PROBE_TIMEOUT, self.groups.probe_disk());
        let local_probes = join(disk_probe, timeout(limits::PROBE_TIMEOUT, catch_up));

        let begun = self.clock.instant();
        let link_probes = request.peers.iter().map(|peer| async move {
            let round_trip = reach::excessive_round_trip(&self.dialer, *peer);
            (*peer, join(self.link_works(*peer, begun), round_trip).await)
        });

        // The result of `catch_up` is not needed, because the replicas are checked again below.
        let ((disk_result, _), links) = join(local_probes, join_all(link_probes)).await;

        // Damaged replicas count as behind, because older nodes ignore `damaged` in the report.
        let damaged =
            damage::report(self.groups.damage()).into_iter().filter(|entry| !entry.is_lost);
        let behind: BTreeSet<u32> =
            damaged.map(|entry| entry.group).chain(self.groups_behind(request)).collect();
        let behind = behind.into_iter().collect();
        let stores = disk_result.unwrap_or(false);

        let mut reply = pb::ProbeReply { stores, behind, ..pb::ProbeReply::default() };
        for (peer, (works, excessive_round_trip)) in links {
            if let Some(round_trip) = excessive_round_trip {
                let ms = u32::try_from(round_trip.as_millis()).unwrap_or(u32::MAX);
                reply.too_far.insert(peer, ms);
            }
            if !works || excessive_round_trip.is_some() {
                reply.unreached.push(peer);
            }
        }
        reply
    }
}
