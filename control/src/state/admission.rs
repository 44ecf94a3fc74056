//! Admits new machines, and members that rejoin under a new number.
//!
//! The node that serves a request checks it too. But only here are two machines with the same name,
//! or a machine and a rise of the feature level, certain to be judged one after the other.

use ppsw_base::{NodeId, levels::ADMISSION_LEVEL};
use ppsw_mail::canonical;
use ppsw_proto::control as pb;
use ppsw_spool::group::Reply;

use super::{Refusal, State, check_text, value_reply};
use crate::limits;

/// Whether a member has a name. An empty name is unknown, and so equals no other.
#[must_use]
pub fn has_name(member: &pb::Member, host_name: &str) -> bool {
    !host_name.is_empty() && canonical(&member.host_name) == canonical(host_name)
}

impl State {
    /// Returns the members that have a name, except lost ones and the one with this key.
    pub(crate) fn namesakes(&self, host_name: &str, key_hash: &[u8]) -> Vec<&pb::Member> {
        let others = self.members.values().filter(|member| member.key_hash != key_hash);
        others.filter(|member| has_name(member, host_name) && !self.is_lost(member.id)).collect()
    }

    /// Admits a machine that has a valid token. If it asks again, it gets the same number.
    pub(super) fn admit(&mut self, admit: pb::Admit) -> Reply {
        admitted(self.add_machine(admit))
    }

    fn add_machine(&mut self, admit: pb::Admit) -> Result<NodeId, Refusal> {
        if self.token(&admit.token_hash, admit.now_ms).is_none() {
            return Err(Refusal::InvalidToken);
        }
        let mut host_name = String::new();
        if self.checks_admissions() {
            self.check_program(admit.feature_level)?;
            self.check_name(&admit)?;
            host_name = admit.host_name;
        }

        if let Some(member) = self.members.values_mut().find(|m| m.key_hash == admit.key_hash) {
            member.control = admit.control;
            if !host_name.is_empty() {
                member.host_name = host_name;
            }
            return Ok(member.id);
        }
        self.new_member(pb::Member {
            control: admit.control,
            joined_ms: admit.now_ms,
            key_hash: admit.key_hash,
            host_name,
            ..pb::Member::default()
        })
    }

    /// Whether all replicas know the level and the name in a command, so that they decide alike.
    fn checks_admissions(&self) -> bool {
        self.require_level(ADMISSION_LEVEL).is_ok()
    }

    fn check_program(&self, feature_level: u32) -> Result<(), Refusal> {
        if feature_level < self.settings.feature_level {
            return Err(Refusal::ProgramTooOld(self.settings.feature_level));
        }
        Ok(())
    }

    fn check_name(&self, admit: &pb::Admit) -> Result<(), Refusal> {
        check_text("name", &admit.host_name)?;
        for member in self.namesakes(&admit.host_name, &admit.key_hash) {
            if !admit.silent_namesakes.contains(&member.id) {
                return Err(Refusal::NameTaken { name: member.host_name.clone(), node: member.id });
            }
        }
        Ok(())
    }

    /// Gives a new number to a member that has lost its log, and removes the old one.
    pub(super) fn readmit(&mut self, readmit: pb::Readmit) -> Reply {
        admitted(self.renumber(readmit))
    }

    /// Returns the new number. A repeated request is recognised by its key, and gets the same one.
    fn renumber(&mut self, readmit: pb::Readmit) -> Result<NodeId, Refusal> {
        let mut host_name = String::new();
        if self.checks_admissions() {
            self.check_program(readmit.feature_level)?;
            self.host_name(readmit.old).clone_into(&mut host_name);
        }
        let already_assigned =
            self.members.values().find(|m| m.key_hash == readmit.key_hash).map(|m| m.id);
        let new = match already_assigned {
            Some(new) => new,
            None if self.members.contains_key(&readmit.old) => self.new_member(pb::Member {
                control: readmit.control,
                joined_ms: readmit.now_ms,
                key_hash: readmit.key_hash,
                host_name,
                ..pb::Member::default()
            })?,
            None => return Err(Refusal::UnknownNode(readmit.old)),
        };
        if self.members.contains_key(&readmit.old) {
            self.start_removal(pb::StartRemoval {
                node: readmit.old,
                by: format!("node-{new}"),
                // This text is part of the state, so all versions have to write the same one.
                reason: format!("its log was lost; it came back as node {new}"),
                at_ms: readmit.now_ms,
                forced: true,
            })?;
        }
        Ok(new)
    }

    /// Returns a node's number, and the numbers whose place it has taken by a rejoin or a recovery.
    pub(crate) fn with_predecessors(&self, node: NodeId) -> Vec<NodeId> {
        let mut numbers = vec![node];
        let mut next = 0;
        while let Some(successor) = numbers.get(next).map(|number| format!("node-{number}")) {
            for removal in self.removals.values().chain(self.removed.values()) {
                if removal.by == successor && !numbers.contains(&removal.node) {
                    numbers.push(removal.node);
                }
            }
            next += 1;
        }
        numbers
    }

    /// Returns the staying member that has the name and the address of another one.
    pub(crate) fn successor_on_machine(&self, node: NodeId) -> Option<NodeId> {
        let old = self.members.get(&node)?;
        let mut others = self.staying().filter_map(|other| self.members.get(&other));
        let successor = others
            .find(|it| it.id != node && it.control == old.control && has_name(it, &old.host_name));
        successor.map(|member| member.id)
    }

    /// Adds a member with the next free number.
    pub(super) fn new_member(&mut self, member: pb::Member) -> Result<NodeId, Refusal> {
        check_text("address", &member.control)?;
        let id = self.next_node;
        if id > limits::NODE_ID_MAX {
            return Err(Refusal::NodeNumbersExhausted);
        }
        self.next_node += 1;
        self.members.insert(id, pb::Member { id, name: format!("node-{id}"), ..member });
        Ok(id)
    }
}

fn admitted(result: Result<NodeId, Refusal>) -> Reply {
    match result {
        Ok(node) => value_reply(&pb::Admitted { node }),
        Err(refusal) => refusal.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::cluster;

    const TOKEN_HASH: [u8; 32] = [9; 32];

    fn cluster_at(level: u32) -> State {
        let mut state = cluster(1);
        state.settings.feature_level = level;
        let hash = TOKEN_HASH.to_vec().into();
        state.create_token(pb::CreateToken { hash, expires_ms: 9, ..Default::default() }).unwrap();
        state
    }

    fn machine(key: u8, host_name: &str, feature_level: u32) -> pb::Admit {
        pb::Admit {
            token_hash: TOKEN_HASH.to_vec().into(),
            key_hash: vec![key].into(),
            host_name: host_name.to_owned(),
            feature_level,
            ..pb::Admit::default()
        }
    }

    fn rejoin(old: NodeId, key: u8, feature_level: u32) -> pb::Readmit {
        pb::Readmit { old, key_hash: vec![key].into(), feature_level, ..pb::Readmit::default() }
    }

    #[test]
    fn program_below_the_level_is_not_admitted() {
        for level in [ADMISSION_LEVEL, ADMISSION_LEVEL + 1] {
            let mut state = cluster_at(level);
            let too_old = Err(Refusal::ProgramTooOld(level));
            assert_eq!(state.add_machine(machine(1, "", 0)), too_old);
            assert_eq!(state.add_machine(machine(1, "", level - 1)), too_old);
            assert_eq!(state.add_machine(machine(1, "", level)), Ok(2));
            assert_eq!(state.renumber(rejoin(2, 2, level - 1)), too_old);
            assert_eq!(state.renumber(rejoin(2, 2, level + 1)), Ok(3));
        }
    }

    #[test]
    fn new_fields_change_nothing_while_some_replica_ignores_them() {
        let mut state = cluster_at(ADMISSION_LEVEL - 1);
        assert_eq!(state.add_machine(machine(1, "a.example", 0)), Ok(2));
        assert_eq!(state.add_machine(machine(2, "a.example", 0)), Ok(3));
        assert_eq!(state.host_name(3), "");
    }

    #[test]
    fn name_is_given_once_and_stays_with_a_node_that_rejoins() {
        let level = ADMISSION_LEVEL;
        let mut state = cluster_at(level);
        let taken = |node| Err(Refusal::NameTaken { name: "a.example".to_owned(), node });
        assert_eq!(state.add_machine(machine(1, "a.example", level)), Ok(2));
        assert_eq!(state.add_machine(machine(1, "a.example", level)), Ok(2), "it asks again");
        assert_eq!(state.add_machine(machine(2, "A.example", level)), taken(2));

        assert_eq!(state.renumber(rejoin(2, 3, level)), Ok(3));
        assert_eq!(state.renumber(rejoin(3, 4, level)), Ok(4));
        assert_eq!(state.with_predecessors(4), [4, 3, 2]);
        assert_eq!(state.add_machine(machine(2, "a.example", level)), taken(4));

        let heir =
            |key| pb::Admit { silent_namesakes: vec![4], ..machine(key, "a.example", level) };
        assert_eq!(state.add_machine(heir(5)), Ok(5));
        assert_eq!(state.add_machine(heir(6)), taken(5));
    }
}
