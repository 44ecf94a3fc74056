//! The replicated state of the control group, which is the Raft group that manages the cluster.
//!
//! It holds the members, the placement of partitions, drains, tokens, standing rules, locked users,
//! keys and versions. The result of a command depends only on the state and the command, so that
//! all replicas agree.
//!
//! [`State::apply`] decodes a command, and passes it to a method here or in the submodule for its
//! topic. Commands bring their own times and random values. Each one that is not refused raises the
//! *revision*. The *feature level* says what all members understand, so that no new kind of command
//! is used while an older program is still running.
//!
//! Each partition has its own Raft group, and the same number as its home node.

mod administrators;
mod admission;
pub(crate) mod alone;
mod backup;
mod balancer;
mod blob;
pub(crate) mod busy;
pub mod certificates;
pub(crate) mod clocks;
mod credentials;
pub mod dkim;
mod file_set;
pub(crate) mod grants;
mod https;
pub(crate) mod journal;
mod layout;
mod lineage;
mod locks;
mod logins;
mod machine;
mod members;
pub(crate) mod overview;
mod path_secrets;
pub mod placement;
mod refusal;
pub(crate) mod replaced;
pub(crate) mod rules;
pub(crate) mod safety;
mod standing;
mod survival;
pub(crate) mod unknown;
pub(crate) mod versions;
mod webhooks;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use ppsw_base::{NodeId, PartitionId};
use ppsw_interface::Locks;
use ppsw_proto::control::{self as pb, command::Change};
use ppsw_spool::group::Reply;
use prost::Message;

pub use admission::has_name;
pub use balancer::{Balancer, BalancerError};
pub use blob::BlobHash;
pub(crate) use credentials::MADE_ON_A_NODE;
pub use file_set::{FileSet, is_bookkeeping, is_path, is_table_path};
pub(crate) use file_set::{is_history, level_of, owner_of};
pub use layout::Layout;
pub(crate) use lineage::to_proto as lineage_to_proto;
pub use logins::EndedLogins;
pub use machine::ControlMachine;
pub(crate) use refusal::Refusal;
pub use survival::{SiteLoss, Survival, UnsafeStop};
pub use unknown::{no_leader, node_names, unknown_partitions};
pub use versions::Versions;

use crate::{limits, token};

/// The most join tokens that can be valid at the same time.
const TOKENS_MAX: usize = 1000;

/// The length of a token's hash, which is a SHA-256.
const TOKEN_HASH_BYTES: usize = 32;

/// Number of the control group. Partitions have the number of their home node.
pub(crate) const CONTROL_GROUP: u32 = 0;

/// Format of commands and checkpoints.
const VERSION: u32 = 1;

/// The state of the control group. Each command copies it, so the large parts are behind an `Arc`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct State {
    /// Id of the cluster, in hexadecimal. Empty before the first command.
    pub cluster: String,
    /// The node that is asked first to sign certificates. It is the founder of the cluster, or the
    /// survivor of the last `ppswd recover`. The CAs themselves are in `authorities`.
    pub authority: NodeId,
    pub members: BTreeMap<NodeId, pb::Member>,
    /// The wanted voters of each partition.
    pub partitions: BTreeMap<PartitionId, Vec<NodeId>>,
    pub drains: BTreeMap<NodeId, pb::Drain>,
    /// Join tokens by their [`token::id`].
    pub tokens: BTreeMap<String, pb::Token>,
    pub settings: pb::Settings,
    /// Nodes that are being removed.
    pub removals: BTreeMap<NodeId, pb::Removal>,
    /// Former members.
    pub removed: BTreeMap<NodeId, pb::Removal>,
    /// Members that have been silent for so long that other nodes take their votes if they can.
    pub away: BTreeMap<NodeId, pb::Away>,
    /// Managed domains whose aliases are fetched.
    pub https_domains: BTreeMap<String, Arc<pb::HttpsDomain>>,
    /// Versions of policy and tables.
    pub versions: Arc<Versions>,
    /// Edits of tables that are not in their files yet.
    pub(crate) journal: Arc<journal::Journal>,
    /// Standing rules by number.
    pub standing: Arc<BTreeMap<u64, pb::StandingRule>>,
    /// The highest number that a standing rule has had.
    last_standing: u64,
    /// The log entries that survived the last `ppswd recover`, if there has been one.
    recovery: Option<Arc<pb::Recovery>>,
    /// The entries that each partition had when it was rebuilt after the last recovery.
    rebuilt: Arc<BTreeMap<PartitionId, pb::Lineage>>,
    /// Credentials of operators by name and time of creation.
    pub credentials: Arc<BTreeMap<(String, u64), pb::Credential>>,
    /// The trusted CAs, of which the last one signs. Empty until the first CA is replaced.
    pub authorities: Arc<Vec<pb::Authority>>,
    /// Members that have a certificate of the CA that signs.
    pub adopted: BTreeSet<NodeId>,
    pub locks: Locks,
    pub ended_logins: EndedLogins,
    /// Keys that sign mail.
    pub dkim_keys: Arc<dkim::DkimKeys>,
    /// Secrets that mark return paths, the oldest first.
    pub path_secrets: Arc<Vec<pb::PathSecret>>,
    /// The webhooks of applications, by name.
    pub webhooks: Arc<webhooks::Webhooks>,
    /// OAuth grants with their refresh tokens, by id.
    pub(crate) grants: Arc<grants::Grants>,
    /// TLS certificates that all nodes present to clients.
    pub certificates: Arc<certificates::ServerCertificates>,
    /// The service address and its balancer, if the cluster has been told them.
    balancer: Option<Arc<pb::Balancer>>,
    /// When the last backup was stored, or 0 if there has been none.
    pub backup_ms: u64,
    /// Number of changes. The state with the higher revision is newer.
    pub revision: u64,
    /// The next node number. Numbers are never reused.
    next_node: NodeId,
}

/// Why a state cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    #[error("the control state is damaged: {0}")]
    Damaged(#[from] prost::DecodeError),
    #[error("the control state has format {0}, this program reads {VERSION}: use a newer ppswd")]
    Version(u32),
}

/// Encodes a change as an entry of the log.
#[must_use]
pub fn encode_command(change: Change) -> Bytes {
    command(change).encode_to_vec().into()
}

/// Adds the format version to a change.
#[must_use]
pub const fn command(change: Change) -> pb::Command {
    pb::Command { version: VERSION, change: Some(change) }
}

/// Checks that every member supports the features of a level. `ppswctl` checks it too, because an
/// old node would ignore the parts of a request that it does not know.
///
/// # Errors
/// The step that the operator must take first.
pub fn require_level(settings: &pb::Settings, level: u32) -> Result<(), String> {
    check_level(settings, level).map_err(String::from)
}

fn check_level(settings: &pb::Settings, level: u32) -> Result<(), Refusal> {
    if settings.feature_level < level {
        return Err(Refusal::FeatureLevelTooLow);
    }
    Ok(())
}

impl State {
    /// Whether this state describes a cluster, instead of being the empty one that a node starts
    /// with. It does once it includes the founding command, which adds the first member.
    #[must_use]
    pub fn known(&self) -> bool {
        !self.members.is_empty()
    }

    /// Whether a node is draining, drained, or being removed.
    #[must_use]
    pub fn drained(&self, node: NodeId) -> bool {
        self.drains.contains_key(&node) || self.removals.contains_key(&node)
    }

    /// Checks that every member supports the features of a level.
    ///
    /// # Errors
    /// The step that the operator must take first.
    pub(crate) fn require_level(&self, level: u32) -> Result<(), Refusal> {
        check_level(&self.settings, level)
            .map_err(|too_low| if self.known() { too_low } else { Refusal::FeatureLevelUnknown })
    }

    /// Returns the configured name of a present or former member. Empty if it is not known.
    #[must_use]
    pub fn host_name(&self, node: NodeId) -> &str {
        let member = self.members.get(&node).map(|member| member.host_name.as_str());
        member
            .or_else(|| self.removed.get(&node).map(|removal| removal.host_name.as_str()))
            .unwrap_or_default()
    }

    /// Finds the token with this hash, unless it has expired.
    #[must_use]
    pub fn token(&self, hash: &[u8], now_ms: u64) -> Option<&pb::Token> {
        self.tokens.get(&token::id(hash)).filter(|t| t.hash == hash && now_ms < t.expires_ms)
    }

    /// Returns the reason if this program is too old to understand an entry.
    #[must_use]
    pub fn outdated_for(payload: &Bytes) -> Option<String> {
        let command = pb::Command::decode(payload.clone()).ok()?;
        if command.version <= VERSION && command.change.is_some() {
            return None;
        }
        Some(format!(
            "a control command of format {} or of an unknown kind, this program reads up to \
             {VERSION}: use a newer ppswd",
            command.version
        ))
    }

    /// Applies an entry of the log.
    ///
    /// A refused command may leave `self` partly changed. [`ControlMachine`] therefore applies each
    /// command to a copy, and keeps the copy only if the command succeeds.
    pub fn apply(&mut self, payload: &Bytes) -> Reply {
        let command = match pb::Command::decode(payload.clone()) {
            Ok(command) => command,
            Err(error) => return Reply::Refused(format!("a damaged control command: {error}")),
        };
        if command.version != VERSION {
            return Reply::Refused(format!(
                "a control command of format {}, this program knows {VERSION}: update ppswd on all nodes",
                command.version
            ));
        }
        let reply = self.dispatch(command.change);
        if !matches!(reply, Reply::Refused(_)) {
            self.revision += 1;
        }
        reply
    }

    /// Dispatches a command. The arms with `return` are those whose reply can carry a value.
    fn dispatch(&mut self, change: Option<Change>) -> Reply {
        let applied = match change {
            Some(Change::Found(found)) => self.found_cluster(found),
            Some(Change::Admit(admit)) => return self.admit(admit),
            Some(Change::Readmit(readmit)) => return self.readmit(readmit),
            Some(Change::Activate(activate)) => return self.activate(activate),
            Some(Change::ChangePaths(change)) => return self.change_paths(change),
            Some(Change::EditTables(edit)) => return self.edit_tables(edit),
            Some(Change::Restore(restore)) => return self.restore(restore),
            Some(Change::RecordBackup(record)) => self.record_backup(record),
            Some(Change::SetBalancer(set)) => self.set_balancer(set),
            Some(Change::FoldEdits(fold)) => self.fold_edits(fold),
            Some(Change::EndLogin(end)) => self.end_login(end),
            Some(Change::StartRemoval(removal)) => self.start_removal(removal),
            Some(Change::FinishRemoval(finish)) => self.finish_removal(&finish),
            Some(Change::RetirePartition(retire)) => self.retire_partition(&retire),
            Some(Change::RecordRebuild(lineage)) => self.record_rebuild(&lineage),
            Some(Change::SetAway(away)) => self.set_away(&away),
            Some(Change::Configure(settings)) => self.configure(&settings),
            Some(Change::Announce(announce)) => self.announce(announce),
            Some(Change::Place(place)) => self.place(place),
            Some(Change::StartDrain(drain)) => self.start_drain(drain),
            Some(Change::EndDrain(end)) => self.end_drain(&end),
            Some(Change::CreateToken(create)) => self.create_token(create),
            Some(Change::RevokeToken(revoke)) => self.revoke_token(&revoke),
            Some(Change::SetHttpsDomain(set)) => self.set_https_domain(set),
            Some(Change::UnsetHttpsDomain(unset)) => self.unset_https_domain(&unset),
            Some(Change::RecordFetch(record)) => self.record_fetch(record),
            Some(Change::RecordLetter(record)) => self.record_letter(record),
            Some(Change::AddStanding(add)) => return self.add_standing(add),
            Some(Change::CancelStanding(cancel)) => self.cancel_standing(&cancel),
            Some(Change::ConfirmChanges(confirm)) => self.confirm_changes(confirm),
            Some(Change::AddCredential(add)) => self.add_credential(add),
            Some(Change::RevokeCredential(revoke)) => self.revoke_credential(&revoke),
            Some(Change::ReplaceAuthority(replace)) => self.replace_authority(replace),
            Some(Change::AdoptAuthority(adopt)) => self.adopt_authority(&adopt),
            Some(Change::RetireAuthority(retire)) => self.retire_authority(&retire),
            Some(Change::LockUser(lock)) => self.lock_user(lock),
            Some(Change::UnlockUser(unlock)) => self.unlock_user(&unlock),
            Some(Change::AddDkimKeys(add)) => self.add_dkim_keys(add),
            Some(Change::StartDkimKey(start)) => self.start_dkim_key(start),
            Some(Change::RemoveDkimKeys(remove)) => self.remove_dkim_keys(&remove),
            Some(Change::AddPathSecret(add)) => self.add_path_secret(add),
            Some(Change::SetWebhook(webhook)) => self.set_webhook(webhook),
            Some(Change::PutCertificate(put)) => return self.put_certificate(put),
            Some(Change::ClaimGrant(claim)) => return self.claim_grant(claim),
            Some(Change::ReleaseGrant(release)) => self.release_grant(release),
            None => Err(Refusal::Malformed(
                "a control command of an unknown kind: update ppswd on all nodes",
            )),
        };
        match applied {
            Ok(()) => Reply::Done,
            Err(refusal) => refusal.into(),
        }
    }

    /// Encodes the state for a checkpoint.
    #[must_use]
    pub fn to_proto(&self) -> pb::ControlState {
        pb::ControlState {
            version: VERSION,
            cluster: self.cluster.clone(),
            next_node: self.next_node,
            authority: self.authority,
            members: self.members.values().cloned().collect(),
            partitions: self
                .partitions
                .iter()
                .map(|(id, voters)| pb::Place { partition: *id, voters: voters.clone() })
                .collect(),
            drains: self.drains.values().cloned().collect(),
            tokens: self.tokens.values().cloned().collect(),
            revision: self.revision,
            settings: Some(self.settings),
            removals: self.removals.values().cloned().collect(),
            removed: self.removed.values().cloned().collect(),
            away: self.away.values().copied().collect(),
            https_domains: self.https_domains.values().map(|d| pb::HttpsDomain::clone(d)).collect(),
            versions: Some(self.versions.to_proto()),
            journal: self.journal.to_proto(),
            ended_logins: self.ended_logins.to_proto(),
            standing: self.standing.values().cloned().collect(),
            last_standing: self.last_standing,
            recovery: self.recovery.as_deref().cloned(),
            rebuilt: self.rebuilt.values().cloned().collect(),
            credentials: self.credentials.values().cloned().collect(),
            authorities: self.authorities.to_vec(),
            adopted: self.adopted.iter().copied().collect(),
            locks: self.locks.to_proto(),
            dkim_keys: self.dkim_keys.values().cloned().collect(),
            path_secrets: self.path_secrets.to_vec(),
            webhooks: self.webhooks.values().cloned().collect(),
            grants: self.grants.values().cloned().collect(),
            certificates: self.certificates.values().cloned().collect(),
            balancer: self.balancer.as_deref().cloned(),
            backup_ms: self.backup_ms,
        }
    }

    /// Decodes a state from [`State::to_proto`].
    ///
    /// # Errors
    /// If the state has another format.
    pub fn from_proto(state: pb::ControlState) -> Result<Self, StateError> {
        if state.version != VERSION {
            return Err(StateError::Version(state.version));
        }
        Ok(Self {
            cluster: state.cluster,
            authority: state.authority,
            members: state.members.into_iter().map(|m| (m.id, m)).collect(),
            partitions: state.partitions.into_iter().map(|p| (p.partition, p.voters)).collect(),
            drains: state.drains.into_iter().map(|d| (d.node, d)).collect(),
            tokens: state.tokens.into_iter().map(|t| (token::id(&t.hash), t)).collect(),
            next_node: state.next_node,
            settings: state.settings.unwrap_or_default(),
            removals: state.removals.into_iter().map(|r| (r.node, r)).collect(),
            removed: state.removed.into_iter().map(|r| (r.node, r)).collect(),
            away: state.away.into_iter().map(|a| (a.node, a)).collect(),
            https_domains: state
                .https_domains
                .into_iter()
                .map(|d| (d.domain.clone(), Arc::new(d)))
                .collect(),
            versions: Arc::new(Versions::from_proto(state.versions.unwrap_or_default())),
            journal: Arc::new(journal::Journal::from_proto(state.journal.unwrap_or_default())),
            ended_logins: EndedLogins::new(state.ended_logins),
            standing: Arc::new(state.standing.into_iter().map(|r| (r.id, r)).collect()),
            last_standing: state.last_standing,
            recovery: state.recovery.map(Arc::new),
            rebuilt: Arc::new(state.rebuilt.into_iter().map(|l| (l.partition, l)).collect()),
            credentials: Arc::new(
                state.credentials.into_iter().map(|c| (credentials::key(&c), c)).collect(),
            ),
            authorities: Arc::new(state.authorities),
            adopted: state.adopted.into_iter().collect(),
            locks: Locks::new(state.locks),
            dkim_keys: dkim::from_proto(state.dkim_keys),
            path_secrets: Arc::new(state.path_secrets),
            webhooks: webhooks::from_proto(state.webhooks),
            grants: Arc::new(state.grants.into_iter().map(|g| (g.id.clone(), g)).collect()),
            certificates: certificates::from_proto(state.certificates),
            balancer: state.balancer.map(Arc::new),
            backup_ms: state.backup_ms,
            revision: state.revision,
        })
    }

    /// Founds the cluster with its first member.
    fn found_cluster(&mut self, found: pb::Found) -> Result<(), Refusal> {
        let Some(first) = found.first else {
            return Err(Refusal::Malformed("a founding command without a member"));
        };
        if self.known() {
            return Err(Refusal::ClusterExists(self.cluster.clone()));
        }
        self.cluster = found.cluster;
        self.authority = first.id;
        self.next_node = first.id + 1;
        // The first node has the CA's key, and starts with its partition.
        let first = pb::Member { started: true, signs: true, ..first };
        self.members.insert(first.id, first);
        Ok(())
    }

    /// Sets the wanted voters of a partition, and creates the partition if it is new.
    ///
    /// The voters must include the home node while that is present.
    fn place(&mut self, place: pb::Place) -> Result<(), Refusal> {
        if let Some(non_member) = place.voters.iter().find(|node| !self.members.contains_key(node))
        {
            return Err(Refusal::UnknownNode(*non_member));
        }
        let home = NodeId::from(place.partition);
        let omits_home = self.is_present(home) && !place.voters.contains(&home);
        if omits_home || place.voters.is_empty() {
            return Err(Refusal::NoHomeReplica(home));
        }
        // A partition outlives its home node until it is empty, and can get new voters meanwhile.
        // Once it has been retired, a late command must not bring it back.
        if !self.members.contains_key(&home) && !self.partitions.contains_key(&place.partition) {
            return Err(Refusal::PartitionRetired(place.partition));
        }
        self.partitions.insert(place.partition, place.voters);
        Ok(())
    }

    fn start_drain(&mut self, drain: pb::StartDrain) -> Result<(), Refusal> {
        if !self.members.contains_key(&drain.node) {
            return Err(Refusal::UnknownNode(drain.node));
        }
        if self.drained(drain.node) {
            return Ok(());
        }
        // A drained node is about to be stopped, and stopping two can cost a group its majority.
        // Two simultaneous requests could both pass the safety check of the node that serves them,
        // but here they are applied one after the other.
        if let Some(other) = self.drains.keys().next()
            && !drain.force
        {
            return Err(Refusal::AnotherNodeDrained(*other));
        }
        check_text("name", &drain.by)?;
        let entry = pb::Drain { node: drain.node, since_ms: drain.at_ms, by: drain.by };
        self.drains.insert(drain.node, entry);
        Ok(())
    }

    fn end_drain(&mut self, end: &pb::EndDrain) -> Result<(), Refusal> {
        if !self.members.contains_key(&end.node) {
            return Err(Refusal::UnknownNode(end.node));
        }
        if self.removals.contains_key(&end.node) {
            return Err(Refusal::BeingRemoved(end.node));
        }
        self.drains.remove(&end.node);
        Ok(())
    }

    fn create_token(&mut self, create: pb::CreateToken) -> Result<(), Refusal> {
        check_text("name", &create.by)?;
        // Expired tokens are dropped first, so that they do not count towards the limit.
        self.tokens.retain(|_, token| create.created_ms < token.expires_ms);
        if self.tokens.len() >= TOKENS_MAX {
            return Err(Refusal::TooManyTokens { max: TOKENS_MAX });
        }
        let id = token::id(&create.hash);
        if self.tokens.get(&id).is_some_and(|token| token.hash == create.hash) {
            // The command was repeated after a lost answer.
            return Ok(());
        }
        // The id is only a part of the hash, so another token may have it already.
        if create.hash.len() != TOKEN_HASH_BYTES || self.tokens.contains_key(&id) {
            return Err(Refusal::UnusableToken);
        }
        let token = pb::Token {
            hash: create.hash,
            created_ms: create.created_ms,
            expires_ms: create.expires_ms,
            by: create.by,
        };
        self.tokens.insert(id, token);
        Ok(())
    }

    fn revoke_token(&mut self, revoke: &pb::RevokeToken) -> Result<(), Refusal> {
        if self.tokens.remove(&revoke.id).is_none() {
            return Err(Refusal::UnknownToken(revoke.id.clone()));
        }
        Ok(())
    }
}

/// Returns the reply of a command that has a result.
fn value_reply(result: &impl Message) -> Reply {
    Reply::Value(result.encode_to_vec().into())
}

/// Checks that a text is short and printable. The error calls it `field`.
fn check_text(field: &'static str, text: &str) -> Result<(), Refusal> {
    if text.len() > limits::NAME_BYTES_MAX || text.chars().any(char::is_control) {
        return Err(Refusal::InvalidText { field, max: limits::NAME_BYTES_MAX });
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests;
