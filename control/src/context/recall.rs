//! Reconstructs the cluster as this node knew it when it stopped. Operators see that state until
//! the control group answers, which it cannot while too many nodes are down.

use ppsw_base::{NodeId, PartitionId};
use ppsw_proto::control as pb;
use ppsw_spool::group::{Group, Machine as _};

use crate::{
    identity::AddressBook,
    state::{ControlMachine, State},
};

/// Reads the state from the log of the control group, and completes it from the address `book` and
/// the `partitions` in the node's log.
pub(crate) async fn recall(
    control: &Group,
    book: &AddressBook,
    this_node: pb::Member,
    partitions: &[PartitionId],
) -> State {
    let machine = ControlMachine::default();
    let checkpoint = control.last_checkpoint();
    machine.restore(&checkpoint);
    // Without a leader, nobody knows whether the last entries are committed. They usually are.
    // The replies to the commands are dropped, because only the resulting state matters.
    let replayed = control.replay(checkpoint.upto, |at, payload| drop(machine.apply(at, payload)));
    if let Err(error) = replayed.await {
        tracing::warn!(%error, "cannot read the last state of the cluster");
    }
    let mut state = State::clone(&machine.watch().borrow());
    fill_from_local_records(&mut state, book, this_node, partitions);
    state
}

/// Adds the members, the drain and the partitions that the control group's log does not show.
fn fill_from_local_records(
    state: &mut State,
    book: &AddressBook,
    this_node: pb::Member,
    partitions: &[PartitionId],
) {
    // A node that has no vote in the control group has an old log, or none.
    if state.revision < book.revision {
        state.members.retain(|id, _| book.members.iter().any(|member| member.id == *id));
    }
    for address in &book.members {
        state
            .members
            .entry(address.id)
            .or_insert_with(|| member(address.id, address.control.clone()));
    }

    let id = this_node.id;
    state.members.entry(id).or_insert(this_node);
    if book.drained && !state.drained(id) {
        state.drains.insert(id, pb::Drain { node: id, ..pb::Drain::default() });
    }
    for partition in partitions {
        state.partitions.entry(*partition).or_default();
    }
}

/// Creates a member of which only the address is known.
pub(crate) fn member(id: NodeId, control: String) -> pb::Member {
    pb::Member { id, name: format!("node-{id}"), control, started: true, ..pb::Member::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{identity::Address, state::tests::cluster};

    fn book(revision: u64, members: &[NodeId]) -> AddressBook {
        let address = |id: &NodeId| Address { id: *id, control: format!("192.0.2.{id}:2590") };
        let mut book = AddressBook::new(members.iter().map(address).collect());
        (book.revision, book.drained) = (revision, true);
        book
    }

    #[test]
    fn newer_records_complete_the_state_in_the_log() {
        let own = || member(9, "192.0.2.9:2590".to_owned());
        let mut state = State::default();
        fill_from_local_records(&mut state, &AddressBook::default(), own(), &[]);
        assert_eq!(state.members.keys().copied().collect::<Vec<_>>(), [9], "it knows itself");

        let mut state = cluster(3);
        let before = state.members[&2].clone();
        state.partitions = [(1, vec![1, 2, 3])].into();
        let newer = book(state.revision + 1, &[2, 4]);
        fill_from_local_records(&mut state, &newer, own(), &[1, 2]);
        assert_eq!(state.members.keys().copied().collect::<Vec<_>>(), [2, 4, 9]);
        assert_eq!((&state.members[&2], &*state.members[&4].name), (&before, "node-4"));
        assert_eq!(state.partitions, [(1, vec![1, 2, 3]), (2, Vec::new())].into());
        assert!(state.drained(9));

        let mut state = cluster(3);
        fill_from_local_records(&mut state, &book(1, &[1]), own(), &[]);
        assert_eq!(state.members.len(), 4, "the log is newer than the addresses");
    }
}
