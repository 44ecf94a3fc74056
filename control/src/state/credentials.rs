//! Credentials of operators, and replacements of the CA.
//!
//! A revocation applies to a name and a time: all certificates of this name that were made before are refused. So it also
//! ends certificates that the control group has never seen.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ppsw_proto::control as pb;

use super::{State, check_text, no_node};
use crate::limits;

/// Credentials that are remembered until they expire.
const CREDENTIALS_MAX: usize = 1_000;

/// Names and roles of the credentials that `ppswd init` makes. They are listed before anybody has used them.
const OF_INIT: [(&str, &str); 2] = [("admin", "admin"), ("viewer", "viewer")];

/// Creator of credentials that were made on a node, without the control group.
pub(crate) const MADE_ON_A_NODE: &str = "ppswd";

/// A credential for less than this time is meant to end, so nobody is warned of it.
const SHORT_MS: u64 = 90 * 24 * 3600 * 1000;

/// Returns the key of a credential in [`State::credentials`].
pub(super) fn key(credential: &pb::Credential) -> (String, u64) {
    (credential.name.clone(), credential.created_ms)
}

impl State {
    /// Returns when certificates of a name were last revoked. Those made until then are refused.
    #[must_use]
    pub fn revoked_at(&self, name: &str) -> Option<u64> {
        let (first, last) = ((name.to_owned(), 0), (name.to_owned(), u64::MAX));
        let revoked = self.credentials.range(first..=last).map(|(_, known)| known.revoked_ms);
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
        let original = self.authorities.first().filter(|ca| ca.link.is_empty());
        let made_by_init = OF_INIT.iter().filter(|(name, _)| {
            let known = self.credentials.keys().any(|(known, _)| known == name);
            !known && (self.authorities.is_empty() || original.is_some())
        });
        let made_by_init = made_by_init.map(|(name, role)| pb::Credential {
            name: (*name).to_owned(),
            role: (*role).to_owned(),
            by: MADE_ON_A_NODE.to_owned(),
            authority: original.map(|ca| ca.name.clone()).unwrap_or_default(),
            ..pb::Credential::default()
        });
        let all = made_by_init.chain(self.credentials.values().cloned());
        let mut all: Vec<_> = all
            .map(|known| pb::Credential { state: self.word(&known, now_ms).to_owned(), ..known })
            .collect();
        all.sort_by_key(key);
        all
    }

    fn word(&self, credential: &pb::Credential, now_ms: u64) -> &'static str {
        if credential.revoked_ms > 0 {
            "revoked"
        } else if credential.expires_ms > 0 && credential.expires_ms <= now_ms {
            "expired"
        } else if !self.trusts(&credential.authority) {
            "retired"
        } else {
            "valid"
        }
    }

    /// Returns when credentials expire. Of several with one name, only the newest counts, because it replaces the others.
    #[must_use]
    pub fn expiring_credentials(&self) -> Vec<pb::CertificateInfo> {
        let used = |known: &&pb::Credential| known.revoked_ms == 0 && self.trusts(&known.authority);
        let newest: BTreeMap<&str, &pb::Credential> = self
            .credentials
            .values()
            .filter(used)
            .map(|known| (known.name.as_str(), known))
            .collect();
        let lasting = newest.into_values().filter(|known| {
            known.expires_ms > 0 && known.expires_ms.saturating_sub(known.created_ms) >= SHORT_MS
        });
        lasting
            .map(|known| pb::CertificateInfo {
                kind: "credential".to_owned(),
                name: known.name.clone(),
                expires_ms: known.expires_ms,
                problem: String::new(),
            })
            .collect()
    }

    /// Refuses a command that `ends` all valid credentials of administrators.
    fn check_admin_remains(
        &self,
        now_ms: u64,
        ends: impl Fn(&pb::Credential) -> bool,
    ) -> Result<(), String> {
        let mut admins = self.list_credentials(now_ms);
        admins.retain(|known| known.role == "admin" && known.state == "valid");
        let Some(last) = admins.last().filter(|_| admins.iter().all(ends)) else { return Ok(()) };
        Err(format!(
            "this would end {}, the last valid admin credential: create another one first (`ppswctl credentials create NAME \
             --role admin`), or use --force. After that, only root on a node can make one (`ppswd credentials`)",
            last.name
        ))
    }

    /// Refuses to retire a CA if no administrator would be left. The state machine cannot do that, because older nodes
    /// would apply a command that newer ones refuse.
    pub(crate) fn check_retirement(&self, retire: &pb::RetireAuthority) -> Result<(), String> {
        let (Some(new), false) = (self.authorities.last(), retire.force) else { return Ok(()) };
        let remains = self.check_admin_remains(retire.at_ms, |known| known.authority != new.name);
        remains.map_err(|why| match self.clone().retire_authority(retire) {
            Ok(()) => why,
            Err(other) => format!("{other}. Besides, {why}"),
        })
    }

    pub(super) fn add_credential(&mut self, add: pb::AddCredential) -> Result<(), String> {
        let Some(credential) = add.credential else {
            return Err("a command to add a credential without a credential".to_owned());
        };
        for text in [&credential.name, &credential.role, &credential.by, &credential.authority] {
            check_text("name", text)?;
        }
        if self.revoked_at(&credential.name).is_some_and(|at| credential.created_ms <= at) {
            return Err(format!("the credential {} was revoked", credential.name));
        }
        let key = key(&credential);
        if self.credentials.len() >= CREDENTIALS_MAX && !self.credentials.contains_key(&key) {
            let trusted: BTreeSet<String> =
                self.authorities.iter().map(|ca| ca.name.clone()).collect();
            let refused_anyway = |known: &pb::Credential| {
                known.expires_ms > 0 && known.expires_ms <= add.at_ms
                    || !trusted.is_empty() && !trusted.contains(&known.authority)
            };
            Arc::make_mut(&mut self.credentials).retain(|_, known| !refused_anyway(known));
            if self.credentials.len() >= CREDENTIALS_MAX {
                return Err(format!(
                    "{CREDENTIALS_MAX} credentials have not expired yet, which is the maximum: use an existing one"
                ));
            }
        }
        let credential = pb::Credential { state: String::new(), ..credential };
        Arc::make_mut(&mut self.credentials).insert(key, credential);
        Ok(())
    }

    pub(super) fn revoke_credential(
        &mut self,
        revoke: &pb::RevokeCredential,
    ) -> Result<(), String> {
        let pb::RevokeCredential { name, by, at_ms, force } = revoke;
        check_text("name", by)?;
        let mut revoked = self.list_credentials(*at_ms);
        revoked.retain(|known| known.name == *name);
        if revoked.is_empty() && !force {
            return Err(format!(
                "there is no credential {name:?} that was made or used here: `ppswctl credentials list` shows all. To revoke one \
                 that root made on a node and that was never used, add --force"
            ));
        }
        if revoked.is_empty() {
            check_text("name", name)?;
            if self.credentials.len() >= CREDENTIALS_MAX {
                return Err(format!(
                    "{CREDENTIALS_MAX} credentials are known, which is the maximum"
                ));
            }
            let by = MADE_ON_A_NODE.to_owned();
            let unused = pb::Credential { name: name.clone(), by, ..pb::Credential::default() };
            revoked.push(pb::Credential { created_ms: *at_ms, ..unused });
        }
        if !force {
            self.check_admin_remains(*at_ms, |known| known.name == *name)?;
        }
        let credentials = Arc::make_mut(&mut self.credentials);
        for mut known in revoked {
            known.revoked_ms = known.created_ms.max(*at_ms);
            known.revoked_by.clone_from(by);
            known.state.clear();
            credentials.insert(key(&known), known);
        }
        Ok(())
    }

    pub(super) fn replace_authority(
        &mut self,
        replace: pb::ReplaceAuthority,
    ) -> Result<(), String> {
        let (Some(old), Some(new)) = (replace.old, replace.new) else {
            return Err("a command to replace the CA without two CAs".to_owned());
        };
        let last = self.authorities.last();
        if last.is_some_and(|last| last.name == new.name) {
            // The command was repeated after a lost answer.
            return Ok(());
        }
        if self.authorities.len() > 1 {
            return Err(
                "the CA is already being replaced: `ppswctl ca retire` completes that, or says what is missing"
                    .to_owned(),
            );
        }
        if last.is_some_and(|last| last.name != old.name) {
            return Err(
                "this node does not have the current CA yet: try again in a minute".to_owned()
            );
        }
        for ca in [&old, &new] {
            check_text("name", &ca.name)?;
            if ca.certificate.len() + ca.link.len() > limits::CA_PEM_BYTES_MAX {
                return Err("the certificate of a CA is too long".to_owned());
            }
        }
        let old = last.cloned().unwrap_or(old);
        self.authorities = Arc::new(vec![old, new]);
        self.adopted.clear();
        Ok(())
    }

    pub(super) fn adopt_authority(&mut self, adopt: &pb::AdoptAuthority) -> Result<(), String> {
        if !self.members.contains_key(&adopt.node) {
            return Err(no_node(adopt.node));
        }
        if self.authorities.last().is_some_and(|ca| ca.name == adopt.authority) {
            self.adopted.insert(adopt.node);
        }
        Ok(())
    }

    pub(super) fn retire_authority(&mut self, retire: &pb::RetireAuthority) -> Result<(), String> {
        let [old, new] = self.authorities.as_slice() else {
            // The command was repeated after a lost answer.
            return Ok(());
        };
        if old.name != retire.authority {
            return Err("the CA was replaced again meanwhile".to_owned());
        }
        let missing: Vec<String> = self
            .members
            .keys()
            .filter(|node| !self.adopted.contains(node))
            .map(ToString::to_string)
            .collect();
        if !missing.is_empty() {
            let nodes = missing.join(", ");
            return Err(format!(
                "node {nodes} has no certificate of the new CA yet, and could not come back without it: start it and try again in a few seconds, or remove it (`ppswctl node remove N --force`)"
            ));
        }
        let (of_new, of_old): (Vec<_>, Vec<_>) = self
            .list_credentials(retire.at_ms)
            .into_iter()
            .filter(|known| known.state == "valid")
            .partition(|known| known.authority == new.name);
        let replaced: BTreeSet<String> = of_new.into_iter().map(|known| known.name).collect();
        let mut ending: Vec<String> = of_old.into_iter().map(|known| known.name).collect();
        ending.retain(|name| !replaced.contains(name));
        ending.dedup();
        if !ending.is_empty() && !retire.force {
            return Err(format!(
                "these credentials would stop working with the old CA: {}. Create new ones with the same names for those in use \
                 (`ppswctl credentials create`), and use --force to invalidate the others",
                ending.join(", ")
            ));
        }
        // Every node has the new CA's key, or none on purpose.
        let new = pb::Authority { sealed_key: Default::default(), ..new.clone() };
        self.authorities = Arc::new(vec![new]);
        Ok(())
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
            expires_ms: 2 * SHORT_MS,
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
        all.map(|known| (known.name, known.state)).collect()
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
        assert_eq!(states(&state, 2 * SHORT_MS)[2].1, "expired");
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
        apply(&mut state, add("short", "admin", SHORT_MS + 1, "")).unwrap();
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
        apply(&mut state, add("one", "viewer", 2 * SHORT_MS, "")).unwrap();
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
            state.check_retirement(&pb::RetireAuthority { authority, at_ms: 50, force })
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
