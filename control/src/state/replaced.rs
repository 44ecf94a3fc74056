//! The record of the configurations that changes have replaced. Each is kept until the grace period
//! of its change ends, or an operator confirms the change.

use std::sync::Arc;

use ppsw_base::UnixMs;
use ppsw_proto::control as pb;

use super::{Refusal, State, versions::Versions};

/// The most configurations that are kept. Their files stay on disk, and a node that starts has to
/// compile them all.
const REPLACED_MAX: usize = 128;

/// Returns when the grace period for a configuration has begun, and when it ends.
pub(crate) fn span_of(replaced: &pb::Replaced) -> (UnixMs, UnixMs) {
    let period = replaced.period.as_ref();
    period.map(|it| (UnixMs(it.since_ms), UnixMs(it.until_ms))).unwrap_or_default()
}

impl Versions {
    /// Returns the configurations whose grace periods have not ended, the oldest first.
    pub(crate) fn replaced_at(&self, now: UnixMs) -> impl Iterator<Item = &pb::Replaced> {
        self.replaced.iter().filter(move |replaced| now < span_of(replaced).1)
    }

    /// Keeps a configuration, and forgets those whose time was over when it was replaced.
    pub(super) fn keep_replaced(&mut self, replaced: Option<pb::Replaced>) {
        let Some(replaced) = replaced else { return };
        let (now, _) = span_of(&replaced);
        self.replaced.retain(|earlier| now < span_of(earlier).1);
        self.replaced.push(replaced);
        if self.replaced.len() > REPLACED_MAX {
            self.merge_closest();
        }
    }

    /// Lets one configuration stand in for its successor, where the two cover the shortest time
    /// together. The newest one always stays.
    fn merge_closest(&mut self) {
        let start = |index: usize| span_of(&self.replaced[index]).0;
        let successors = 1..self.replaced.len() - 1;
        let Some(index) = successors.min_by_key(|index| start(index + 1).since(start(index - 1)))
        else {
            return;
        };
        let (_, until) = span_of(&self.replaced.remove(index));
        if let Some(period) = &mut self.replaced[index - 1].period {
            period.until_ms = period.until_ms.max(until.0);
        }
    }
}

impl State {
    /// Forgets the configurations that were replaced up to a generation.
    pub(super) fn confirm_changes(&mut self, confirm: pb::ConfirmChanges) -> Result<(), Refusal> {
        let replaced = &mut Arc::make_mut(&mut self.versions).replaced;
        replaced.retain(|replaced| replaced.generation >= confirm.generation);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD_MS: u64 = 3_600_000;

    fn replace(state: &mut State, generation: u64, since_ms: u64) {
        let until_ms = since_ms + PERIOD_MS;
        let period = Some(pb::StandingRule { since_ms, until_ms, ..Default::default() });
        let replaced = pb::Replaced { generation, period, ..Default::default() };
        Arc::make_mut(&mut state.versions).keep_replaced(Some(replaced));
    }

    fn generations(state: &State, now_ms: u64) -> Vec<u64> {
        state.versions.replaced_at(UnixMs(now_ms)).map(|it| it.generation).collect()
    }

    #[test]
    fn each_change_has_its_own_period_until_it_is_confirmed() {
        let mut state = State::default();
        for generation in 1..=3 {
            replace(&mut state, generation, generation * 1_000);
        }
        assert_eq!(generations(&state, PERIOD_MS), [1, 2, 3]);
        assert_eq!(generations(&state, PERIOD_MS + 1_000), [2, 3]);
        assert_eq!(Versions::from_proto(state.versions.to_proto()), *state.versions);
        // The operator has seen generation 3, but not the change that has replaced it.
        state.confirm_changes(pb::ConfirmChanges { generation: 3 }).unwrap();
        assert_eq!(generations(&state, 0), [3]);
    }

    #[test]
    fn change_every_second_keeps_the_whole_period_covered() {
        let mut state = State::default();
        let last = 3 * PERIOD_MS / 1_000;
        (1..=last).for_each(|second| replace(&mut state, second, second * 1_000));
        let kept = generations(&state, last * 1_000);
        assert!(kept.len() <= REPLACED_MAX && kept.last() == Some(&last));
        let age_of_oldest = last - kept[0];
        assert!((3_599..3_780).contains(&age_of_oldest), "{age_of_oldest} s");
    }
}
