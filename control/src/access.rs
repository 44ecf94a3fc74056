//! Access control: every request is checked against the certificate of its connection.
//!
//! TLS proves only that the cluster's CA has signed a certificate. The layer [`check`] adds the
//! rest: the caller's role must allow the method, and the control state must not have revoked the
//! certificate. An operator's streaming response is cut off if that happens while it lasts.
//!
//! Two refusals carry a mark in their metadata, because the calling node acts on them: that it was
//! removed, and that the called node cannot start yet. Nodes whose programs are too old are refused
//! too, as [`crate::levels`] describes.

use std::{collections::BTreeMap, sync::Arc};

use axum::{
    body::Body,
    extract::{Request, State as Shared},
    http::HeaderMap,
    middleware::Next,
    response::Response,
};
use futures::StreamExt as _;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use ppsw_base::NodeId;
use ppsw_interface::QueueAction;
use ppsw_proto::control::{NEEDED_ROLES, NeededRole, Removal};
use tokio::sync::{mpsc, watch};
use tonic::{
    Status,
    metadata::MetadataValue,
    transport::server::{TcpConnectInfo, TlsConnectInfo},
};

use crate::{
    credential,
    levels::{Levels, StatedLevel},
    pki::{self, Peer, Role},
    state::State,
};

/// The service for operators.
const ADMIN: &str = "ppsw.control.v1.Admin";

/// Metadata key that marks the refusal of a removed node.
const REMOVED_MARK: &str = "ppsw-removed";

/// Metadata key that marks the refusal of a node that cannot start yet.
const WAITS_MARK: &str = "ppsw-waits";

/// Methods with which a node drains itself when it stops, and later returns to service.
/// `serve::membership` keeps it from using them on other nodes.
const SELF_DRAIN_METHODS: [&str; 3] = ["Status", "Drain", "Undrain"];

/// All that a pusher may call. `serve::admin` removes table entries and recipients from the replies.
const PUSHER_METHODS: [&str; 5] = ["Offer", "Upload", "Push", "ListVersions", "Diff"];

/// Methods that can invalidate the caller's own credential. Their replies must still arrive.
const SELF_REVOKING_METHODS: [&str; 2] = ["RevokeCredential", "RetireCa"];

/// The facts about the cluster that the check needs.
pub(crate) struct Guard {
    pub(crate) cluster: String,
    pub(crate) state: watch::Receiver<Arc<State>>,
    /// The state of this node's replica. After a start it is known before `state`.
    pub(crate) replica: watch::Receiver<Arc<State>>,
    /// The time of revocation in Unix milliseconds by credential name, as this node knew it when it
    /// stopped. It is used until `state` is known.
    pub(crate) revoked: BTreeMap<String, u64>,
    /// Receives operators whose credentials the control group does not know.
    pub(crate) strangers: mpsc::Sender<Peer>,
    pub(crate) levels: Arc<Levels>,
}

/// Passes a request on with its [`StatedLevel`] and its [`Peer`], if any, in the extensions, or
/// refuses it.
pub(crate) async fn check(
    Shared(guard): Shared<Arc<Guard>>,
    mut request: Request,
    next: Next,
) -> Response {
    let caller = caller(&request);
    let stated = StatedLevel::of(request.headers());
    request.extensions_mut().insert(stated);
    let mut path = request.uri().path().trim_start_matches('/').split('/');
    let service = path.next().unwrap_or_default();
    let method = path.next().unwrap_or_default();
    let admitted = caller.and_then(|caller| {
        guard.admit(service, method, caller.as_ref())?;
        Ok(caller)
    });

    match admitted {
        Ok(Some(caller)) => {
            // An outdated node repeats its requests all the time, so they are not logged.
            if let Err(status) = guard.check_level(service, method, &caller, stated) {
                return status.into_http();
            }
            // Only responses to operators are watched for a revocation.
            let may_outlive_credential =
                caller.role == Role::Node || SELF_REVOKING_METHODS.contains(&method);
            request.extensions_mut().insert(caller.clone());
            let response = next.run(request).await;
            if may_outlive_credential {
                response
            } else {
                end_on_revocation(guard, caller, response)
            }
        }
        Ok(None) => next.run(request).await,
        Err(status) => {
            metrics::counter!("ppsw_control_refused_requests_total").increment(1);
            tracing::warn!(service, method, reason = status.message(), "request refused");
            status.into_http()
        }
    }
}

/// Ends a response when the caller's credential is revoked. `trace` and `events` last for hours.
fn end_on_revocation(guard: Arc<Guard>, caller: Peer, response: Response) -> Response {
    let mut states = guard.state.clone();
    // Each of the two futures below needs to own the guard and the caller.
    let watching_guard = Arc::clone(&guard);
    let peer = caller.clone();
    let revocation = async move {
        if states
            .wait_for(|state| watching_guard.check_still_valid(&peer, state).is_err())
            .await
            .is_err()
        {
            // The node stops, which ends the response soon.
            std::future::pending::<()>().await;
        }
    };
    // gRPC sends the status after the body, so the trailers can say why it was cut off.
    let trailers = async move {
        let state = guard.state.borrow().clone();
        let status = guard.check_still_valid(&caller, &state).err()?;
        let mut headers = HeaderMap::new();
        status.add_header(&mut headers).ok()?;
        Some(Ok(headers))
    };
    response.map(|body| {
        let frames = BodyStream::new(body).take_until(Box::pin(revocation));
        Body::new(StreamBody::new(frames).with_trailers(trailers))
    })
}

impl Guard {
    /// Checks that a caller may use a method. Only joining needs no certificate.
    fn admit(&self, service: &str, method: &str, caller: Option<&Peer>) -> Result<(), Status> {
        if service == "ppsw.control.v1.Join" {
            return Ok(());
        }
        let Some(caller) = caller else {
            return Err(Status::unauthenticated(
                "this call needs a client certificate of the cluster: use --credentials",
            ));
        };
        if caller.cluster != self.cluster {
            return Err(Status::permission_denied(format!(
                "the certificate belongs to cluster {}, but this is cluster {}: choose others with --credentials",
                caller.cluster, self.cluster
            )));
        }

        check_role(service, method, caller.role)?;
        if method == "Rejoin" {
            // The node may repeat this call after a lost answer, when its old number is gone
            // already. It is then recognised by its key.
            return Ok(());
        }

        let state = self.state.borrow().clone();
        self.check_still_valid(caller, &state)?;
        if caller.role != Role::Node
            && state.known()
            && !credential::is_for_one_command(caller)
            && !state.credentials.contains_key(&(caller.name.clone(), caller.created.0))
        {
            // If the channel is full, the credential is recorded at a later request.
            let _ = self.strangers.try_send(caller.clone());
        }
        Ok(())
    }

    /// Refuses a node whose program is too old. It still gets reports, or it would take the others
    /// for down and advise a recovery. `ppswctl` may be old even if it uses a node's certificate.
    fn check_level(
        &self,
        service: &str,
        method: &str,
        caller: &Peer,
        stated: StatedLevel,
    ) -> Result<(), Status> {
        match caller.node {
            Some(node) if service != ADMIN && method != "Report" => self.levels.check(node, stated),
            _ => Ok(()),
        }
    }

    /// Refuses removed nodes, revoked credentials and retired CAs, which TLS would still accept.
    fn check_still_valid(&self, caller: &Peer, state: &State) -> Result<(), Status> {
        if !state.trusts(&caller.issuer) {
            return Err(Status::unauthenticated(format!(
                "the certificate of {} was issued by a CA that has been replaced: use a newer one",
                caller.name
            )));
        }
        if let Some(node) = caller.node {
            // Node numbers only grow, so an unknown higher one belongs to a node that just joined.
            let replica = self.replica.borrow();
            return match [state, &replica].into_iter().find(|state| state.has_left(node)) {
                Some(state) => Err(has_left(node, state)),
                None => Ok(()),
            };
        }
        let revoked_at_ms = if state.known() {
            state.revoked_at(&caller.name)
        } else {
            self.revoked.get(&caller.name).copied()
        };
        // A credential that was created under the same name after the revocation is valid.
        if revoked_at_ms.is_some_and(|at| caller.created.0 <= at) {
            return Err(Status::unauthenticated(format!(
                "the credential {} was revoked: use another one",
                caller.name
            )));
        }
        Ok(())
    }
}

/// Checks that a role allows a method. All services but `Admin` are only for nodes.
fn check_role(service: &str, method: &str, role: Role) -> Result<(), Status> {
    let allowed: &[Role] = match service {
        ADMIN => roles_for(method),
        _ => &[Role::Node],
    };
    let is_own_drain = role == Role::Node && SELF_DRAIN_METHODS.contains(&method);
    let is_for_pusher =
        role == Role::Pusher && service == ADMIN && PUSHER_METHODS.contains(&method);
    if !allowed.contains(&role) && !is_own_drain && !is_for_pusher {
        return Err(wrong_role(allowed, role));
    }
    Ok(())
}

/// Returns the roles that may call a method of the service `Admin`.
fn roles_for(method: &str) -> &'static [Role] {
    match NEEDED_ROLES.iter().find(|(name, _)| *name == method) {
        Some((_, NeededRole::Viewer)) => &[Role::Viewer, Role::Operator, Role::Admin],
        Some((_, NeededRole::Operator)) => &[Role::Operator, Role::Admin],
        Some((_, NeededRole::Admin)) | None => &[Role::Admin],
    }
}

/// Lets only administrators send mail to another address. Whoever can do that can read it.
pub(crate) fn authorise_action(role: Role, wanted: &QueueAction) -> Result<(), Status> {
    if role != Role::Admin && wanted.verb.new_address().is_some() {
        return Err(wrong_role(&[Role::Admin], role));
    }
    Ok(())
}

/// The refusal of a caller with the wrong role. `ppswctl` replaces "this command" by its name.
pub(crate) fn wrong_role(allowed: &[Role], role: Role) -> Status {
    let allowed = allowed.iter().map(|role| role.as_str()).collect::<Vec<_>>().join(" or ");
    let article = if role == Role::Admin || role == Role::Operator { "an" } else { "a" };
    Status::permission_denied(format!(
        "this command needs {allowed} credentials; these are {article} {}'s",
        role.as_str()
    ))
}

/// The refusal that tells a node that it was removed.
pub(crate) fn has_left(node: NodeId, state: &State) -> Status {
    let why = match state.removed.get(&node) {
        Some(Removal { by, reason, .. }) => {
            format!("node {node} was removed from the cluster by {by}: {reason}")
        }
        None => format!("node {node} is no longer a member of the cluster"),
    };
    let mut status = Status::permission_denied(why);
    status.metadata_mut().insert(REMOVED_MARK, MetadataValue::from_static("1"));
    status
}

/// Returns the reason if a node answered that the caller was removed. TLS has checked that the
/// answer is from a member.
pub(crate) fn removed(status: &Status) -> Option<String> {
    message_if_marked(status, REMOVED_MARK)
}

/// The refusal of a node that cannot start yet, with a sentence that says why.
pub(crate) fn waits(why: String) -> Status {
    let mut status = Status::unavailable(why);
    status.metadata_mut().insert(WAITS_MARK, MetadataValue::from_static("1"));
    status
}

/// Returns the reason if a node answered that it cannot start yet.
pub(crate) fn obstacle(status: &Status) -> Option<String> {
    message_if_marked(status, WAITS_MARK)
}

fn message_if_marked(status: &Status, key: &str) -> Option<String> {
    if status.metadata().contains_key(key) { Some(status.message().to_owned()) } else { None }
}

/// Reads the certificate of the request's connection. `None` if there is none.
fn caller(request: &Request) -> Result<Option<Peer>, Status> {
    let certificates = request
        .extensions()
        .get::<TlsConnectInfo<TcpConnectInfo>>()
        .and_then(TlsConnectInfo::peer_certs);
    certificates
        .and_then(|chain| chain.first().map(|leaf| pki::peer(leaf)))
        .transpose()
        .map_err(|error| Status::permission_denied(error.to_string()))
}

#[cfg(test)]
mod tests {
    use ppsw_base::UnixMs;
    use ppsw_proto::control as pb;

    use super::*;
    use crate::state::tests::cluster;

    const NODE: &str = "ppsw.control.v1.Node";

    fn peer(role: Role, node: Option<u64>) -> Peer {
        Peer {
            role,
            cluster: "c0ffee".to_owned(),
            name: role.as_str().to_owned(),
            node,
            issuer: "one".to_owned(),
            created: UnixMs(10),
            expires: UnixMs(u64::MAX),
        }
    }

    fn guard(state: State) -> (watch::Sender<Arc<State>>, Guard) {
        let (change, state) = watch::channel(Arc::new(state));
        let (replica, strangers) = (watch::channel(Arc::default()).1, mpsc::channel(1).0);
        let (cluster, revoked, levels) = ("c0ffee".to_owned(), BTreeMap::new(), Arc::default());
        (change, Guard { cluster, state, replica, revoked, strangers, levels })
    }

    fn revoked(role: &str, revoked_ms: u64) -> pb::Credential {
        let name = role.to_owned();
        pb::Credential { role: name.clone(), name, revoked_ms, ..pb::Credential::default() }
    }

    #[test]
    fn roles_limit_calls() {
        let (_state, guard) = guard(cluster(3));
        let node = peer(Role::Node, Some(2));
        let (admin, viewer) = (peer(Role::Admin, None), peer(Role::Viewer, None));
        let operator = peer(Role::Operator, None);
        let ok = |service, method, peer| guard.admit(service, method, Some(peer)).is_ok();
        assert!(ok(NODE, "Propose", &node) && ok("ppsw.raft.v1.Raft", "Append", &node));
        let methods = NEEDED_ROLES.iter().map(|(method, _)| *method);
        let of_nodes: Vec<_> = methods.filter(|&method| ok(ADMIN, method, &node)).collect();
        assert_eq!(of_nodes, ["Status", "Drain", "Undrain"]);
        assert!(ok(ADMIN, "Drain", &admin) && !ok(NODE, "Propose", &admin));
        assert!(ok(ADMIN, "Status", &viewer) && !ok(ADMIN, "Drain", &viewer));
        // It shows the envelopes of finished messages, as the queue does of others.
        assert!(ok(ADMIN, "SearchMailLog", &viewer) && !ok(NODE, "SearchMailLog", &admin));
        assert!(ok(ADMIN, "ListDomains", &viewer) && !ok(ADMIN, "SetHttps", &viewer));
        assert!(ok(ADMIN, "TablesStatus", &viewer) && !ok(ADMIN, "Get", &viewer));
        // Traces show addresses, events do not.
        assert!(ok(ADMIN, "Events", &viewer) && !ok(ADMIN, "Trace", &viewer));
        assert!(
            ok(ADMIN, "Trace", &admin) && ok(NODE, "Trace", &node) && !ok(NODE, "Trace", &admin)
        );
        assert!(!ok(ADMIN, "Push", &viewer) && !ok(NODE, "Fetch", &admin));
        assert!(!ok("ppsw.raft.v1.Raft", "Append", &viewer));
        for method in ["Status", "Operate", "AddStanding", "Drain", "Undrain", "LockUser"] {
            assert!(ok(ADMIN, method, &operator), "{method}");
        }
        for method in ["Cat", "Push", "MakeToken", "RemoveNode", "CreateCredential", "RotateCa"] {
            assert!(!ok(ADMIN, method, &operator) && ok(ADMIN, method, &admin), "{method}");
        }
        assert!(guard.admit("ppsw.control.v1.Join", "Enrol", None).is_ok());
        assert!(guard.admit(ADMIN, "Status", None).is_err());
        let refused = guard.admit(ADMIN, "Drain", Some(&viewer)).unwrap_err();
        assert_eq!(
            refused.message(),
            "this command needs operator or admin credentials; these are a viewer's"
        );
    }

    #[test]
    fn pusher_may_only_push_and_compare() {
        let (_state, guard) = guard(cluster(3));
        let pusher = peer(Role::Pusher, None);
        let ok = |service, method| guard.admit(service, method, Some(&pusher)).is_ok();
        let methods = NEEDED_ROLES.iter().map(|(method, _)| *method);
        let allowed: Vec<_> = methods.filter(|&method| ok(ADMIN, method)).collect();
        assert_eq!(allowed, ["Offer", "Upload", "Push", "ListVersions", "Diff"]);
        assert!(!ok(NODE, "Push") && !ok(NODE, "Fetch") && !ok("ppsw.raft.v1.Raft", "Append"));
    }

    #[test]
    fn another_cluster_and_a_removed_node_are_refused() {
        let mut state = cluster(3);
        state.members.remove(&2);
        state.members.remove(&3);
        // After a start, the node's own replica of the state may be all that it knows.
        let (_unknown, mut guard) = guard(State::default());
        guard.replica = watch::channel(Arc::new(state)).1;
        let mut stranger = peer(Role::Admin, None);
        stranger.cluster = "dead".to_owned();
        assert!(guard.admit(ADMIN, "Status", Some(&stranger)).is_err());
        assert!(guard.admit(NODE, "Report", Some(&peer(Role::Node, Some(2)))).is_err());
        let refused = guard.admit("ppsw.raft.v1.Raft", "Append", Some(&peer(Role::Node, Some(3))));
        let refused = refused.expect_err("the newest number is refused like any other");
        assert!(removed(&refused).is_some_and(|why| why.contains("node 3")));
        assert!(
            guard.admit(NODE, "Report", Some(&peer(Role::Node, Some(9)))).is_ok(),
            "just joined"
        );
    }

    #[test]
    fn revoked_credentials_and_retired_cas_are_refused() {
        let mut state = cluster(3);
        let credentials = Arc::make_mut(&mut state.credentials);
        credentials.insert(("viewer".to_owned(), 0), revoked("viewer", 10));
        credentials.insert(("admin".to_owned(), 0), revoked("admin", 9));
        let (change, mut guard) = guard(state.clone());
        let ok =
            |guard: &Guard, role| guard.admit(ADMIN, "Status", Some(&peer(role, None))).is_ok();
        assert!(!ok(&guard, Role::Viewer), "made before the revocation");
        assert!(ok(&guard, Role::Admin), "made after it");
        state.authorities =
            Arc::new(vec![pb::Authority { name: "two".into(), ..Default::default() }]);
        change.send_replace(Arc::new(state));
        assert!(!ok(&guard, Role::Admin));
        assert!(guard.admit(NODE, "Report", Some(&peer(Role::Node, Some(1)))).is_err());
        // Until this node hears from the cluster, it goes by what it knew before.
        change.send_replace(Arc::default());
        assert!(ok(&guard, Role::Viewer));
        guard.revoked.insert("viewer".to_owned(), 10);
        assert!(!ok(&guard, Role::Viewer) && ok(&guard, Role::Admin));
    }

    #[tokio::test]
    async fn revocation_ends_a_running_response() {
        let (change, guard) = guard(cluster(1));
        let frames = futures::stream::once(async { Ok::<_, std::io::Error>("one") })
            .chain(futures::stream::pending());
        let response = Response::new(Body::from_stream(frames));
        let response = end_on_revocation(Arc::new(guard), peer(Role::Viewer, None), response);
        let mut body = response.into_body();
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "one");
        let mut state = cluster(1);
        Arc::make_mut(&mut state.credentials)
            .insert(("viewer".to_owned(), 0), revoked("viewer", 10));
        change.send_replace(Arc::new(state));
        let trailers = body.frame().await.unwrap().unwrap().into_trailers().unwrap();
        assert_eq!(trailers["grpc-status"], "16");
        assert!(body.frame().await.is_none());
    }
}
