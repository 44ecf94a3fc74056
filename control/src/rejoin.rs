//! Rejoining the cluster with a damaged or missing log (`ppswd rejoin`).
//!
//! The node cannot continue with its old log, and with an empty one it could vote twice in the same
//! election. So it requests a new number with its old certificate, and the old number is removed.
//! Old data is renamed, never deleted. An interrupted rejoin continues where it stopped:
//!
//! 1. The new key is stored in `rejoining-key.pem`, so a repeated request gets the same number.
//! 2. The complete new identity is stored in `identity.next`. The node now has its new number.
//! 3. `log`, `sled` and `identity` get the suffix `.aside-N`, where N is the old number. A mount
//!    point or a symbolic link stays, and its files move into a subdirectory with that name.
//! 4. `identity.next` is renamed to `identity`.
//!
//! In this file, *quarantined* and *set aside* both refer to the data renamed in step 3. They have
//! nothing to do with held spam, or with a node that stands aside. `sled` has the local
//! checkpoints.

use std::{
    collections::BTreeMap,
    error::Error as _,
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use ppsw_base::NodeId;
use ppsw_proto::control::{EnrolReply, RejoinRequest};
use tokio::{
    sync::{mpsc, watch},
    time::{sleep, timeout},
};
use tonic::{Code, Status};

use crate::{
    access::{self, Guard},
    dial::{self, PeerDialer},
    error::PlaneError,
    files,
    identity::{self, ASIDE, Address, AddressBook, Identity},
    limits,
    peers::Search,
    pki,
    serve::{self, waiting::Waiting},
};

/// Time between two rounds of asking all members.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The status of a node that waits. Operators see it as "node 3 cannot use its log, and waits …".
const WAITING_STATUS: &str =
    "cannot use its log, and waits to rejoin the cluster under a new number";

/// Advice for the operator if no member can decide on the request.
const WITHOUT_MAJORITY: &str = "Start the other nodes. If most nodes are lost, damaged or old copies, run `ppswd recover` on the \
                                one with the newest data instead";

/// Name of the file with the new key, until the new identity is complete.
const PENDING_KEY_FILE: &str = "rejoining-key.pem";

/// Name of the new identity, until the old data is renamed.
const NEXT_IDENTITY_DIR: &str = "identity.next";

/// Data that is renamed, in this order. The identity is last, because the others belong to it.
const QUARANTINED_DIRS: [&str; 3] = ["log", "sled", "identity"];

/// The quarantined logs in a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuarantinedLogs(pub Vec<PathBuf>);

/// Lists the logs that earlier rejoins have quarantined.
///
/// # Errors
/// If the directory cannot be read.
pub fn set_aside(data: &Path) -> Result<QuarantinedLogs, PlaneError> {
    Ok(QuarantinedLogs(identity::quarantined(data, "log")?))
}

/// Checks that the node in `data` has a cluster to rejoin.
///
/// # Errors
/// `Refused` if it is the only member.
pub fn require_peers(data: &Path) -> Result<(), PlaneError> {
    let node = Identity::load(data)?.node;
    if AddressBook::load(data)?.members.iter().all(|member| member.id == node) {
        return Err(PlaneError::Refused(
            "its cluster has no other node. Save the mail with `ppswd salvage`, as PpswLogDamaged in the runbook describes"
                .to_owned(),
        ));
    }
    Ok(())
}

/// Requests a new number for the node in `data`, and replaces its identity.
///
/// # Errors
/// `Refused` or `Copy` if the cluster does not allow it, and `Peer` if no node answers. Nothing has
/// been renamed in these cases.
pub async fn rejoin(
    data: &Path,
    listen: SocketAddr,
    peers: &[String],
) -> Result<NodeId, PlaneError> {
    if let Some(node) = finish_rejoin(data)? {
        return Ok(node);
    }
    let attempt = RejoinAttempt::new(data, listen)?;
    // If the time runs out, the error is the last reason that any member has given.
    let mut last_reason = None;
    let pending_reply =
        attempt.ask_until_admitted(|why| last_reason = why.or_else(|| last_reason.take()));
    let search = attempt.search(listen, peers);
    let pending_reply = search.during(pending_reply);
    let reply =
        timeout(limits::JOIN_TIMEOUT, pending_reply).await.map_err(|_| match last_reason {
            Some(why) => PlaneError::Refused(why),
            None => PlaneError::Peer(format!(
                "no node with a majority has answered within {:?}. {WITHOUT_MAJORITY}",
                limits::JOIN_TIMEOUT
            )),
        })??;
    replace_identity(data, attempt, reply)
}

/// Like [`rejoin`], but waits until the other nodes can do without this one, however long that
/// takes. Meanwhile, it tells those who ask at `listen` what it waits for.
///
/// # Errors
/// `Refused` or `Copy` if the cluster will not allow it later either.
pub async fn rejoin_when_possible(
    data: &Path,
    listen: SocketAddr,
    peers: &[String],
) -> Result<NodeId, PlaneError> {
    let attempt = RejoinAttempt::new(data, listen)?;
    let RejoinAttempt { old, book, dialer, .. } = &attempt;

    // Without its log, the node has no cluster state. So the guard gets channels that never
    // change, and knows only the revocations in the address book.
    let guard = Guard {
        cluster: old.cluster.clone(),
        state: watch::channel(Arc::default()).1,
        replica: watch::channel(Arc::default()).1,
        revoked: book.revoked.clone(),
        strangers: mpsc::channel(1).0,
        levels: Arc::clone(&dialer.levels),
    };
    let waiting =
        Waiting::new(old.node, Arc::new(guard), dial::server_tls(old)?, Arc::clone(dialer));

    let pending_reply = attempt.ask_until_admitted(|why| match why {
        Some(why) => waiting.tell(format!("{WAITING_STATUS}: {why}")),
        None => waiting.tell(format!("{WAITING_STATUS}. {WITHOUT_MAJORITY}")),
    });
    let search = attempt.search(listen, peers);
    let pending_reply = search.during(pending_reply);
    let reply = waiting.during(&mut serve::listen(listen)?, None, pending_reply).await?;
    replace_identity(data, attempt, reply)
}

/// Stores the identity that the cluster has issued, and switches to it (steps 2 to 4).
fn replace_identity(
    data: &Path,
    RejoinAttempt { old, key, .. }: RejoinAttempt,
    reply: EnrolReply,
) -> Result<NodeId, PlaneError> {
    // The reply has two CAs while one is being replaced, so it only has to include ours.
    if !pki::has_fingerprint(&reply.ca, &pki::fingerprint(&old.ca)?) {
        return Err(PlaneError::Peer("the cluster answered with a different CA".to_owned()));
    }

    let members = reply
        .members
        .into_iter()
        .filter(|member| member.id != old.node)
        .map(|member| Address { id: member.id, control: member.control })
        .collect();
    let identity = Identity {
        node: reply.node,
        cluster: reply.cluster,
        founder: false,
        ca: reply.ca,
        certificate: reply.certificate,
        key,
        // A node that has the CA's key keeps it. In the reply, an empty text means no key.
        ca_key: old.ca_key.or(Some(reply.ca_key)).filter(|key| !key.is_empty()),
    };
    let book = AddressBook::new(members).at_level(reply.feature_level);
    identity.store_as(&data.join(NEXT_IDENTITY_DIR), data, &book)?;
    finish_rejoin(data)?;
    Ok(reply.node)
}

/// Completes an interrupted rejoin, if there is one, and returns the new number.
///
/// # Errors
/// If a file cannot be read or renamed.
pub fn finish_rejoin(data: &Path) -> Result<Option<NodeId>, PlaneError> {
    let next = data.join(NEXT_IDENTITY_DIR);
    if !files::exists(&next) {
        return Ok(None);
    }
    // The old identity is renamed last. If it is gone, an earlier run has completed step 3.
    if files::exists(&identity::dir(data)) {
        let old = Identity::load(data)?.node;
        for name in QUARANTINED_DIRS {
            let path = data.join(name);
            if files::exists(&path) {
                move_aside(&path, &format!("{name}{ASIDE}"), old)?;
            }
        }
    }
    files::rename(&next, &identity::dir(data))?;
    files::remove(&data.join(PENDING_KEY_FILE))?;
    Ok(Some(Identity::load(data)?.node))
}

/// Renames a directory, or empties it into a subdirectory if it leads to another disk.
///
/// For node 3, `log` normally becomes `log.aside-3`. But a mount point cannot be renamed, and
/// renaming a symbolic link would put the new log on the wrong disk. In these cases, the files move
/// to `log/log.aside-3`.
fn move_aside(dir: &Path, prefix: &str, old: NodeId) -> io::Result<()> {
    let aside = format!("{prefix}{old}");
    if !dir.is_symlink() {
        match files::rename(dir, &dir.with_file_name(&aside)) {
            // It is a mount point.
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
            renamed => return renamed,
        }
    }
    let aside = dir.join(aside);
    files::make_private_dir(&aside)?;
    for name in files::names(dir, "")? {
        // Quarantine directories and the file system's own directory stay in place.
        if name.starts_with(prefix) || name == "lost+found" {
            continue;
        }
        files::rename(&dir.join(&name), &aside.join(&name))?;
    }
    files::sync_dir(dir)
}

/// A node's request for a new number.
struct RejoinAttempt {
    /// The identity that is being replaced. Its certificate authenticates the request.
    old: Identity,
    book: AddressBook,
    dialer: Arc<PeerDialer>,
    /// The private key of the new identity.
    key: String,
    request: RejoinRequest,
}

impl RejoinAttempt {
    fn new(data: &Path, listen: SocketAddr) -> Result<Self, PlaneError> {
        require_peers(data)?;
        let old = Identity::load(data)?;
        let book = AddressBook::load(data)?;
        let key = identity::pending_key(&data.join(PENDING_KEY_FILE))?;
        let request = RejoinRequest { csr: pki::request(&key)?, control: listen.to_string() };
        let dialer = Arc::new(PeerDialer::new(&old));
        dialer.update(book.members.iter().map(|m| (m.id, m.control.clone())).collect());
        Ok(Self { old, book, dialer, key, request })
    }

    fn search<'a>(&'a self, listen: SocketAddr, peers: &'a [String]) -> Search<'a> {
        Search { dialer: &self.dialer, node: self.old.node, listen, peers }
    }

    /// Asks the members in turn until one agrees. After a power cut, the others may be starting as
    /// well, and this node's log may be needed until they run.
    ///
    /// `on_wait` is called after each unsuccessful round, with the reason if a member gave one.
    async fn ask_until_admitted(
        &self,
        mut on_wait: impl FnMut(Option<String>),
    ) -> Result<EnrolReply, PlaneError> {
        // The last answer of each member is kept, so that only changes are logged.
        let mut last_answers = BTreeMap::new();
        loop {
            let mut reason = None;
            for node in self.dialer.known().into_iter().filter(|node| *node != self.old.node) {
                let request = self.request.clone();
                let call =
                    self.dialer.call(node, limits::COMMAND_TIMEOUT, |mut client| async move {
                        client.rejoin(request).await
                    });
                let status = match call.await {
                    Ok(reply) => return Ok(reply),
                    Err(status) => status,
                };
                reason = reason.or(reason_to_wait(&status)?);
                let answer = status.message().to_owned();
                let previous_answer = last_answers.insert(node, answer.clone());
                if previous_answer.as_ref() != Some(&answer) {
                    tracing::info!(node, reason = answer, "rejoin: trying again");
                }
            }
            on_wait(reason);
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Returns why a member refuses the request for now. `None` if the member could not decide.
///
/// # Errors
/// If the refusal is final.
fn reason_to_wait(status: &Status) -> Result<Option<String>, PlaneError> {
    if let Some(why) = access::removed(status) {
        return Err(PlaneError::Refused(format!(
            "{why}. Save its mail with `ppswd salvage`. To make this machine a node again after that, give it an empty data \
             directory, and run `ppswd join`"
        )));
    }
    let message = status.message().to_owned();
    match status.code() {
        // A group has no majority without this node, so its log may have the last copy of a
        // message. That can change when other nodes start.
        Code::FailedPrecondition => Ok(Some(message)),
        Code::Unavailable | Code::DeadlineExceeded => Ok(None),
        // The answer is not from the member: the connection broke.
        _ if status.source().is_some() => Ok(None),
        // The old number still answers at its known address, so this machine is a clone.
        Code::AlreadyExists => Err(PlaneError::Copy(message)),
        _ => Err(PlaneError::Refused(message)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(node: NodeId) -> Identity {
        Identity {
            node,
            cluster: "c0ffee".to_owned(),
            founder: node == 1,
            ca: "a".to_owned(),
            certificate: "b".to_owned(),
            key: format!("key {node}"),
            ca_key: None,
        }
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "a test")]
    fn log_on_another_disk_stays_there() {
        let dir = tempfile::tempdir().unwrap();
        let (data, disk) = (dir.path().join("data"), dir.path().join("disk"));
        identity(1).store(&data, &AddressBook::new(Vec::new())).unwrap();
        identity(4)
            .store_as(&data.join(NEXT_IDENTITY_DIR), &data, &AddressBook::new(Vec::new()))
            .unwrap();
        std::fs::create_dir_all(disk.join("lost+found")).unwrap();
        std::fs::write(disk.join("old"), "x").unwrap();
        std::os::unix::fs::symlink(&disk, data.join("log")).unwrap();
        assert_eq!(finish_rejoin(&data).unwrap(), Some(4));
        assert_eq!(files::names(&data.join("log"), "").unwrap(), ["log.aside-1", "lost+found"]);
        assert!(disk.join("log.aside-1/old").exists());
        assert_eq!(set_aside(&data).unwrap().0, [data.join("log/log.aside-1")]);
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "a test")]
    fn interrupted_rejoin_can_be_completed() {
        let book = AddressBook::new(Vec::new());
        for done in 0..=QUARANTINED_DIRS.len() {
            let dir = tempfile::tempdir().unwrap();
            let data = dir.path();
            identity(1).store(data, &book).unwrap();
            for name in ["log", "sled"] {
                std::fs::create_dir(data.join(name)).unwrap();
                std::fs::write(data.join(name).join("old"), "x").unwrap();
            }
            assert_eq!(finish_rejoin(data).unwrap(), None, "nothing was begun");
            identity(4).store_as(&data.join(NEXT_IDENTITY_DIR), data, &book).unwrap();
            for name in &QUARANTINED_DIRS[..done] {
                files::rename(&data.join(name), &data.join(format!("{name}.aside-1"))).unwrap();
            }
            assert_eq!(finish_rejoin(data).unwrap(), Some(4), "after {done} moves");
            assert_eq!(finish_rejoin(data).unwrap(), None);
            let now = Identity::load(data).unwrap();
            assert_eq!((now.node, now.key.as_str()), (4, "key 4"));
            assert!(!data.join("log").exists() && !data.join("sled").exists());
            assert_eq!(set_aside(data).unwrap().0, [data.join("log.aside-1")]);
            assert!(data.join("log.aside-1/old").exists());
            assert!(data.join("identity.aside-1/key.pem").exists());
        }
    }
}
