//! Continues a cluster with one node after the others were lost for good (`ppswd recover`).
//!
//! The node becomes the only voter of all its groups, and the other members count as removed. One
//! write to the log does all of it, so a crash leaves either the old cluster or the new one.
//!
//! Raft cannot make this change, because changing the voters needs the majority that has been lost.
//! So [`recover`] works directly on the log of the stopped node. Its groups are *dormant*, which
//! means that they are stored in the log but are not running.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error as _,
    path::Path,
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use ppsw_base::{Clock as _, NodeId, PartitionId, SystemClock};
use ppsw_proto::control as pb;
use ppsw_spool::{
    env::SystemDisk,
    group::{
        GroupId,
        dormant::{self, Continuation, Dormant},
    },
    log::{Log, LogError, Options},
};
use prost::Message;
use tokio::time::timeout;
use tonic::Code;

use crate::{
    access,
    dial::PeerDialer,
    error::PlaneError,
    identity::{AddressBook, Identity},
    state::{CONTROL_GROUP, ControlMachine, State, alone::RecoveryInput, placement::has_majority},
};

/// Time for another node to answer. A busy one may need seconds, and must not be taken for lost.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of a recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    pub node: NodeId,
    pub cluster: String,
    /// The members that were removed. This is empty if the node was alone already.
    pub lost: Vec<NodeId>,
    /// Members that were removed although they answer: they have no majority either.
    pub answering: Vec<NodeId>,
    /// Partitions that go on here.
    pub kept: Vec<PartitionId>,
    /// Partitions that had no replica here.
    pub missing: Vec<PartitionId>,
    /// Partitions whose replica here had no vote: it may be old.
    pub outdated: Vec<PartitionId>,
    /// Whether this node has the CA's key, so that others can join.
    pub can_admit: bool,
}

/// The state of each group, as the log describes it.
type StoredGroups = BTreeMap<GroupId, Dormant>;

/// An open log, and what it says about the cluster.
struct OpenedLog {
    log: Log,
    state: State,
    groups: StoredGroups,
}

/// Makes the stopped node in `data` a cluster of its own. The operator confirms this by giving the
/// name of the `cluster`.
///
/// # Errors
/// `Refused` if the name is wrong, a majority of a group answers, or this node cannot go on alone.
/// `Log` if the log cannot be opened. Nothing has changed in these cases.
pub async fn recover(
    data: &Path,
    segment_bytes: u64,
    cluster: Option<&str>,
) -> Result<Recovered, PlaneError> {
    let identity = Identity::load(data)?;
    check_cluster_name(&identity, cluster)?;
    let book = AddressBook::load(data)?;
    let options = Options { dir: data.join("log"), segment_bytes, cache_bytes: 0 };
    let OpenedLog { log, state, groups } = open_log_in_background(options).await?;
    let node = identity.node;
    if !state.members.contains_key(&node) {
        return Err(PlaneError::Refused(format!(
            "node {node} has no copy of the control group, which holds the members, the policy and the tables: run this on \
             another node, or create a new cluster with `ppswd init` and add the mail of this one with `ppswd salvage`"
        )));
    }

    let surviving = surviving_partitions(&state, &groups);
    let mut recovered = Recovered {
        node,
        cluster: identity.cluster.clone(),
        kept: surviving.iter().copied().collect(),
        missing: state.partitions.keys().copied().filter(|id| !surviving.contains(id)).collect(),
        outdated: surviving.iter().copied().filter(|id| !is_voter(&groups, *id, node)).collect(),
        can_admit: identity.ca_key.is_some(),
        ..Recovered::default()
    };
    let others: BTreeSet<NodeId> = state.members.keys().copied().filter(|id| *id != node).collect();
    if others.is_empty() {
        return Ok(recovered);
    }

    // Check that the other nodes are really lost. Recovering while a group still has a majority
    // would split the cluster in two.
    let dialer = dialer_for_others(&identity, &book, &state);
    let answering = answering_members(&dialer).await?;
    refuse_majority(node, &state, &groups, &answering)?;
    recovered.lost = others.into_iter().collect();
    recovered.answering = answering.into_iter().collect();

    go_on_alone(&log, &state, &book, node, surviving).await?;
    Ok(recovered)
}

/// Returns the partitions that can go on, because this node has a replica of them.
fn surviving_partitions(state: &State, groups: &StoredGroups) -> BTreeSet<PartitionId> {
    groups
        .iter()
        .filter(|(id, _)| **id != CONTROL_GROUP && !state.is_retired(**id))
        // A group without voters is one of which the log has nothing, so it is no usable replica.
        .filter(|(_, group)| !group.voters.is_empty())
        .map(|(id, _)| *id)
        .collect()
}

/// Returns a dialer that knows the addresses of all members but this node.
fn dialer_for_others(identity: &Identity, book: &AddressBook, state: &State) -> PeerDialer {
    let in_book = book.members.iter().map(|member| (member.id, member.control.clone()));
    let in_log = state.members.values().map(|member| (member.id, member.control.clone()));
    let dialer = PeerDialer::new(identity);
    // The addresses in the book are newer, so they come last and win.
    dialer.update(in_log.chain(in_book).filter(|(id, _)| *id != identity.node).collect());
    dialer
}

/// Makes `node` the only voter of the control group, of its home partition, and of the partitions
/// in `surviving`.
async fn go_on_alone(
    log: &Log,
    state: &State,
    book: &AddressBook,
    node: NodeId,
    surviving: BTreeSet<PartitionId>,
) -> Result<(), PlaneError> {
    // Without its home partition, a node accepts no mail.
    let home = PartitionId::try_from(node).unwrap_or(PartitionId::MAX);
    let mut partitions = BTreeMap::new();
    for id in surviving.into_iter().chain([home]) {
        // A lineage lists the first log entry of each Raft term. `continued` extends it by a term
        // far above any that this replica or the control group knows. The lost nodes may have
        // written entries that never arrived here, and the jump ensures that no new entry gets the
        // same term and index as one of those.
        let known_term = state.lineage(id).terms().last().map_or(0, |last| last.term);
        partitions.insert(id, dormant::continued(log, id, known_term)?);
    }

    // Compute the state of the control group without the other members. The address book may know a
    // later revision, or a newer node, than the log does. The new state must be above both, because
    // this node ignores older revisions and node numbers must never be reused.
    let input = RecoveryInput {
        partitions,
        revision: book.revision,
        newest_node: book.members.iter().map(|member| member.id).max().unwrap_or_default(),
        at_ms: SystemClock.now().0,
    };
    let new_state = state.alone(node, &input).to_proto().encode_to_vec().into();

    // Write the changes of all groups at once. Only the control group's state is replaced.
    let mut groups = BTreeMap::new();
    for (partition, lineage) in input.partitions {
        groups.insert(partition, Continuation { lineage, state: None });
    }
    let lineage = dormant::continued(log, CONTROL_GROUP, 0)?;
    groups.insert(CONTROL_GROUP, Continuation { lineage, state: Some(new_state) });
    dormant::go_on_alone(log, node, groups).await?;
    Ok(())
}

fn check_cluster_name(identity: &Identity, given: Option<&str>) -> Result<(), PlaneError> {
    let Identity { node, cluster, .. } = identity;
    let why = match given {
        Some(given) if given == cluster => return Ok(()),
        Some(given) => format!("node {node} belongs to the cluster {cluster}, not to `{given}`"),
        None => format!(
            "this removes all nodes but node {node} from the cluster, permanently. Do it only if most of them will never come back"
        ),
    };
    Err(PlaneError::Refused(format!("{why}. To go on, add: --cluster {cluster}")))
}

/// Runs [`open_log`] on a blocking thread, because it reads the whole log.
async fn open_log_in_background(options: Options) -> Result<OpenedLog, PlaneError> {
    match tokio::task::spawn_blocking(move || open_log(options)).await {
        Ok(opened) => opened.map_err(PlaneError::from),
        Err(error) => Err(PlaneError::Refused(format!("the log was not read: {error}"))),
    }
}

/// Opens the log, and reads what it says about the cluster.
fn open_log(options: Options) -> Result<OpenedLog, LogError> {
    let log = Log::open(Arc::new(SystemDisk), options)?;
    let machine = ControlMachine::default();
    dormant::replay(&log, CONTROL_GROUP, &machine)?;
    let state = State::clone(&machine.watch().borrow());
    let mut groups = StoredGroups::new();
    for id in log.groups() {
        groups.insert(id, dormant::describe(&log, id)?);
    }
    Ok(OpenedLog { log, state, groups })
}

/// Whether `node` is a voter of `group`, according to the log.
fn is_voter(groups: &StoredGroups, group: GroupId, node: NodeId) -> bool {
    groups.get(&group).is_some_and(|group| group.voters.iter().any(|set| set.contains(&node)))
}

/// Returns the other members that answer.
async fn answering_members(dialer: &PeerDialer) -> Result<BTreeSet<NodeId>, PlaneError> {
    let nodes = dialer.known();
    let results = join_all(nodes.iter().map(|node| member_answers(dialer, *node))).await;

    let mut answering = BTreeSet::new();
    for (node, has_answered) in nodes.into_iter().zip(results) {
        if has_answered? {
            answering.insert(node);
        }
    }
    Ok(answering)
}

/// Whether a member answers. Fails if it says that this node has been removed.
async fn member_answers(dialer: &PeerDialer, node: NodeId) -> Result<bool, PlaneError> {
    let Some(mut client) = dialer.node(node) else { return Ok(false) };
    let status = match timeout(ANSWER_TIMEOUT, client.report(pb::ReportRequest {})).await {
        Ok(Ok(_)) => return Ok(true),
        Ok(Err(status)) => status,
        Err(_) => return Ok(false),
    };
    if let Some(why) = access::removed(&status) {
        return Err(PlaneError::Refused(format!(
            "{why}. The cluster goes on without this machine: add its mail there with \
             `ppswd salvage`"
        )));
    }

    // A member that replies with an error is still alive. But tonic also reports a failed
    // connection as a `Status`, which then has the code `Unavailable` or a transport error as its
    // source.
    Ok(status.code() != Code::Unavailable && status.source().is_none())
}

/// The voters of one group.
struct GroupVoters {
    id: GroupId,
    /// During a membership change, a group has two sets of voters and needs a majority of each.
    sets: Vec<Vec<NodeId>>,
}

impl GroupVoters {
    /// Whether the nodes in `up` are a majority of each set of voters.
    ///
    /// A set that consists of `this_node` alone does not count. It always has a majority, so it
    /// would prevent a recovery even if every other node is lost.
    fn can_go_on_with_others(&self, this_node: NodeId, up: &BTreeSet<NodeId>) -> bool {
        !self.sets.is_empty()
            && self.sets.iter().all(|set| has_majority(set, up) && *set != [this_node])
    }
}

/// Lists the voters in the log. Where this node has no replica, only the wanted voters are known.
fn voters_of_all_groups(state: &State, groups: &StoredGroups) -> impl Iterator<Item = GroupVoters> {
    let stored =
        groups.iter().map(|(id, group)| GroupVoters { id: *id, sets: group.voters.clone() });
    let elsewhere = state.partitions.iter().filter(move |(id, _)| !groups.contains_key(id));
    let wanted = elsewhere.map(|(id, set)| GroupVoters { id: *id, sets: vec![set.clone()] });
    stored.chain(wanted)
}

/// Refuses to go on alone if the nodes that answer and this one are a majority of any group.
fn refuse_majority(
    node: NodeId,
    state: &State,
    groups: &StoredGroups,
    answering: &BTreeSet<NodeId>,
) -> Result<(), PlaneError> {
    let mut up = answering.clone();
    up.insert(node);

    let group_with_majority =
        voters_of_all_groups(state, groups).find(|voters| voters.can_go_on_with_others(node, &up));
    let Some(GroupVoters { id, sets }) = group_with_majority else { return Ok(()) };

    let name = match id {
        CONTROL_GROUP => "the control group".to_owned(),
        partition => format!("partition {partition}"),
    };
    Err(PlaneError::Refused(format!(
        "{name} has a majority: of its voters {} these answer or are this node: {}. Start this node with `ppswd run`, and \
         remove dead nodes with `ppswctl node remove --force`. If that does not help because too many are lost for good, stop \
         ppswd on {} too, run this again, and then add the mail of those nodes with `ppswd salvage`",
        format_nodes(&sets.into_iter().flatten().collect()),
        format_nodes(&up),
        format_nodes(answering),
    )))
}

fn format_nodes(nodes: &BTreeSet<NodeId>) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::cluster;

    #[test]
    fn majority_of_any_group_is_refused() {
        let state = cluster(5);
        let check = |voters: &[(GroupId, &[&[NodeId]])], up: &[NodeId]| {
            let sets = |sets: &[&[NodeId]]| sets.iter().map(|set| set.to_vec()).collect();
            let group = |voter_sets| Dormant { voters: sets(voter_sets) };
            let groups = voters.iter().map(|(id, voter_sets)| (*id, group(*voter_sets))).collect();
            refuse_majority(1, &state, &groups, &up.iter().copied().collect())
                .map_err(|error| error.to_string())
        };
        let three: &[(GroupId, &[&[NodeId]])] = &[(0, &[&[1, 2, 3]]), (1, &[&[1, 2, 3]])];
        assert_eq!(check(three, &[]), Ok(()));
        let why = check(three, &[3]).unwrap_err();
        assert!(why.contains("the control group") && why.contains("stop ppswd on 3"), "{why}");
        let mixed: &[(GroupId, &[&[NodeId]])] = &[(0, &[&[1, 2, 3, 4, 5]]), (4, &[&[4, 5, 1]])];
        assert!(check(mixed, &[5]).unwrap_err().contains("partition 4"));
        assert_eq!(check(mixed, &[2]), Ok(()), "two of five, and one of three");
        // A change needs a majority of both sets.
        assert_eq!(check(&[(1, &[&[1, 2], &[1, 2, 3]])], &[3]), Ok(()));
        assert_eq!(check(&[(0, &[&[1, 2, 3]]), (1, &[&[1]])], &[]), Ok(()), "already alone");
    }
}
