//! `node remove` and `placement`: changes which nodes hold the replicas of the partitions.

use std::{fmt, time::Duration};

use ppsw_base::units::{counted, millis};
use ppsw_control::{state::node_names, unknown_partitions};
use ppsw_proto::control::{
    KeptCredential, RebuiltPartition, RemoveNodeReply, RemoveNodeRequest, RevokeCredentialRequest,
    SetPlacementRequest, StatusReply, drain_progress::Phase, kept_credential::Reason,
};
use serde::Serialize;
use tokio::time::{sleep, timeout};

use crate::{
    Failure,
    address::{self, Admin, Cluster},
    credentials::warn_of_admins,
    drain::{POLL, poll_status},
    names, status,
};

/// A request to remove a node.
pub(crate) struct Removal {
    /// Number or name.
    pub(crate) node: String,
    pub(crate) reason: String,
    pub(crate) force: bool,
    /// Removes the node even if it may have the last intact copy of a log entry.
    pub(crate) give_up_entries: bool,
}

/// Starts the removal of a node, and prints its progress until the node has left the cluster.
pub(crate) async fn remove(
    cluster: &Cluster,
    removal: &Removal,
    time_limit: Duration,
    as_json: bool,
) -> Result<(), Failure> {
    let mut admin = address::connect(cluster).await?;
    let status = status::ask(&mut admin).await?;
    let node = status::find_node(&status, &removal.node)?;
    let name = names::label_of(&status, node);

    let request = RemoveNodeRequest {
        node,
        reason: removal.reason.clone(),
        force: removal.force,
        give_up_entries: removal.give_up_entries,
    };
    let RemoveNodeReply { rebuilt, given_up, mut revoked, kept, admin_warning } =
        admin.remove_node(request).await?.into_inner();
    if !given_up.is_empty() {
        note!("ppswctl: warning: nobody waits for these entries any longer:\n{given_up}");
    }
    // Print these now, because the command may still time out. With --json, they go to standard
    // error.
    for text in rebuilt.iter().map(describe_rebuild) {
        if as_json { note!("ppswctl: {text}") } else { say!("{text}") }
    }

    for credential in &kept {
        note!("ppswctl: warning: {}", describe_kept(credential));
    }
    warn_of_admins(&admin_warning);

    let finished = wait_until_removed(cluster, node, &name, time_limit, as_json).await;
    let ca_key_erased = finished.as_ref().is_ok_and(|status| has_erased_ca_key(status, node));
    if !ca_key_erased {
        note!("ppswctl: warning: {}", describe_ca_key(node, finished.is_ok() || removal.force));
    }
    let status = finished?;
    if let Some(own) = kept.into_iter().find(|credential| credential.reason() == Reason::InUse) {
        revoked.extend(revoke_own_credential(cluster, own.name).await);
    }

    // The node's home partition has the node's number, and lives on until it is empty.
    let partition = status.partitions.iter().find(|partition| u64::from(partition.id) == node);
    let messages = partition.map_or(0, |partition| partition.messages);
    let report = Removed {
        node,
        state: "removed",
        messages,
        rebuilt: rebuilt.iter().map(Rebuilt::new).collect(),
        revoked,
        ca_key_erased,
        name: &name,
        leader: partition.map(|partition| partition.leader),
    };
    crate::print(&report, as_json);
    Ok(())
}

/// Explains why a credential on the node's machine stays valid.
fn describe_kept(credential: &KeptCredential) -> String {
    let KeptCredential { name, error, .. } = credential;
    match credential.reason() {
        Reason::InUse => format!(
            "you are using {name}, a credential of this node. It is revoked when the node has left. \
             If this command ends before that, run `ppswctl credentials revoke {name}`"
        ),
        Reason::Initial => format!(
            "the credential {name}, which `ppswd init` wrote on the first node, stays valid. Move it \
             off that machine, or create another one and run `ppswctl credentials revoke {name}`"
        ),
        Reason::Failed => format!("the credential {name} of this node stays valid: {error}"),
    }
}

fn has_erased_ca_key(status: &StatusReply, node: u64) -> bool {
    status.removed.iter().any(|removal| removal.node == node && removal.ca_key_erased)
}

/// Explains what to do about a key that the node has not erased. Unless that `is_final`, it still
/// may.
fn describe_ca_key(node: u64, is_final: bool) -> String {
    if !is_final {
        return format!(
            "node {node} may still have the CA's key. When it has left, check `ca_key_erased` in \
             `ppswctl --json status`"
        );
    }
    format!(
        "node {node} has not confirmed that it erased the CA's key, with which anybody can make an \
         admin credential. Unless you destroy its disk, replace the CA: begin with `ppswctl ca rotate`"
    )
}

/// Revokes the credential with which this command runs, and returns its name if that has worked.
/// The cluster refuses if it is the last administrator's.
async fn revoke_own_credential(cluster: &Cluster, name: String) -> Option<String> {
    let request = RevokeCredentialRequest { name: name.clone(), force: false };
    let revocation = async {
        let mut admin = address::connect(cluster).await?;
        Ok::<_, Failure>(admin.revoke_credential(request).await?.into_inner())
    };
    match revocation.await {
        Ok(reply) => {
            note!("ppswctl: your credential {name} no longer works: continue on another node");
            warn_of_admins(&reply.admin_warning);
            Some(name)
        }
        Err(why) => {
            note!("ppswctl: warning: your credential {name} stays valid: {why}");
            None
        }
    }
}

/// Polls until the node is no longer a member, and returns the cluster's status at that time.
/// Unless the output is JSON, it prints the progress whenever that changes.
async fn wait_until_removed(
    cluster: &Cluster,
    node: u64,
    name: &str,
    time_limit: Duration,
    as_json: bool,
) -> Result<StatusReply, Failure> {
    let mut last_step = String::new();
    let removal_finished = timeout(time_limit, async {
        loop {
            if let Some(status) = poll_status(cluster).await {
                let Some(text) = describe_remaining_work(&status, node) else { return status };
                if text != last_step && !as_json {
                    say!("{name}: {text}");
                }
                last_step = text;
            }
            sleep(POLL).await;
        }
    });
    let Ok(status) = removal_finished.await else {
        return Err(Failure::TimedOut(format!(
            "node {node} is not removed after {time_limit:?} ({last_step}). The removal continues: repeat this command to follow it"
        )));
    };
    Ok(status)
}

/// Says from which replica a partition was rebuilt, and which messages may be missing.
fn describe_rebuild(rebuilt: &RebuiltPartition) -> String {
    let RebuiltPartition { partition, node, empty, silent } = rebuilt;
    let silent = node_names(silent);
    let result = if *empty {
        format!("starts empty on node {node}. All its messages are missing")
    } else {
        format!(
            "was rebuilt from the replica on node {node}. Messages that only {silent} had stored are missing, and recent \
             deliveries may be repeated"
        )
    };
    format!(
        "partition {partition} had lost its majority, and {result}. If a disk of {silent} can still be read, add its mail \
         with `ppswd salvage DATA --into`"
    )
}

#[derive(Serialize)]
struct Removed<'a> {
    node: u64,
    state: &'static str,
    /// The number of messages left in the removed node's home partition.
    messages: u64,
    rebuilt: Vec<Rebuilt<'a>>,
    /// The names of the machine's credentials that were revoked.
    revoked: Vec<String>,
    ca_key_erased: bool,
    #[serde(skip)]
    name: &'a str,
    /// The leader of the home partition, if that partition still exists.
    #[serde(skip)]
    leader: Option<u64>,
}

impl fmt::Display for Removed<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, messages, name, .. } = self;
        writeln!(f, "{name}: removed from the cluster; its number will not be reused")?;
        if !self.revoked.is_empty() {
            writeln!(
                f,
                "revoked these credentials, in case the machine has them: {}",
                self.revoked.join(", ")
            )?;
        }
        if self.ca_key_erased {
            writeln!(f, "the node has erased its copy of the CA's key")?;
        }
        if let Some(leader) = self.leader {
            writeln!(
                f,
                "partition {node} still has {}, which node {leader} delivers",
                counted(messages, "message"),
            )?;
        }
        Ok(())
    }
}

/// A partition that had lost its majority, and was rebuilt on `node`.
#[derive(Serialize)]
struct Rebuilt<'a> {
    partition: u32,
    node: u64,
    /// Whether the partition starts empty, because no node that answered had a replica.
    empty: bool,
    /// The voters that did not answer.
    silent: &'a [u64],
}

impl<'a> Rebuilt<'a> {
    fn new(rebuilt: &'a RebuiltPartition) -> Self {
        Self {
            partition: rebuilt.partition,
            node: rebuilt.node,
            empty: rebuilt.empty,
            silent: &rebuilt.silent,
        }
    }
}

pub(crate) async fn show_placement(admin: &mut Admin, as_json: bool) -> Result<(), Failure> {
    let status = status::ask(admin).await?;
    crate::print(&status::Placement::new(status.settings.unwrap_or_default()), as_json);
    Ok(())
}

pub(crate) async fn set_placement(
    admin: &mut Admin,
    voters: Option<u32>,
    replace_after: Option<Duration>,
    as_json: bool,
) -> Result<(), Failure> {
    if voters.is_none() && replace_after.is_none() {
        return Err(Failure::Usage("expected --voters or --replace-after".to_owned()));
    }

    // In the request, 0 leaves a setting unchanged.
    let replace_after_ms = replace_after.map_or(0, |time| millis(time).max(1));
    let request = SetPlacementRequest { voters: voters.unwrap_or(0), replace_after_ms };
    admin.set_placement(request).await?;
    show_placement(admin, as_json).await
}

/// Describes what is left to do; `None` if the node is no longer a member.
fn describe_remaining_work(status: &StatusReply, node: u64) -> Option<String> {
    let node_status = names::node_status(status, node)?;
    let mut text = status::remaining_replicas(&node_status.groups);
    if let Some(progress) = node_status.report.as_ref().and_then(|report| report.drain.as_ref()) {
        if progress.phase() == Phase::Sessions {
            text.push_str("; waiting for its SMTP sessions");
        }
        if progress.unanswered_count > 0 {
            let messages = counted(progress.unanswered_count, "message");
            text.push_str(&format!("; waiting for the replies to {messages} that it has sent"));
        }
        if !progress.trouble.is_empty() {
            text.push_str(&format!("; problem: {}", progress.trouble));
        }
    }
    // Only a partition's leader knows for sure who has a replica. So even a node that seems to have
    // none left must wait while a partition has no leader.
    if let Some(unknown) = unknown_partitions(status).first()
        && node_status.groups.is_empty()
    {
        text.push_str(&format!("; waiting, because {unknown}"));
    }
    Some(text)
}
