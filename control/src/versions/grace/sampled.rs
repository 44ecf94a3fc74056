//! The grace period of a policy without the option `grace_period`.
//!
//! Scripts rely on immediate refusals after most pushes of such a policy. So a push gets a period
//! only if it affects many recipients in one of two samples: the queued mail, and the mail that was
//! recently accepted. The activation stores this period as a standing rule.

use std::time::Duration;

use ppsw_base::{UnixMs, levels::GRACE_LEVEL};
use ppsw_proto::control as pb;

use crate::{limits::IMPACT_ADDRESSES_MAX, state::State, versions::command_id};

/// Long enough for an operator to answer an alert.
const PERIOD: Duration = Duration::from_secs(3_600);

/// This many affected recipients start a grace period. One user who leaves affects fewer.
const AFFECTED_MIN: u64 = 10;

/// In a small sample this many are enough, if they are at least half of it.
const SMALL_SAMPLE_AFFECTED_MIN: u64 = 3;

// The address lists of a sample are truncated, which must not lower the result of `threshold`.
const _: () = assert!(2 * AFFECTED_MIN as usize <= IMPACT_ADDRESSES_MAX);

/// Returns the rule that is in force once `version` has been activated. Without an `impact`, no new
/// period begins.
pub(in crate::versions) fn after_activation(
    state: &State,
    version: u64,
    impact: Option<&pb::PushImpact>,
    credit: &pb::Credit,
    now: UnixMs,
) -> Option<pb::StandingRule> {
    let current_rule = state.grace(now);
    let current = current_rule.and_then(|rule| rule.grace.clone());
    let returns_to_baseline = current.as_ref().is_some_and(|it| it.baseline == version);
    if state.settings.feature_level < GRACE_LEVEL || returns_to_baseline {
        return None;
    }
    if !impact.is_some_and(affects_many) {
        return current_rule.cloned();
    }

    // During a period, the active version is itself in doubt, so it cannot be the baseline.
    let baseline = state.versions.active;
    let grace = current.unwrap_or_else(|| pb::PushGrace { version, baseline, ..<_>::default() });
    Some(pb::StandingRule {
        grace: Some(grace),
        by: credit.by.clone(),
        reason: credit.reason.clone(),
        since_ms: now.0,
        until_ms: now.plus(PERIOD).0,
        nonce: command_id(),
        ..pb::StandingRule::default()
    })
}

/// Whether many recipients would be refused or rerouted. The two samples overlap, so they are not
/// added up. Queued mail counts even if it is all for one address.
fn affects_many(impact: &pb::PushImpact) -> bool {
    let affected = |counts: pb::ImpactCounts| counts.refused + counts.rerouted;
    let queued = impact.queued.unwrap_or_default();
    affected(queued) >= threshold(queued.checked)
        || (affected(impact.recent.unwrap_or_default()) >= AFFECTED_MIN
            // The addresses are not known if an older node has taken a part of the sample.
            && impact.recent_addresses.as_ref().is_none_or(are_many))
}

fn are_many(addresses: &pb::ImpactAddresses) -> bool {
    let affected = addresses.affected.len() as u64;
    let checked = addresses.checked.len() as u64;
    affected >= threshold(checked) || (affected > 1 && affected == checked)
}

/// Returns how many affected recipients count as many in a sample of this size.
fn threshold(checked: u64) -> u64 {
    checked.div_ceil(2).clamp(SMALL_SAMPLE_AFFECTED_MIN, AFFECTED_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{BlobHash, encode_command};

    fn queued(checked: u64, refused: u64, rerouted: u64) -> pb::PushImpact {
        let counts = pb::ImpactCounts { checked, refused, rerouted, ..Default::default() };
        pb::PushImpact { queued: Some(counts), ..pb::PushImpact::default() }
    }

    /// Applies a push twice, as after a lost answer, and returns the grace period.
    fn push(state: &mut State, impact: &pb::PushImpact, now: u64) -> Option<pb::StandingRule> {
        let credit = pb::Credit { reason: "a test".to_owned(), ..pb::Credit::default() };
        let version =
            pb::NewVersion { manifest: BlobHash::of(b"").to_bytes(), ..Default::default() };
        let number = state.versions.next();
        let command = encode_command(pb::command::Change::Activate(pb::Activate {
            id: command_id(),
            expected: state.versions.generation,
            grace: after_activation(state, number, Some(impact), &credit, UnixMs(now)),
            credit: Some(credit),
            version: Some(pb::activate::Version::Push(version)),
            replaced: None,
        }));
        state.apply(&command);
        let rule = state.grace(UnixMs(now)).cloned();
        state.apply(&command);
        assert_eq!(state.grace(UnixMs(now)), rule.as_ref());
        rule
    }

    /// Returns the baseline after a rollback.
    fn roll_back(state: &State, version: u64, impact: &pb::PushImpact) -> Option<u64> {
        let rule = after_activation(state, version, Some(impact), &<_>::default(), UnixMs(8))?;
        Some(rule.grace?.baseline)
    }

    fn cluster() -> State {
        let mut state = State::default();
        state.settings.feature_level = GRACE_LEVEL;
        assert_eq!(push(&mut state, &queued(0, 0, 0), 0), None);
        state
    }

    #[test]
    fn rollback_is_guarded_like_a_push() {
        let mut state = cluster();
        push(&mut state, &queued(0, 0, 0), 0);
        assert_eq!(roll_back(&state, 1, &queued(12, 12, 0)), Some(2));
        assert_eq!(roll_back(&state, 1, &queued(12, 0, 0)), None);
    }

    #[test]
    fn recent_mail_counts_only_if_it_went_to_different_addresses() {
        let some = |count| (0..count).map(|it: u32| it.to_string()).collect::<Vec<_>>();
        for (checked, refused, are_many) in
            [(1, 1, false), (20, 9, false), (20, 10, true), (2, 2, true), (6, 3, true)]
        {
            let addresses = pb::ImpactAddresses {
                checked: some(checked),
                affected: some(refused),
                refused: some(refused),
            };
            let recent = pb::PushImpact {
                recent: queued(99, 12, 0).queued,
                recent_addresses: Some(addresses),
                ..pb::PushImpact::default()
            };
            let has_period = push(&mut cluster(), &recent, 0).is_some();
            assert_eq!(has_period, are_many, "{refused} of {checked}");
        }
    }

    #[test]
    fn only_many_recipients_begin_a_period() {
        let has_period = |impact| push(&mut cluster(), &impact, 0).is_some();
        assert!(!has_period(queued(2, 2, 0)));
        assert!(!has_period(queued(900, 9, 0)));
        assert!(has_period(queued(6, 3, 0)));
        assert!(has_period(queued(900, 10, 0)));
        assert!(has_period(queued(900, 1, 9)));
        assert_eq!(push(&mut State::default(), &queued(12, 12, 0), 0), None, "older nodes");
    }

    #[test]
    fn period_lasts_until_the_baseline_returns() {
        let mut state = cluster();
        let first = push(&mut state, &queued(12, 12, 0), 0).unwrap();
        let unrelated = push(&mut state, &queued(12, 0, 0), 5).unwrap();
        assert_eq!(unrelated.until_ms, first.until_ms);
        let worse = push(&mut state, &queued(24, 12, 0), 7).unwrap();
        assert_eq!(worse.until_ms, first.until_ms + 7);
        assert_eq!(worse.grace, first.grace);
        assert_eq!(state.grace(UnixMs(worse.until_ms)), None);
        assert_eq!(roll_back(&state, 2, &queued(24, 0, 0)), Some(1));
        assert_eq!(roll_back(&state, 1, &queued(24, 0, 24)), None);
    }
}
