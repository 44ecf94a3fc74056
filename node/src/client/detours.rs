//! The hosts that this node reaches only through another node, and the failures that other nodes have confirmed.

use std::{
    collections::{BTreeSet, HashMap},
    net::{IpAddr, SocketAddr},
    sync::Mutex,
    time::{Duration, Instant},
};

use ppsw_base::{MutexExt as _, NodeId};
use ppsw_control::state::fitness;
use ppsw_proto::control::{FaultKind, NodeFault};

use super::{race::Ends, reply::printable};
use crate::sys::limits::HOSTS_KNOWN_MAX;

/// How long a comparison with the other nodes is believed, whatever it has shown.
const BELIEVED: Duration = Duration::from_secs(30);

/// A detour is forgotten if no mail has needed it for this long.
const FORGOTTEN: Duration = Duration::from_secs(600);

/// A failure that may concern only the node that has met it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Obstacle {
    Unreachable,
    /// The host refuses the source address.
    Blocked,
}

/// The way in which a transaction reaches its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Path {
    Direct,
    /// Directly, to see whether a detour is still needed.
    Trial,
    Through(NodeId),
}

#[derive(Debug)]
struct Detour {
    node: NodeId,
    host: String,
    obstacle: Obstacle,
    /// When the direct path last failed.
    failed: Instant,
    next_trial: Instant,
}

/// A failure, with the recipient's domain and the wording if it is a refusal: each customer of a provider may block other
/// addresses.
pub(crate) type Finding = (Ends, Option<(String, String)>);

#[derive(Debug, Default)]
pub(crate) struct Detours {
    detours: Mutex<HashMap<Ends, Detour>>,
    confirmed: Mutex<HashMap<Finding, Instant>>,
}

/// Whether an address means the same server on all machines.
pub(crate) fn is_shared(address: SocketAddr) -> bool {
    let ip = address.ip().to_canonical();
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(ip.is_loopback() || ip.is_unspecified() || is_link_local)
}

impl Detours {
    /// Chooses the first path of a transaction. Only one at a time gets a trial.
    pub(crate) fn choose(&self, ends: Ends, now: Instant) -> Path {
        let mut detours = self.detours.locked();
        match detours.get_mut(&ends).filter(|detour| now < detour.failed + FORGOTTEN) {
            None => Path::Direct,
            Some(detour) if now < detour.next_trial => Path::Through(detour.node),
            Some(detour) => {
                detour.next_trial = now + BELIEVED;
                Path::Trial
            }
        }
    }

    pub(crate) fn has(&self, ends: Ends, now: Instant) -> bool {
        self.detours.locked().get(&ends).is_some_and(|detour| now < detour.failed + FORGOTTEN)
    }

    /// Notes that another node has got past an obstacle that this one has just met.
    pub(crate) fn begin(
        &self,
        ends: Ends,
        host: &str,
        obstacle: Obstacle,
        node: NodeId,
        now: Instant,
    ) {
        let mut detours = self.detours.locked();
        if detours.len() >= HOSTS_KNOWN_MAX {
            detours.clear();
        }
        let detour = Detour {
            node,
            host: printable(host),
            obstacle,
            failed: now,
            next_trial: now + BELIEVED,
        };
        if detours.insert(ends, detour).is_none() {
            tracing::warn!(host, address = %ends.1, ?obstacle, node, "delivering through another node");
        }
    }

    pub(crate) fn end(&self, ends: Ends) {
        if self.detours.locked().remove(&ends).is_some() {
            tracing::info!(address = %ends.1, "delivering directly again");
        }
    }

    pub(crate) fn confirm(&self, finding: Finding, now: Instant) {
        let mut confirmed = self.confirmed.locked();
        if confirmed.len() >= HOSTS_KNOWN_MAX {
            confirmed.clear();
        }
        confirmed.insert(finding, now);
    }

    pub(crate) fn is_confirmed(&self, finding: &Finding, now: Instant) -> bool {
        self.confirmed.locked().get(finding).is_some_and(|at| now < *at + BELIEVED)
    }

    /// Describes the detours in one sentence for each kind of obstacle.
    pub(crate) fn faults(&self, now: Instant) -> Vec<NodeFault> {
        let mut detours = self.detours.locked();
        detours.retain(|_, detour| now < detour.failed + FORGOTTEN);
        let describe = |obstacle| {
            let found = detours.iter().filter(|(_, detour)| detour.obstacle == obstacle);
            let ((_, to), newest) = found.clone().max_by_key(|(_, detour)| detour.failed)?;
            let hosts = match found.clone().count() - 1 {
                0 => newest.host.clone(),
                more => format!("{} and {more} more", newest.host),
            };
            let nodes: BTreeSet<NodeId> = found.map(|(_, detour)| detour.node).collect();
            let (kind, text) = match obstacle {
                Obstacle::Unreachable => {
                    (FaultKind::Connect, format!("cannot connect to port {} of {hosts}", to.port()))
                }
                Obstacle::Blocked => (FaultKind::Blocked, format!("is blocked by {hosts}")),
            };
            let text = format!("{text}; that mail leaves through {}", fitness::nodes(&nodes));
            Some(NodeFault { kind: kind.into(), text })
        };
        [Obstacle::Unreachable, Obstacle::Blocked].into_iter().filter_map(describe).collect()
    }
}
