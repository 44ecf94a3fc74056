//! Checks whether the detours of this node are still needed, and whether they are its own fault.
//!
//! A detour sends mail from the address of a peer, because the server has not accepted it from this
//! node's own. It is identified by its [`Ends`]: our source address and the server's address.

use std::{sync::Arc, time::Duration};

use ppsw_base::MutexExt as _;
use ppsw_client::session::ConnectionKey;
use ppsw_healing::{
    detours::{Carried, Check, Ends},
    paths::Obstacle,
};
use ppsw_interface::{DestinationAction, limits::SECOND_CONNECT_TIMEOUT};
use ppsw_proto::control as pb;
use tokio::time::timeout;

use super::{Transmitter, has_answered};

/// Time for a whole session of a check. Some servers delay their greeting on purpose.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// The connections to one server from this node's address and from that of a peer.
#[derive(Debug)]
pub(crate) struct DetourConnections {
    /// The host name of the server.
    pub(super) name: String,
    pub(super) direct: ConnectionKey,
    pub(super) borrowed: ConnectionKey,
}

impl Transmitter {
    /// Describes the confirmed faults of this node.
    pub(crate) fn unreachable_host_faults(&self) -> Vec<pb::NodeFault> {
        self.detours.locked().faults(self.clock.instant())
    }

    pub(crate) fn detours(&self) -> Vec<pb::Detour> {
        self.detours.locked().report(self.clock.instant())
    }

    /// Returns the detours that concern a name, or all if it is empty. Also forgets them, unless
    /// `action` is [`DestinationAction::Show`].
    pub(crate) fn list_or_clear_detours(
        &self,
        name: &str,
        action: DestinationAction,
    ) -> Vec<pb::Remembered> {
        let keeps_detours = action == DestinationAction::Show;
        let found = self.detours.locked().list_or_clear_hints(
            |ends, last_use| name_matches_detour(name, ends, last_use),
            keeps_detours,
            self.clock.instant(),
        );
        let mut remembered = Vec::with_capacity(found.len());
        for ((_, server), last_use, time_left) in found {
            let problem = match last_use.obstacle {
                Obstacle::Unreachable => "this node could not connect",
                Obstacle::Blocked => "it has refused the address of this node",
            };
            remembered.push(pb::Remembered {
                kind: "detour".to_owned(),
                subject: format!("{} [{}]:{}", last_use.host, server.ip(), server.port()),
                reason: format!("{problem}, so mail has left through node {}", last_use.through),
                seconds_left: time_left.as_secs(),
                node: 0,
            });
        }
        remembered
    }

    /// Returns the checks that are due. The caller runs [`Self::check_detour`] for each.
    pub(crate) fn begin_checks(&self) -> Vec<Check<Arc<DetourConnections>>> {
        self.detours.locked().begin_checks(self.clock.instant())
    }

    /// Tries the server directly and, if that fails, through the peer. If only the peer succeeds,
    /// that is evidence of a fault of this node.
    pub(crate) async fn check_detour(
        &self,
        Check { ends, way: target, .. }: Check<Arc<DetourConnections>>,
    ) {
        if self.is_reachable(&target.direct, &target.name).await {
            return self.note_reached(ends);
        }
        let is_reachable_through_peer = self.is_reachable(&target.borrowed, &target.name).await;
        let has_peer_recovered = self.detours.locked().missed(ends, is_reachable_through_peer);
        if has_peer_recovered {
            // The peer has recovered from a failure of its own, so the detour works again.
            self.down_hosts.retry_waiting_mail(ends.1);
        }
    }

    /// Notes that a server has spoken to this node directly.
    pub(super) fn note_reached(&self, ends: Ends) {
        self.down_hosts.mark_up(ends.1);
        let has_detour_ended = self.detours.locked().reached(ends);
        if has_detour_ended {
            tracing::info!(address = %ends.1, "delivering directly again");
        }
    }

    async fn is_reachable(&self, connection: &ConnectionKey, name: &str) -> bool {
        let greeted =
            timeout(CHECK_TIMEOUT, self.open_and_quit(connection, name, SECOND_CONNECT_TIMEOUT))
                .await;
        match greeted {
            Ok(Ok(())) => true,
            Ok(Err(error)) => has_answered(&error),
            Err(_) => false,
        }
    }
}

/// Whether a name is the host, the domain or the IP address of a detour. An empty name matches all.
fn name_matches_detour(
    name: &str,
    (_, server): Ends,
    last_use: &Carried<Arc<DetourConnections>>,
) -> bool {
    let names = [&last_use.host, &last_use.domain, &server.ip().to_string()];
    name.is_empty() || names.iter().any(|it| it.eq_ignore_ascii_case(name))
}
