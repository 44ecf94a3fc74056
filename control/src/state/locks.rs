//! The commands that lock and unlock users.

use ppsw_mail::canonical_user;
use ppsw_proto::control as pb;

use super::{Refusal, State, check_text};
use crate::limits;

/// The most users that can be locked at once. After a wave of stolen passwords there are hundreds.
const LOCKS_MAX: usize = 1_000;

impl State {
    /// Adds or replaces the lock of a user, and ends their logins. Expired locks are dropped.
    pub(super) fn lock_user(&mut self, command: pb::LockUser) -> Result<(), Refusal> {
        let lock = command.lock.unwrap_or_default();
        check_text("user name", &lock.user)?;
        check_text("name", &lock.by)?;
        if lock.user.is_empty() || lock.reason.len() > limits::REASON_BYTES_MAX {
            return Err(Refusal::Malformed("the lock is not valid: update ppswctl"));
        }

        let user = canonical_user(&lock.user);
        let now_ms = lock.since_ms;
        if !self.locks.insert(lock, LOCKS_MAX) {
            return Err(Refusal::TooManyLocks { max: LOCKS_MAX });
        }
        self.end_all_logins(user, now_ms);
        Ok(())
    }

    /// Ends a lock. It is no error if there is none, because commands may be repeated.
    pub(super) fn unlock_user(&mut self, command: &pb::UnlockUser) -> Result<(), Refusal> {
        self.locks.remove(&command.user);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::UnixMs;
    use ppsw_spool::group::Reply;

    use super::*;
    use crate::state::encode_command;
    use pb::command::Change;

    fn lock(state: &mut State, user: &str, since_ms: u64, until_ms: u64) -> Reply {
        let user = user.to_owned();
        let lock = Some(pb::UserLock { user, since_ms, until_ms, ..pb::UserLock::default() });
        state.apply(&encode_command(Change::LockUser(pb::LockUser { lock })))
    }

    #[test]
    fn each_user_has_one_lock() {
        let mut state = State::default();
        assert_eq!(lock(&mut state, "Anna@Bücher.example", 1, 0), Reply::Done);
        assert_eq!(lock(&mut state, "anna@xn--bcher-kva.example", 2, 9), Reply::Done);
        assert_eq!(
            state.locks.to_proto().iter().map(|lock| lock.since_ms).collect::<Vec<_>>(),
            [2]
        );
        assert_eq!(State::from_proto(state.to_proto()).unwrap(), state);
        assert_eq!(lock(&mut state, "bo", 9, 0), Reply::Done);
        assert_eq!(Vec::from_iter(state.locks.users(UnixMs(2))), ["bo"], "the first has expired");
        let unlock = |user: &str| Change::UnlockUser(pb::UnlockUser { user: user.to_owned() });
        for _ in 0..2 {
            assert_eq!(state.apply(&encode_command(unlock("BO"))), Reply::Done);
            assert!(state.locks.to_proto().is_empty());
        }
    }

    #[test]
    fn ending_the_matching_locks_frees_all_spellings() {
        let mut state = State::default();
        for user in ["jo\u{308}rg", "Jörg", "carl", "jorg"] {
            assert_eq!(lock(&mut state, user, 1, 0), Reply::Done);
        }

        let names = ["jörg", "JÖRG", "c\u{ff41}rl"].map(str::to_owned);
        let matching = state.locks.matching(&names, UnixMs(2));
        let users: Vec<String> = matching.into_iter().map(|lock| lock.user).collect();
        assert_eq!(users, ["Jörg", "jo\u{308}rg", "carl"]);

        for user in users {
            let unlock = Change::UnlockUser(pb::UnlockUser { user });
            assert_eq!(state.apply(&encode_command(unlock)), Reply::Done);
        }
        assert_eq!(state.locks.users(UnixMs(2)), ["jorg".to_owned()].into());
    }

    #[test]
    fn locks_are_limited() {
        let mut state = State::default();
        for user in 0..LOCKS_MAX {
            assert_eq!(lock(&mut state, &user.to_string(), 1, 0), Reply::Done);
        }
        assert!(matches!(lock(&mut state, "anna", 1, 0), Reply::Refused(_)));
        assert_eq!(lock(&mut state, "7", 2, 0), Reply::Done, "it is locked already");
        for bad in ["", "a\nb", &"x".repeat(256)] {
            assert!(matches!(lock(&mut State::default(), bad, 1, 0), Reply::Refused(_)), "{bad:?}");
        }
    }
}
