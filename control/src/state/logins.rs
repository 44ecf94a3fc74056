//! Logins at the web pages that have ended early. A login is a signed cookie, so only its end has
//! to be replicated.

use std::{collections::BTreeMap, sync::Arc};

use ppsw_base::levels::JOURNAL_LEVEL;
use ppsw_mail::canonical_user;
use ppsw_proto::control as pb;

use super::{Refusal, State, check_text};
use crate::limits;

/// The most users who can sign out within the lifetime of a login. Each needs about 100 bytes.
const USERS_MAX: usize = 10_000;

/// When a user signs out more often than this, all of their logins end.
const SIGN_OUTS_PER_USER_MAX: usize = 8;

/// The greatest length of the random id of a login.
const LOGIN_ID_BYTES_MAX: usize = 40;

/// Ended logins by the canonical names of their users. Clones share them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EndedLogins(Arc<BTreeMap<String, pb::EndedLogins>>);

impl EndedLogins {
    pub(super) fn new(users: Vec<pb::EndedLogins>) -> Self {
        Self(Arc::new(users.into_iter().map(|ended| (ended.user.clone(), ended)).collect()))
    }

    pub(super) fn to_proto(&self) -> Vec<pb::EndedLogins> {
        self.0.values().cloned().collect()
    }

    /// Whether a login has been ended. `revision` is that of the state when the login began.
    #[must_use]
    pub fn contains(&self, user: &str, login: &str, revision: u64) -> bool {
        self.0.get(&canonical_user(user)).is_some_and(|ended| {
            revision < ended.revision || ended.logins.iter().any(|other| other == login)
        })
    }

    /// Returns the entry of a user, and keeps it until all logins that exist now have expired.
    /// Entries that have expired are dropped first.
    fn renew_entry(&mut self, user: String, now_ms: u64) -> &mut pb::EndedLogins {
        let users = Arc::make_mut(&mut self.0);
        users.retain(|_, ended| now_ms < ended.until_ms);
        let ended = users.entry(user.clone()).or_default();
        ended.user = user;
        ended.until_ms = ended.until_ms.max(now_ms.saturating_add(limits::LOGIN_MS));
        ended
    }
}

impl State {
    /// Records that a user has signed out of one login.
    pub(super) fn end_login(&mut self, end: pb::EndLogin) -> Result<(), Refusal> {
        self.require_level(JOURNAL_LEVEL)?;
        check_text("user name", &end.user)?;
        if end.login.len() > LOGIN_ID_BYTES_MAX {
            return Err(Refusal::TooLong { field: "a login", max: LOGIN_ID_BYTES_MAX });
        }

        let user = canonical_user(&end.user);
        let others = self.ended_logins.0.values().filter(|other| other.user != user);
        if others.filter(|other| end.now_ms < other.until_ms).count() >= USERS_MAX {
            return Err(Refusal::TooManySignOuts { max: USERS_MAX });
        }

        let ended = self.ended_logins.renew_entry(user.clone(), end.now_ms);
        if !ended.logins.contains(&end.login) {
            ended.logins.push(end.login);
        }
        if ended.logins.len() > SIGN_OUTS_PER_USER_MAX {
            self.end_all_logins(user, end.now_ms);
        }
        Ok(())
    }

    /// Ends the logins that began before the current command. This goes by revisions, because they
    /// do not depend on the clocks of nodes.
    pub(super) fn end_all_logins(&mut self, user: String, now_ms: u64) {
        // All replicas have to store the same state, and older programs know no logins.
        if self.require_level(JOURNAL_LEVEL).is_err() {
            return;
        }
        let revision = self.revision + 1;
        let ended = self.ended_logins.renew_entry(user, now_ms);
        ended.revision = revision;
        ended.logins = Vec::new();
    }
}

#[cfg(test)]
mod tests {
    use pb::command::Change;
    use ppsw_spool::group::Reply;

    use super::*;
    use crate::state::encode_command;

    fn state() -> State {
        let mut state = State::default();
        state.settings.feature_level = JOURNAL_LEVEL;
        state
    }

    fn sign_out(state: &mut State, user: &str, login: &str, now_ms: u64) {
        let end = pb::EndLogin { user: user.to_owned(), login: login.to_owned(), now_ms };
        assert_eq!(state.apply(&encode_command(Change::EndLogin(end))), Reply::Done);
    }

    #[test]
    fn signing_out_ends_one_login_until_it_would_expire() {
        let mut state = state();
        sign_out(&mut state, "Anna", "a", 1);
        let ended = &state.ended_logins;
        assert!(ended.contains("anna", "a", 0));
        assert!(!ended.contains("anna", "b", 0) && !ended.contains("bo", "a", 0));
        assert_eq!(State::from_proto(state.to_proto()).unwrap(), state);
        sign_out(&mut state, "bo", "c", 1 + limits::LOGIN_MS);
        assert_eq!(state.ended_logins.0.keys().collect::<Vec<_>>(), ["bo"]);
    }

    #[test]
    fn one_user_cannot_fill_the_state() {
        let mut state = state();
        (0..100).for_each(|login| sign_out(&mut state, "anna", &login.to_string(), 1));
        assert!(state.ended_logins.0["anna"].logins.len() <= SIGN_OUTS_PER_USER_MAX);
        assert!((0..100).all(|login| state.ended_logins.contains("anna", &login.to_string(), 0)));
    }

    #[test]
    fn lock_ends_earlier_logins_for_good() {
        let mut state = state();
        let (user, before) = ("anna".to_owned(), state.revision);
        let lock = Some(pb::UserLock { user: user.clone(), ..pb::UserLock::default() });
        state.apply(&encode_command(Change::LockUser(pb::LockUser { lock })));
        state.apply(&encode_command(Change::UnlockUser(pb::UnlockUser { user })));
        assert!(state.ended_logins.contains("anna", "a", before));
        assert!(!state.ended_logins.contains("anna", "b", state.revision));
    }
}
