//! The grace period that follows a new version which affects many recipients.
//!
//! While a grace period lasts, nodes keep the compiled configuration of the
//! previous version as a *baseline*. Mail that would fail under the new version, but not under the
//! baseline, is deferred, so that an operator has time to roll back a mistake.
//!
//! [`after_activation`] decides on the period, from what the new version would do to two samples:
//! the queued mail and the recently delivered mail. On each node, a [`Follower`] then applies it.
//!
//! The period is stored in the cluster's state as a *standing rule*, by the activation itself.

use std::{sync::Arc, time::Duration};

use ppsw_base::{Review, UnixMs, levels::GRACE_LEVEL};
use ppsw_proto::control as pb;

use super::{VersionError, command_id, edit, files::ActiveFiles, prepare};
use crate::{
    context::Context,
    hooks::Compiled,
    limits::IMPACT_ADDRESSES_MAX,
    state::{FileSet, Refusal, State, Suspension},
};

/// Long enough for an operator to answer an alert.
const PERIOD: Duration = Duration::from_secs(3_600);

/// This many affected recipients start a grace period. One user who leaves affects fewer.
const AFFECTED_MIN: u64 = 10;

/// In a small sample this many are enough, if they are at least half of it.
const SMALL_SAMPLE_AFFECTED_MIN: u64 = 3;

// The address lists of a sample are truncated, which must not lower the result of `threshold`.
const _: () = assert!(2 * AFFECTED_MIN as usize <= IMPACT_ADDRESSES_MAX);

/// Returns the grace period that is in force once `version` has been activated.
pub(super) fn after_activation(
    state: &State,
    version: u64,
    impact: &pb::PushImpact,
    credit: &pb::Credit,
    now: UnixMs,
) -> Option<pb::StandingRule> {
    let current_rule = state.grace(now);
    let returns_to_baseline =
        current_rule.and_then(|rule| rule.grace).is_some_and(|it| it.baseline == version);
    if state.settings.feature_level < GRACE_LEVEL || returns_to_baseline {
        return None;
    }

    let harm = Harm::of(impact);
    // A recipient is repaired if the new version treats it as the baseline did. The period ends
    // early only if a check without gaps finds some such recipients and no unrepaired ones. Finding
    // none proves nothing, as the affected mail may merely have left the samples.
    let is_repaired = impact.repaired > 0 && impact.unrepaired == 0 && impact.gaps.is_empty();
    if is_repaired && !harm.refuses_many {
        return None;
    }
    let current_rule = if is_repaired { None } else { current_rule };
    if !harm.affects_many {
        return current_rule.cloned();
    }

    let refuses = harm.needs_alert;
    let grace = match current_rule.and_then(|rule| rule.grace) {
        // The active version is itself in doubt, so it cannot be the baseline.
        Some(earlier) => pb::PushGrace { refuses: refuses || earlier.refuses, ..earlier },
        None => pb::PushGrace { version, baseline: state.versions.active, refuses },
    };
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

/// The verdict on a new version, from both samples.
struct Harm {
    refuses_many: bool,
    /// Many recipients would be refused or rerouted.
    affects_many: bool,
    /// The refusals concern many addresses. One person's queued mail is protected without an alert.
    needs_alert: bool,
}

impl Harm {
    fn of(impact: &pb::PushImpact) -> Self {
        let queued = Sample::new(impact.queued, impact.queued_addresses.as_ref());
        let recent = Sample::new(impact.recent, impact.recent_addresses.as_ref());
        let refuses_queued = queued.meets_queued_threshold(Effect::Refused);
        let refuses_recent = recent.meets_recent_threshold(Effect::Refused);
        // The two samples overlap, so they are not added up.
        Self {
            refuses_many: refuses_queued || refuses_recent,
            affects_many: queued.meets_queued_threshold(Effect::RefusedOrRerouted)
                || recent.meets_recent_threshold(Effect::RefusedOrRerouted),
            needs_alert: refuses_recent
                || (refuses_queued && queued.has_many_addresses(Effect::Refused)),
        }
    }
}

/// Which consequences of the new version are counted.
#[derive(Clone, Copy)]
enum Effect {
    Refused,
    RefusedOrRerouted,
}

/// How a new version affects some queued or recently delivered mail.
struct Sample<'a> {
    counts: pb::ImpactCounts,
    /// `None` if an older node has taken a part of the sample.
    addresses: Option<&'a pb::ImpactAddresses>,
}

impl<'a> Sample<'a> {
    fn new(counts: Option<pb::ImpactCounts>, addresses: Option<&'a pb::ImpactAddresses>) -> Self {
        Self { counts: counts.unwrap_or_default(), addresses }
    }

    /// Counts the affected deliveries. Several of them may go to the same address.
    const fn deliveries(&self, effect: Effect) -> u64 {
        match effect {
            Effect::Refused => self.counts.refused,
            Effect::RefusedOrRerouted => self.counts.refused + self.counts.rerouted,
        }
    }

    /// Whether enough queued deliveries are affected, even if they all go to a single address.
    fn meets_queued_threshold(&self, effect: Effect) -> bool {
        self.deliveries(effect) >= threshold(self.counts.checked)
    }

    /// Whether enough recent deliveries are affected, and they went to many different addresses.
    fn meets_recent_threshold(&self, effect: Effect) -> bool {
        self.deliveries(effect) >= AFFECTED_MIN && self.has_many_addresses(effect)
    }

    /// Whether many different addresses are affected. This is assumed if they are not known.
    fn has_many_addresses(&self, effect: Effect) -> bool {
        let Some(addresses) = self.addresses else { return true };
        let affected = match effect {
            Effect::Refused => addresses.refused.len() as u64,
            Effect::RefusedOrRerouted => addresses.affected.len() as u64,
        };
        let checked = addresses.checked.len() as u64;
        affected >= threshold(checked) || (affected > 1 && affected == checked)
    }
}

/// Returns how many affected recipients count as many in a sample of this size.
fn threshold(checked: u64) -> u64 {
    checked.div_ceil(2).clamp(SMALL_SAMPLE_AFFECTED_MIN, AFFECTED_MIN)
}

/// Tells this node when a grace period begins and ends. The node cannot simply read that from the
/// state, which may be ahead of the running version.
#[derive(Default)]
pub(super) struct Follower {
    /// The number of the rule that the node applies.
    applied_rule_id: Option<u64>,
    baseline: Option<Baseline>,
}

/// The version that was loaded as the baseline.
struct Baseline {
    version: u64,
    compiled: Arc<dyn Compiled>,
}

impl Follower {
    /// Protects the queue from the start of the node on, before the baseline has been compiled.
    pub(super) fn resume(&mut self, context: &Context) {
        if let Some(rule) = context.last_state().grace(context.now()) {
            self.apply(context, rule);
        }
    }

    /// Loads the baseline of a new period. Call it before switching to the version of `state`.
    pub(super) async fn begin(&mut self, context: &Arc<Context>, state: &Arc<State>) {
        let Some(rule) = state.grace(context.now()) else { return };
        let version = rule.grace.unwrap_or_default().baseline;
        if self.baseline.as_ref().is_some_and(|loaded| loaded.version == version) {
            return;
        }
        self.baseline = match load_baseline(context, state, version).await {
            Ok(compiled) => Some(Baseline { version, compiled }),
            Err(error) => {
                tracing::warn!(%error, "cannot load the version before the push, so all failures of queued mail are deferred");
                None
            }
        };
        self.apply(context, rule);
    }

    /// Updates or ends the grace period. Call it only once the node runs the version of `state`,
    /// because the deferred mail is retried when the period ends.
    pub(super) fn settle(&mut self, context: &Context, state: &State) {
        match state.grace(context.now()) {
            Some(rule) if self.applied_rule_id != Some(rule.id) => self.apply(context, rule),
            None if self.applied_rule_id.is_some() => {
                *self = Self::default();
                context.hooks.end_grace();
            }
            _ => {}
        }
    }

    /// Hands the period in `rule` and the loaded baseline to the part of the node that handles
    /// mail.
    fn apply(&mut self, context: &Context, rule: &pb::StandingRule) {
        let version = rule.grace.unwrap_or_default().version;
        let suspension = Suspension::after_push(rule.id, version, UnixMs(rule.until_ms));
        let baseline = self.baseline.as_ref().map(|loaded| Arc::clone(&loaded.compiled));
        context.hooks.begin_grace(suspension, baseline);
        self.applied_rule_id = Some(rule.id);
    }
}

/// Returns the configuration of an earlier version, with the present changes and edits on top.
async fn load_baseline(
    context: &Arc<Context>,
    state: &Arc<State>,
    version: u64,
) -> Result<Arc<dyn Compiled>, VersionError> {
    if context.store.running().version == version {
        return edit::running(context);
    }
    let manifest = state.versions.manifest(version);
    let manifest =
        manifest.ok_or_else(|| VersionError::refused(Refusal::UnknownVersion(version)))?;
    let files = ActiveFiles::of(context, Arc::clone(state)).await?;
    let file_set = FileSet { manifest, ..files.file_set() };
    let prepared = prepare::prepare(context, &file_set, None, Review::Done).await?;
    edit::with_journal(context, state, prepared.compiled).await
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
        let command = encode_command(pb::command::Change::Activate(pb::Activate {
            id: command_id(),
            expected: state.versions.generation,
            grace: after_activation(state, state.versions.next(), impact, &credit, UnixMs(now)),
            credit: Some(credit),
            version: Some(pb::activate::Version::Push(version)),
        }));
        state.apply(&command);
        let rule = state.grace(UnixMs(now)).cloned();
        state.apply(&command);
        assert_eq!(state.grace(UnixMs(now)), rule.as_ref());
        rule
    }

    fn roll_back(state: &State, version: u64, impact: &pb::PushImpact) -> Option<pb::PushGrace> {
        after_activation(state, version, impact, &pb::Credit::default(), UnixMs(8))?.grace
    }

    #[test]
    fn rollback_is_guarded_like_a_push() {
        let mut state = cluster();
        push(&mut state, &queued(0, 0, 0), 0);
        let grace = pb::PushGrace { version: 1, baseline: 2, refuses: true };
        assert_eq!(roll_back(&state, 1, &queued(12, 12, 0)), Some(grace));
        assert_eq!(roll_back(&state, 1, &queued(12, 0, 0)), None);
    }

    #[test]
    fn different_addresses_count_for_the_alarm() {
        let addresses = |checked: u32, refused: u32| {
            let some = |count| (0..count).map(|it: u32| it.to_string()).collect::<Vec<_>>();
            let (checked, refused) = (some(checked), some(refused));
            Some(pb::ImpactAddresses { checked, affected: refused.clone(), refused })
        };
        let refuses = |impact| Some(push(&mut cluster(), &impact, 0)?.grace?.refuses);
        for (checked, refused, are_many) in
            [(1, 1, false), (20, 9, false), (20, 10, true), (2, 2, true), (6, 3, true)]
        {
            let addresses = addresses(checked, refused);
            let recent = pb::PushImpact {
                recent: queued(99, 12, 0).queued,
                recent_addresses: addresses.clone(),
                ..pb::PushImpact::default()
            };
            assert_eq!(refuses(recent), are_many.then_some(true), "{refused} of {checked}");
            let queued = pb::PushImpact { queued_addresses: addresses, ..queued(99, 12, 0) };
            assert_eq!(refuses(queued), Some(are_many), "{refused} of {checked}");
        }
    }

    fn cluster() -> State {
        let mut state = State::default();
        state.settings.feature_level = GRACE_LEVEL;
        assert_eq!(push(&mut state, &queued(0, 0, 0), 0), None);
        state
    }

    #[test]
    fn only_many_recipients_begin_a_period() {
        let refuses = |impact| Some(push(&mut cluster(), &impact, 0)?.grace?.refuses);
        assert_eq!(refuses(queued(2, 2, 0)), None);
        assert_eq!(refuses(queued(900, 9, 0)), None);
        assert_eq!(refuses(queued(6, 3, 0)), Some(true));
        assert_eq!(refuses(queued(900, 10, 0)), Some(true));
        assert_eq!(refuses(queued(900, 1, 9)), Some(false));
        assert_eq!(push(&mut State::default(), &queued(12, 12, 0), 0), None, "older nodes");
    }

    #[test]
    fn period_lasts_until_the_mistake_is_undone() {
        let mut state = cluster();
        let first = push(&mut state, &queued(12, 12, 0), 0).unwrap();
        let unrelated = push(&mut state, &queued(12, 0, 0), 5).unwrap();
        assert_eq!(unrelated.until_ms, first.until_ms);
        let worse = push(&mut state, &queued(24, 12, 0), 7).unwrap();
        assert_eq!(worse.until_ms, first.until_ms + 7);
        assert_eq!(worse.grace, Some(pb::PushGrace { version: 2, baseline: 1, refuses: true }));
        assert_eq!(state.grace(UnixMs(worse.until_ms)), None);
        assert!(roll_back(&state, 2, &queued(24, 0, 0)).is_some());
        assert!(roll_back(&state, 1, &queued(24, 0, 24)).is_none());
        assert_eq!(
            push(&mut state, &pb::PushImpact { repaired: 24, ..queued(24, 0, 12) }, 9),
            None
        );
    }
}
