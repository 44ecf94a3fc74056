//! Refresh tokens of OAuth grants.
//!
//! A provider may replace the token at each use, and may revoke the grant if it sees an old one
//! again (RFC 9700 §4.14.2). So one node at a time claims the token, and stores its successor.
//!
//! In a stored grant, `sealed` is the encrypted token, `serial` grows with each replacement, and
//! `claimed_by` is 0 while no node has the claim.

use std::{collections::BTreeMap, sync::Arc};

use ppsw_base::levels::GRANT_LEVEL;
use ppsw_proto::control as pb;
use ppsw_spool::group::Reply;
use prost::Message as _;

use super::{Refusal, State, check_text};

/// A claim lapses after this time, in case its node has stopped. A request takes less time.
pub(crate) const CLAIM_MS: u64 = 45_000;

/// The most grants that are stored. A further one displaces the least recently used.
const GRANTS_MAX: usize = 100;

/// Longest encrypted refresh token. Microsoft's have about 2 KiB.
const SEALED_BYTES_MAX: usize = 16 << 10;

pub(crate) type Grants = BTreeMap<String, pb::OauthGrant>;

impl State {
    /// Tries to claim a grant for a node. The reply is the current grant, so that the node never
    /// uses an outdated token, and sees in `claimed_by` whether another node has the claim.
    pub(super) fn claim_grant(&mut self, claim: pb::ClaimGrant) -> Reply {
        let pb::ClaimGrant { id, node, at_ms } = claim;
        let grant = match self.get_or_insert_grant(id) {
            Ok(grant) => grant,
            Err(refusal) => return refusal.into(),
        };

        let is_available = grant.claimed_by == 0 || grant.claimed_by == node;
        // The difference counts in both directions, so that a wrong clock cannot make a claim last.
        let has_lapsed = at_ms.abs_diff(grant.claimed_ms) >= CLAIM_MS;
        if is_available || has_lapsed {
            grant.claimed_by = node;
            grant.claimed_ms = at_ms;
        }
        Reply::Value(grant.encode_to_vec().into())
    }

    /// Ends a node's claim, and stores the new refresh token if the provider has issued one.
    pub(super) fn release_grant(&mut self, release: pb::ReleaseGrant) -> Result<(), Refusal> {
        let pb::ReleaseGrant { id, node, at_ms, sealed, replaces } = release;
        if sealed.len() > SEALED_BYTES_MAX {
            return Err(Refusal::TooLong { field: "a refresh token", max: SEALED_BYTES_MAX });
        }
        let grant = self.get_or_insert_grant(id)?;
        // A command that is late or repeated must not replace a newer token.
        if !sealed.is_empty() && replaces >= grant.serial {
            grant.sealed = sealed;
            grant.replaced_ms = at_ms;
            grant.serial = replaces.saturating_add(1);
        }
        if grant.claimed_by == node {
            grant.claimed_by = 0;
        }
        Ok(())
    }

    /// Returns the grants that have a stored token, without their claims.
    pub(super) fn grants_for_backup(&self) -> Vec<pb::OauthGrant> {
        let replaced = self.grants.values().filter(|grant| !grant.sealed.is_empty());
        replaced.map(|grant| pb::OauthGrant { claimed_by: 0, ..grant.clone() }).collect()
    }

    /// Adds the tokens of a backup. Those that this cluster has received later stay, because the
    /// provider may no longer accept their predecessors.
    pub(super) fn restore_grants(&mut self, saved: Vec<pb::OauthGrant>) {
        for saved in saved {
            if let Ok(grant) = self.get_or_insert_grant(saved.id.clone())
                && grant.replaced_ms < saved.replaced_ms
            {
                *grant = pb::OauthGrant { serial: grant.serial.saturating_add(1), ..saved };
            }
        }
    }

    /// Returns a grant, and adds it if it is new.
    fn get_or_insert_grant(&mut self, id: String) -> Result<&mut pb::OauthGrant, Refusal> {
        self.require_level(GRANT_LEVEL)?;
        check_text("the id of a grant", &id)?;
        let grants = Arc::make_mut(&mut self.grants);
        if grants.len() >= GRANTS_MAX && !grants.contains_key(&id) {
            let oldest =
                grants.values().min_by_key(|grant| grant.claimed_ms.max(grant.replaced_ms));
            if let Some(oldest) = oldest.map(|grant| grant.id.clone()) {
                grants.remove(&oldest);
            }
        }
        Ok(grants.entry(id.clone()).or_insert_with(|| pb::OauthGrant { id, ..Default::default() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::encode_command;
    use pb::command::Change;

    fn state() -> State {
        let mut state = State::default();
        state.settings.feature_level = GRANT_LEVEL;
        state
    }

    fn claim(state: &mut State, id: &str, node: u64, at_ms: u64) -> Option<pb::OauthGrant> {
        let claim = pb::ClaimGrant { id: id.to_owned(), node, at_ms };
        match state.apply(&encode_command(Change::ClaimGrant(claim))) {
            Reply::Value(value) => Some(pb::OauthGrant::decode(value).unwrap()),
            _ => None,
        }
    }

    fn release(state: &mut State, node: u64, token: &'static str, replaces: u64, at_ms: u64) {
        let (id, sealed) = ("g".to_owned(), token.into());
        let release = pb::ReleaseGrant { id, node, at_ms, sealed, replaces };
        assert_eq!(state.apply(&encode_command(Change::ReleaseGrant(release))), Reply::Done);
    }

    #[test]
    fn one_node_at_a_time_uses_the_newest_token() {
        assert_eq!(claim(&mut State::default(), "g", 1, 0), None, "older nodes");
        let mut state = state();
        let holder =
            |state: &mut State, node, at_ms| claim(state, "g", node, at_ms).unwrap().claimed_by;
        assert_eq!(holder(&mut state, 1, 0), 1);
        assert_eq!(holder(&mut state, 2, CLAIM_MS - 1), 1);
        assert_eq!(holder(&mut state, 2, CLAIM_MS), 2);
        release(&mut state, 1, "one", 0, 1);
        assert_eq!(holder(&mut state, 3, CLAIM_MS), 2);
        release(&mut state, 2, "two", 1, 2);
        release(&mut state, 1, "one", 0, 1);
        release(&mut state, 1, "", 2, 3);
        let grant = claim(&mut state, "g", 3, CLAIM_MS).unwrap();
        assert_eq!((grant.claimed_by, &grant.sealed[..], grant.serial), (3, &b"two"[..], 2));
        assert_eq!(State::from_proto(state.to_proto()).unwrap(), state);
    }

    #[test]
    fn unused_grants_are_displaced() {
        let mut state = state();
        for number in 0..=GRANTS_MAX as u64 {
            claim(&mut state, &number.to_string(), 1, number);
            claim(&mut state, "0", 1, number);
        }
        assert_eq!(state.grants.len(), GRANTS_MAX);
        assert!(state.grants.contains_key("0") && !state.grants.contains_key("1"));
    }

    #[test]
    fn restore_keeps_the_later_token() {
        let (mut old, mut new) = (state(), state());
        release(&mut old, 1, "saved", 0, 10);
        let saved = old.grants_for_backup();
        release(&mut old, 1, "later", 1, 20);
        for (state, expected) in [(&mut new, "saved"), (&mut old, "later")] {
            state.restore_grants(saved.clone());
            assert_eq!(state.grants["g"].sealed, expected);
        }
    }
}
