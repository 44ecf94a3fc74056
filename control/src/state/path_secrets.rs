//! The secrets with which return paths are signed, so that forged bounces can be recognised.

use std::sync::Arc;

use ppsw_proto::control as pb;

use super::{Refusal, State, check_text};

/// How long a secret is still accepted after its replacement. Its signatures expire before that.
const RETENTION_MS: u64 = 30 * 24 * 3_600 * 1_000;

/// The most secrets that are accepted at once. A signature names its secret with a single digit.
const SECRETS_MAX: usize = 10;

impl State {
    /// Adds the next secret. It replaces the last one.
    pub(super) fn add_path_secret(&mut self, add: pb::AddPathSecret) -> Result<(), Refusal> {
        let secret = add.secret.unwrap_or_default();
        check_text("name", &secret.by)?;
        let last = self.path_secrets.last().map_or(0, |last| last.number);
        if secret.number != last + 1 {
            return Err(Refusal::ConcurrentPathSecret(last));
        }

        let secrets = Arc::make_mut(&mut self.path_secrets);
        // Each secret was replaced at the time when its successor was created.
        let replacement_times = secrets.iter().skip(1).map(|successor| successor.created_ms);
        let expired_count = replacement_times
            .take_while(|at_ms| at_ms.saturating_add(RETENTION_MS) <= secret.created_ms)
            .count();
        secrets.drain(..expired_count);

        if secrets.len() >= SECRETS_MAX {
            return Err(Refusal::TooManyPathSecrets { max: SECRETS_MAX });
        }
        secrets.push(secret);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use ppsw_spool::group::Reply;

    use super::*;
    use crate::state::encode_command;
    use pb::command::Change;

    fn add(state: &mut State, number: u32, created_ms: u64) -> bool {
        let secret = Some(pb::PathSecret { number, created_ms, ..pb::PathSecret::default() });
        let add = Change::AddPathSecret(pb::AddPathSecret { secret });
        state.apply(&encode_command(add)) == Reply::Done
    }

    #[test]
    fn replaced_secrets_are_kept_for_a_month() {
        let mut state = State::default();
        let numbers = |state: &State| -> Vec<u32> {
            state.path_secrets.iter().map(|secret| secret.number).collect()
        };
        assert!(add(&mut state, 1, 5) && !add(&mut state, 1, 6) && !add(&mut state, 3, 6));
        assert!(add(&mut state, 2, 10) && add(&mut state, 3, 9 + RETENTION_MS));
        assert_eq!(numbers(&state), [1, 2, 3]);
        assert!(add(&mut state, 4, 10 + RETENTION_MS));
        assert_eq!(numbers(&state), [2, 3, 4]);
        assert_eq!(State::from_proto(state.to_proto()).unwrap(), state);
        for number in 5..12 {
            assert!(add(&mut state, number, 11 + RETENTION_MS));
        }
        assert!(!add(&mut state, 12, 11 + RETENTION_MS));
        assert_eq!(numbers(&state).len(), SECRETS_MAX);
    }
}
