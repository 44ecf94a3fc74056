//! Credentials of operators, and replacements of the CA.
//!
//! Several credentials can have the same name, so they are keyed by name and time of creation. In
//! `expires_ms` and `revoked_ms`, 0 means "not set".
//!
//! A revocation consists of a name and a time, and refuses all certificates of this name that were
//! made until then. So it also ends certificates that the control group has never seen.
//!
//! The CA is replaced in three steps: a new one is added, each node *adopts* it by getting a new
//! certificate, and the old one is *retired*. `State::authorities` is empty before the first
//! replacement, `[old, new]` during a replacement, and `[new]` after it.
//!
//! The state does not list every certificate that works. One that was made directly on a node, for
//! example by `ppswd init`, is recorded only when it is first used.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ppsw_base::{NodeId, levels::KEPT_REVOCATION_LEVEL};
use ppsw_proto::control as pb;

use super::{Refusal, State, check_text};
use crate::limits;

/// The most credentials that the state can hold. Each stays at least until it expires.
const CREDENTIALS_MAX: usize = 1_000;

/// Names and roles of the credentials from `ppswd init`, which are listed even before their use.
const INITIAL_CREDENTIALS: [(&str, &str); 2] = [("admin", "admin"), ("viewer", "viewer")];

/// Creator of credentials that were made on a node, without the control group.
pub(crate) const MADE_ON_A_NODE: &str = "ppswd";

/// A credential with a shorter lifetime is meant to be temporary, so its expiry causes no warning.
const SHORT_LIVED_MS: u64 = 90 * 24 * 3600 * 1000;

/// Returns the key of a credential in [`State::credentials`].
pub(super) fn key(credential: &pb::Credential) -> (String, u64) {
    (credential.name.clone(), credential.created_ms)
}

fn has_expired(credential: &pb::Credential, now_ms: u64) -> bool {
    credential.expires_ms > 0 && credential.expires_ms <= now_ms
}

impl State {
    /// Returns when certificates of a name were last revoked. Those made until then are refused.
    #[must_use]
    pub fn revoked_at(&self, name: &str) -> Option<u64> {
        let first = (name.to_owned(), 0);
        let last = (name.to_owned(), u64::MAX);
        let revoked =
            self.credentials.range(first..=last).map(|(_, credential)| credential.revoked_ms);
        revoked.max().filter(|at| *at > 0)
    }

    /// Returns [`State::revoked_at`] for all names.
    #[must_use]
    pub fn revocations(&self) -> BTreeMap<String, u64> {
        let names: BTreeSet<&String> = self.credentials.keys().map(|(name, _)| name).collect();
        names.into_iter().filter_map(|name| Some((name.clone(), self.revoked_at(name)?))).collect()
    }

    /// Whether a CA is trusted. Before the first replacement there is only one.
    #[must_use]
    pub fn trusts(&self, authority: &str) -> bool {
        self.authorities.is_empty() || self.authorities.iter().any(|ca| ca.name == authority)
    }

    /// Returns all credentials with their states.
    #[must_use]
    pub fn list_credentials(&self, now_ms: u64) -> Vec<pb::Credential> {
        let mut all = self.unrecorded_initial_credentials();
        all.extend(self.credentials.values().cloned());
        for credential in &mut all {
            credential.state = self.credential_state(credential, now_ms).to_owned();
        }
        all.sort_by_key(key);
        all
    }

    /// Returns placeholders for the credentials from `ppswd init` that are not recorded yet. There
    /// are none once the original CA is retired.
    fn unrecorded_initial_credentials(&self) -> Vec<pb::Credential> {
        let original_ca = match self.authorities.first() {
            // No CA is listed before the first replacement.
            None => "",
            // Only the original CA has no link to a predecessor.
            Some(ca) if ca.link.is_empty() => ca.name.as_str(),
            Some(_) => return Vec::new(),
        };

        let mut placeholders = Vec::new();
        for (name, role) in INITIAL_CREDENTIALS {
            let is_recorded = self.credentials.keys().any(|(recorded, _)| recorded == name);
            if !is_recorded {
                placeholders.push(pb::Credential {
                    name: name.to_owned(),
                    role: role.to_owned(),
                    by: MADE_ON_A_NODE.to_owned(),
                    authority: original_ca.to_owned(),
                    ..pb::Credential::default()
                });
            }
        }
        placeholders
    }

    /// Returns the names of the credentials that belong to a node's machine. They end in `@node-N`,
    /// and include the one that `ppswd join` makes for root, even if it was never used.
    pub(crate) fn credentials_of_machine(&self, node: NodeId) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for number in self.with_predecessors(node) {
            let suffix = format!("@node-{number}");
            let recorded = self.credentials.keys().map(|(name, _)| name);
            names.extend(recorded.filter(|name| name.ends_with(&suffix)).cloned());
            names.insert(format!("root{suffix}"));
        }
        names
    }

    /// Returns the names of the valid credentials that `ppswd init` has written on a node's machine.
    pub(crate) fn initial_credentials_on(&self, node: NodeId, now_ms: u64) -> BTreeSet<String> {
        if !self.with_predecessors(node).contains(&limits::FIRST_NODE) {
            return BTreeSet::new();
        }
        let mut initial = self.list_credentials(now_ms);
        initial.retain(|credential| credential.state == "valid" && credential.by == MADE_ON_A_NODE);
        initial.retain(|it| INITIAL_CREDENTIALS.iter().any(|(name, _)| *name == it.name));
        initial.into_iter().map(|credential| credential.name).collect()
    }

    fn credential_state(&self, credential: &pb::Credential, now_ms: u64) -> &'static str {
        if credential.revoked_ms > 0 {
            "revoked"
        } else if has_expired(credential, now_ms) {
            "expired"
        } else if !self.trusts(&credential.authority) {
            "retired"
        } else {
            "valid"
        }
    }

    /// Returns when credentials expire. Only the newest of a name counts, as it replaces the rest.
    #[must_use]
    pub fn expiring_credentials(&self) -> Vec<pb::CertificateInfo> {
        // Credentials are sorted by name and creation time, so the newest overwrites the others.
        let newest: BTreeMap<&str, &pb::Credential> = self
            .credentials
            .values()
            .filter(|credential| credential.revoked_ms == 0 && self.trusts(&credential.authority))
            .map(|credential| (credential.name.as_str(), credential))
            .collect();
        let long_lived = newest.into_values().filter(|credential| {
            credential.expires_ms > 0
                && credential.expires_ms.saturating_sub(credential.created_ms) >= SHORT_LIVED_MS
        });
        long_lived
            .map(|credential| pb::CertificateInfo {
                kind: "credential".to_owned(),
                name: credential.name.clone(),
                expires_ms: credential.expires_ms,
                problem: String::new(),
            })
            .collect()
    }

    /// Refuses a command that would leave no valid admin credential. `is_invalidated` says whether
    /// the command invalidates a given credential.
    fn check_admin_remains(
        &self,
        now_ms: u64,
        is_invalidated: impl Fn(&pb::Credential) -> bool,
    ) -> Result<(), Refusal> {
        let admins = self.valid_admins(now_ms);
        match admins.last() {
            Some(last) if admins.iter().all(is_invalidated) => {
                Err(Refusal::LastAdmin(last.name.clone()))
            }
            // This includes the case that no admin is valid now, which the command cannot worsen.
            _ => Ok(()),
        }
    }

    /// Refuses to retire a CA if no administrator would be left. The state machine cannot check
    /// this, because older nodes would apply a command that newer ones refuse.
    pub(crate) fn check_retirement(&self, retire: &pb::RetireAuthority) -> Result<(), Refusal> {
        if retire.force {
            return Ok(());
        }
        let Some(new) = self.authorities.last() else { return Ok(()) };
        let remains =
            self.check_admin_remains(retire.at_ms, |credential| credential.authority != new.name);
        let Err(last_admin) = remains else { return Ok(()) };

        // The refusal suggests `--force`, which also gives up all other credentials of the old CA.
        // So the command is tried on a copy of the state, and if that is refused too, the operator
        // hears of both problems at once.
        match self.clone().retire_authority(retire) {
            Ok(()) => Err(last_admin),
            Err(other) => Err(Refusal::Both(Box::new(other), Box::new(last_admin))),
        }
    }

    pub(super) fn add_credential(&mut self, add: pb::AddCredential) -> Result<(), Refusal> {
        let Some(credential) = add.credential else {
            return Err(Refusal::Malformed("a command to add a credential without a credential"));
        };
        for text in [&credential.name, &credential.role, &credential.by, &credential.authority] {
            check_text("name", text)?;
        }
        if self.revoked_at(&credential.name).is_some_and(|at| credential.created_ms <= at) {
            return Err(Refusal::CredentialRevoked(credential.name));
        }

        let key = key(&credential);
        if self.credentials.len() >= CREDENTIALS_MAX && !self.credentials.contains_key(&key) {
            self.forget_unusable_credentials(add.at_ms);
            if self.credentials.len() >= CREDENTIALS_MAX {
                return Err(Refusal::TooManyCredentials { max: CREDENTIALS_MAX });
            }
        }
        // `state` depends on the time, so it is not stored. `list_credentials` computes it.
        let credential = pb::Credential { state: String::new(), ..credential };
        Arc::make_mut(&mut self.credentials).insert(key, credential);
        Ok(())
    }

    /// Forgets the credentials that have expired or whose CA is retired. They are refused anyway.
    fn forget_unusable_credentials(&mut self, now_ms: u64) {
        let trusted: BTreeSet<String> = self.authorities.iter().map(|ca| ca.name.clone()).collect();
        let keeps_revocations = self.settings.feature_level >= KEPT_REVOCATION_LEVEL;
        Arc::make_mut(&mut self.credentials).retain(|_, credential| {
            // The CA of a certificate that was never seen is unknown, and may still be trusted.
            if keeps_revocations && credential.revoked_ms > 0 && credential.authority.is_empty() {
                return true;
            }
            let is_trusted = trusted.is_empty() || trusted.contains(&credential.authority);
            is_trusted && !has_expired(credential, now_ms)
        });
    }

    /// Revokes all credentials of a name. `force` allows an unknown name, and the last admin.
    pub(super) fn revoke_credential(
        &mut self,
        revoke: &pb::RevokeCredential,
    ) -> Result<(), Refusal> {
        let pb::RevokeCredential { name, by, at_ms, force } = revoke;
        check_text("name", by)?;

        let mut revoked = self.list_credentials(*at_ms);
        revoked.retain(|credential| credential.name == *name);
        if revoked.is_empty() {
            if !force {
                return Err(Refusal::UnknownCredential(name.clone()));
            }
            revoked.push(self.revocation_placeholder(name, *at_ms)?);
        }
        if !force {
            self.check_admin_remains(*at_ms, |credential| credential.name == *name)?;
        }

        let credentials = Arc::make_mut(&mut self.credentials);
        for mut credential in revoked {
            // A revocation covers only certificates made until its time. If this one was made by a
            // node whose clock was ahead, `at_ms` alone would leave it valid.
            credential.revoked_ms = credential.created_ms.max(*at_ms);
            credential.revoked_by.clone_from(by);
            credential.state.clear();
            credentials.insert(key(&credential), credential);
        }
        Ok(())
    }

    /// Makes a credential whose only purpose is to carry the revocation of an unknown name.
    fn revocation_placeholder(&self, name: &str, at_ms: u64) -> Result<pb::Credential, Refusal> {
        check_text("name", name)?;
        if self.credentials.len() >= CREDENTIALS_MAX {
            return Err(Refusal::NoRoomForRevocation { max: CREDENTIALS_MAX });
        }
        Ok(pb::Credential {
            name: name.to_owned(),
            by: MADE_ON_A_NODE.to_owned(),
            created_ms: at_ms,
            ..pb::Credential::default()
        })
    }

    /// Begins to replace the CA. Both CAs are trusted until the old one is retired.
    pub(super) fn replace_authority(
        &mut self,
        replace: pb::ReplaceAuthority,
    ) -> Result<(), Refusal> {
        let Some((old, new)) = replace.old.zip(replace.new) else {
            return Err(Refusal::Malformed("a command to replace the CA without two CAs"));
        };

        let newest_ca = self.authorities.last();
        if newest_ca.is_some_and(|newest_ca| newest_ca.name == new.name) {
            // The command was repeated after a lost answer.
            return Ok(());
        }
        if self.authorities.len() > 1 {
            return Err(Refusal::CaBeingReplaced);
        }
        if newest_ca.is_some_and(|newest_ca| newest_ca.name != old.name) {
            return Err(Refusal::CaOutdated);
        }
        for ca in [&old, &new] {
            check_text("name", &ca.name)?;
            if ca.certificate.len() + ca.link.len() > limits::CA_PEM_BYTES_MAX {
                return Err(Refusal::CaTooLong);
            }
        }
        // The original CA is not in the state, so the first replacement takes it from the command.
        let old = newest_ca.cloned().unwrap_or(old);
        self.authorities = Arc::new(vec![old, new]);
        self.adopted.clear();
        Ok(())
    }

    /// Records that a node has a certificate of the new CA.
    pub(super) fn adopt_authority(&mut self, adopt: &pb::AdoptAuthority) -> Result<(), Refusal> {
        if !self.members.contains_key(&adopt.node) {
            return Err(Refusal::UnknownNode(adopt.node));
        }
        if self.authorities.last().is_some_and(|ca| ca.name == adopt.authority) {
            self.adopted.insert(adopt.node);
        }
        Ok(())
    }

    /// Stops trusting the old CA, once no node and no credential depends on it.
    pub(super) fn retire_authority(&mut self, retire: &pb::RetireAuthority) -> Result<(), Refusal> {
        let [old, new] = self.authorities.as_slice() else {
            // The command was repeated after a lost answer.
            return Ok(());
        };
        if old.name != retire.authority {
            return Err(Refusal::CaReplacedAgain);
        }

        let nodes_on_old_ca: Vec<String> = self
            .members
            .keys()
            .filter(|node| !self.adopted.contains(node))
            .map(ToString::to_string)
            .collect();
        if !nodes_on_old_ca.is_empty() {
            return Err(Refusal::CaNotAdopted { nodes: nodes_on_old_ca.join(", ") });
        }

        let names_on_old_ca = self.names_only_of_old_ca(new, retire.at_ms);
        if !names_on_old_ca.is_empty() && !retire.force {
            return Err(Refusal::CredentialsNeedOldCa { names: names_on_old_ca.join(", ") });
        }

        // Every node that should have the new CA's key has it, so the encrypted copy can go.
        let new = pb::Authority { sealed_key: Default::default(), ..new.clone() };
        self.authorities = Arc::new(vec![new]);
        Ok(())
    }

    /// Returns the names that have a valid credential from the old CA, but none from the `new` one.
    fn names_only_of_old_ca(&self, new: &pb::Authority, now_ms: u64) -> Vec<String> {
        let (of_new, of_old): (Vec<_>, Vec<_>) = self
            .list_credentials(now_ms)
            .into_iter()
            .filter(|credential| credential.state == "valid")
            .partition(|credential| credential.authority == new.name);
        let replaced: BTreeSet<String> =
            of_new.into_iter().map(|credential| credential.name).collect();
        let mut names: Vec<String> = of_old.into_iter().map(|credential| credential.name).collect();
        names.retain(|name| !replaced.contains(name));
        names.dedup();
        names
    }
}

#[cfg(test)]
mod tests {
    use ppsw_proto::control::command::Change;
    use ppsw_spool::group::Reply;

    use super::*;
    use crate::state::{encode_command, tests::cluster};

    fn apply(state: &mut State, change: Change) -> Result<(), String> {
        match state.apply(&encode_command(change)) {
            Reply::Refused(why) => Err(why),
            _ => Ok(()),
        }
    }

    fn add(name: &str, role: &str, created_ms: u64, authority: &str) -> Change {
        let credential = pb::Credential {
            name: name.to_owned(),
            role: role.to_owned(),
            created_ms,
            expires_ms: 2 * SHORT_LIVED_MS,
            authority: authority.to_owned(),
            ..pb::Credential::default()
        };
        Change::AddCredential(pb::AddCredential { credential: Some(credential), at_ms: created_ms })
    }

    fn revoke(name: &str, at_ms: u64, force: bool) -> Change {
        let (name, by) = (name.to_owned(), "anna".to_owned());
        Change::RevokeCredential(pb::RevokeCredential { name, by, at_ms, force })
    }

    fn states(state: &State, now_ms: u64) -> Vec<(String, String)> {
        let all = state.list_credentials(now_ms).into_iter();
        all.map(|credential| (credential.name, credential.state)).collect()
    }

    fn named(all: &[(&str, &str)]) -> Vec<(String, String)> {
        all.iter().map(|(name, word)| ((*name).to_owned(), (*word).to_owned())).collect()
    }

    #[test]
    fn revocation_ends_older_credentials_of_a_name() {
        let mut state = cluster(1);
        assert_eq!(states(&state, 5), named(&[("admin", "valid"), ("viewer", "valid")]));
        apply(&mut state, add("anna", "operator", 10, "")).unwrap();
        apply(&mut state, revoke("anna", 20, false)).unwrap();
        assert_eq!((state.revoked_at("anna"), state.revoked_at("ann")), (Some(20), None));
        assert!(apply(&mut state, add("anna", "operator", 20, "")).is_err(), "made before");
        apply(&mut state, add("anna", "operator", 21, "")).unwrap();
        let (revoked, valid) = (("anna", "revoked"), ("anna", "valid"));
        let expected = [("admin", "valid"), revoked, valid, ("viewer", "valid")];
        assert_eq!(states(&state, 30), named(&expected));
        assert_eq!(states(&state, 2 * SHORT_LIVED_MS)[2].1, "expired");
        // What nobody has used yet can be revoked, too.
        apply(&mut state, revoke("viewer", 40, false)).unwrap();
        let unknown = apply(&mut state, revoke("bert", 40, false)).unwrap_err();
        assert!(unknown.contains("no credential") && unknown.contains("--force"), "{unknown}");
        apply(&mut state, revoke("bert", 40, true)).unwrap();
        let revoked = [("anna".into(), 20), ("bert".into(), 40), ("viewer".into(), 40)];
        assert_eq!(state.revocations(), revoked.into());
        assert!(apply(&mut state, add("bert", "admin", 39, "")).is_err(), "made before");
        let again = State::from_proto(state.to_proto()).unwrap();
        assert_eq!(again, state);
    }

    #[test]
    fn revocation_of_an_unknown_name_is_kept_once_all_nodes_keep_it() {
        for (level, expected) in [(8, None), (KEPT_REVOCATION_LEVEL, Some(40))] {
            let mut state = cluster(1);
            state.settings.feature_level = level;
            let ca = pb::Authority { name: "new".to_owned(), ..pb::Authority::default() };
            state.authorities = Arc::new(vec![ca]);
            apply(&mut state, revoke("bert", 40, true)).unwrap();
            state.forget_unusable_credentials(50);
            assert_eq!(state.revoked_at("bert"), expected);
        }
    }

    #[test]
    fn last_admin_is_kept_without_force() {
        let mut state = cluster(1);
        let refused = apply(&mut state, revoke("admin", 5, false)).unwrap_err();
        assert!(refused.contains("last valid admin") && refused.contains("--force"), "{refused}");
        apply(&mut state, add("anna", "admin", 10, "")).unwrap();
        apply(&mut state, revoke("admin", 20, false)).unwrap();
        assert!(apply(&mut state, revoke("anna", 20, false)).is_err());
        apply(&mut state, revoke("anna", 20, true)).unwrap();
    }

    #[test]
    fn only_lasting_credentials_in_use_give_warnings() {
        let mut state = cluster(1);
        apply(&mut state, add("anna", "admin", 10, "")).unwrap();
        apply(&mut state, add("anna", "admin", 20, "")).unwrap();
        apply(&mut state, add("short", "admin", SHORT_LIVED_MS + 1, "")).unwrap();
        apply(&mut state, add("gone", "viewer", 10, "")).unwrap();
        apply(&mut state, revoke("gone", 30, false)).unwrap();
        let names: Vec<String> =
            state.expiring_credentials().into_iter().map(|info| info.name).collect();
        assert_eq!(names, ["anna"]);
    }

    #[test]
    fn credentials_are_limited() {
        let mut state = cluster(1);
        for number in 0..CREDENTIALS_MAX {
            apply(&mut state, add(&format!("c{number}"), "viewer", 1, "")).unwrap();
        }
        assert!(apply(&mut state, add("one", "viewer", 1, "")).unwrap_err().contains("maximum"));
        apply(&mut state, add("c1", "viewer", 1, "")).unwrap();
        // Expired ones make room.
        apply(&mut state, add("one", "viewer", 2 * SHORT_LIVED_MS, "")).unwrap();
        assert_eq!(state.credentials.len(), 1);
    }

    fn replace(old: &str, new: &str) -> Change {
        let ca = |name: &str, link: &str| pb::Authority {
            name: name.to_owned(),
            link: link.to_owned(),
            sealed_key: vec![1].into(),
            ..pb::Authority::default()
        };
        let (old, new) = (Some(ca(old, "")), Some(ca(new, "link")));
        Change::ReplaceAuthority(pb::ReplaceAuthority { old, new })
    }

    fn adopt(node: u64, authority: &str) -> Change {
        Change::AdoptAuthority(pb::AdoptAuthority { node, authority: authority.to_owned() })
    }

    fn retire(authority: &str, force: bool) -> Change {
        let authority = authority.to_owned();
        Change::RetireAuthority(pb::RetireAuthority { authority, at_ms: 50, force })
    }

    #[test]
    fn retirement_keeps_an_admin_without_force() {
        let mut state = cluster(1);
        let check = |state: &State, force| {
            let authority = "one".to_owned();
            state
                .check_retirement(&pb::RetireAuthority { authority, at_ms: 50, force })
                .map_err(String::from)
        };
        apply(&mut state, add("admin", "admin", 10, "one")).unwrap();
        apply(&mut state, replace("one", "two")).unwrap();
        apply(&mut state, adopt(1, "two")).unwrap();
        apply(&mut state, add("admin", "viewer", 30, "two")).unwrap();
        // The advice to give up the viewer with --force must not hide the greater loss.
        let both = check(&state, false).unwrap_err();
        assert!(both.contains("old CA: viewer.") && both.contains("last valid admin"), "{both}");
        apply(&mut state, add("viewer", "viewer", 30, "two")).unwrap();
        apply(&mut state, add("gone", "admin", 30, "two")).unwrap();
        apply(&mut state, revoke("gone", 40, false)).unwrap();
        assert!(check(&state, false).unwrap_err().contains("last valid admin"));
        assert_eq!(check(&state, true), Ok(()));
        apply(&mut state, add("anna", "admin", 30, "two")).unwrap();
        assert_eq!(check(&state, false), Ok(()));
    }

    #[test]
    fn ca_is_retired_when_nobody_needs_it() {
        let mut state = cluster(2);
        assert!(state.trusts("anything"));
        apply(&mut state, replace("one", "two")).unwrap();
        apply(&mut state, replace("one", "two")).unwrap();
        assert!(apply(&mut state, replace("two", "three")).is_err(), "one at a time");
        apply(&mut state, adopt(1, "two")).unwrap();
        apply(&mut state, adopt(2, "one")).unwrap();
        let missing = apply(&mut state, retire("one", true)).unwrap_err();
        assert!(missing.starts_with("node 2 has no certificate"), "{missing}");
        apply(&mut state, adopt(2, "two")).unwrap();
        apply(&mut state, add("admin", "admin", 30, "two")).unwrap();
        apply(&mut state, add("bert", "viewer", 30, "one")).unwrap();
        let ending = apply(&mut state, retire("one", false)).unwrap_err();
        assert!(ending.contains("old CA: bert, viewer."), "{ending}");
        apply(&mut state, retire("one", true)).unwrap();
        apply(&mut state, retire("one", true)).unwrap();
        assert!(state.trusts("two") && !state.trusts("one"));
        assert!(state.authorities[0].sealed_key.is_empty());
        assert_eq!(states(&state, 60), named(&[("admin", "valid"), ("bert", "retired")]));
        apply(&mut state, replace("two", "three")).unwrap();
        assert!(state.adopted.is_empty());
        assert_eq!(State::from_proto(state.to_proto()).unwrap(), state);
    }
}
