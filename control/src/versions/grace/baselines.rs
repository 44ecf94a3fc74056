//! The baselines that this node holds, and hands to the part of the node that handles mail.
//!
//! The node cannot simply read its periods from the state, which may be ahead of the running
//! configuration. A period must begin before the switch, so that a change never runs without it.
//! And it may end only after the switch, or mail would fail under a version that was rolled back.
//!
//! A baseline is normally the very configuration that was running. After a restart, or if the node
//! has skipped a generation, the [`loader`](super::loader) compiles it.

use std::sync::{Arc, Mutex};

use ppsw_base::{MutexExt as _, UnixMs};
use ppsw_interface::deferrals::Deferrals;
use ppsw_proto::control as pb;
use tokio::sync::Notify;

use crate::{
    hooks::{Compiled, GracePeriod, NodeHooks},
    state::{State, replaced::span_of},
};

/// Identifies a baseline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    /// The version before a [`sampled`](super::sampled) period.
    Version(u64),
    Generation(u64),
}

impl Key {
    fn of(replaced: &pb::Replaced) -> Self {
        match &replaced.period {
            Some(pb::StandingRule { id: 1.., grace: Some(grace), .. }) => {
                Self::Version(grace.baseline)
            }
            _ => Self::Generation(replaced.generation),
        }
    }
}

/// The place of a baseline on this node.
#[derive(Clone)]
pub(super) enum Slot {
    Held(Arc<dyn Compiled>),
    /// It has to be compiled. Until then, it is not known which mail it would have accepted.
    Wanted,
    /// It is only on disk, to save memory. Its neighbours stand in for it.
    Skipped,
    /// It was a node's own directory, of which there is no copy.
    Lost,
}

#[derive(Clone)]
pub(super) struct Entry {
    pub(super) key: Key,
    pub(super) replaced: pb::Replaced,
    pub(super) slot: Slot,
    deferrals: Arc<Deferrals>,
}

impl Entry {
    pub(super) fn has_expired(&self, now: UnixMs) -> bool {
        span_of(&self.replaced).1 <= now
    }

    fn to_period(&self) -> Option<GracePeriod> {
        let baseline = match (&self.slot, self.key) {
            (Slot::Held(compiled), _) => Some(Arc::clone(compiled)),
            (Slot::Wanted, _) | (Slot::Lost, Key::Version(_)) => None,
            (Slot::Skipped | Slot::Lost, _) => return None,
        };
        let deferrals = Arc::clone(&self.deferrals);
        Some(GracePeriod { rule: self.replaced.period.clone()?, baseline, deferrals })
    }
}

/// The baselines of this node.
#[derive(Default)]
pub(crate) struct Baselines {
    inner: Mutex<Inner>,
    /// Wakes the loader.
    pub(super) changed: Notify,
}

#[derive(Default)]
struct Inner {
    /// The oldest first.
    entries: Vec<Entry>,
    /// Counts the events after which deferred mail may get another result.
    revision: u64,
}

impl Inner {
    fn publish(&self, hooks: &dyn NodeHooks) {
        let periods = self.entries.iter().filter_map(Entry::to_period).collect();
        hooks.set_grace(periods, self.revision);
    }
}

impl Baselines {
    /// Begins those of the periods that are new. `first_slot` says where their baselines are.
    pub(super) fn begin(
        &self,
        hooks: &dyn NodeHooks,
        periods: Vec<pb::Replaced>,
        first_slot: impl Fn(Key, &pb::Replaced) -> Slot,
    ) {
        self.update(hooks, |inner| {
            let mut has_changed = false;
            for replaced in periods {
                let key = Key::of(&replaced);
                match inner.entries.iter_mut().find(|entry| entry.key == key) {
                    Some(entry) if entry.replaced.period == replaced.period => continue,
                    Some(entry) => entry.replaced.period = replaced.period,
                    None => {
                        let slot = first_slot(key, &replaced);
                        inner.entries.push(Entry {
                            key,
                            replaced,
                            slot,
                            deferrals: <_>::default(),
                        });
                    }
                }
                has_changed = true;
            }
            has_changed
        });
    }

    /// Ends the periods that `state` no longer has. Call it only once the node runs its version.
    pub(crate) fn settle(&self, hooks: &dyn NodeHooks, state: &State) {
        let replaced = &state.versions.replaced;
        let sampled = state.standing.values().find_map(|rule| rule.grace.as_ref());
        self.remove(hooks, |entry| match (entry.key, &entry.slot) {
            (Key::Version(version), _) => sampled.is_none_or(|grace| grace.baseline != version),
            // The state may have merged it into an older one, which this node has skipped.
            (Key::Generation(generation), Slot::Held(_)) => {
                replaced.first().is_none_or(|oldest| generation < oldest.generation)
            }
            (Key::Generation(generation), _) => {
                replaced.iter().all(|kept| kept.generation != generation)
            }
        });
    }

    /// Notes that the node has switched to a new generation, which may have undone a mistake. The
    /// deferred mail is tried again, and raises the alarm anew if it still fails.
    pub(crate) fn note_switch(&self, hooks: &dyn NodeHooks) {
        self.update(hooks, |inner| {
            inner.revision += 1;
            for entry in &mut inner.entries {
                entry.deferrals = Arc::default();
            }
            !inner.entries.is_empty()
        });
    }

    /// Repeats edits of single lines in the baselines, because such edits have no grace period.
    /// Blocks.
    pub(crate) fn follow_edits(
        &self,
        hooks: &dyn NodeHooks,
        before: &dyn Compiled,
        after: &dyn Compiled,
        paths: &[String],
    ) {
        let edited = self.entries().into_iter().filter_map(|entry| match entry.slot {
            Slot::Held(compiled) => {
                Some((entry.key, compiled.with_edits_of(before, after, paths)?))
            }
            _ => None,
        });
        let edited: Vec<_> = edited.collect();
        // The loader is not woken, because measuring the tables would cost more than the edit.
        let mut inner = self.inner.locked();
        for (key, edited) in edited {
            let entry = inner.entries.iter_mut().find(|entry| entry.key == key);
            if let Some(Entry { slot: Slot::Held(compiled), .. }) = entry {
                *compiled = edited;
            }
        }
        inner.publish(hooks);
    }

    /// Returns the mail that each period has deferred on this node.
    pub(crate) fn deferrals(&self) -> Vec<pb::GraceDeferrals> {
        let report = |entry: &Entry| entry.deferrals.report(entry.replaced.period.as_ref()?);
        self.inner.locked().entries.iter().filter_map(report).collect()
    }

    /// Returns when the oldest period has begun.
    pub(crate) fn since(&self) -> Option<UnixMs> {
        self.inner.locked().entries.iter().map(|entry| span_of(&entry.replaced).0).min()
    }

    pub(super) fn entries(&self) -> Vec<Entry> {
        self.inner.locked().entries.clone()
    }

    pub(super) fn set_slot(&self, hooks: &dyn NodeHooks, key: Key, slot: Slot) {
        self.update(hooks, |inner| {
            let Some(entry) = inner.entries.iter_mut().find(|entry| entry.key == key) else {
                return false;
            };
            if matches!(std::mem::replace(&mut entry.slot, slot), Slot::Wanted) {
                inner.revision += 1;
            }
            true
        });
    }

    pub(super) fn remove(&self, hooks: &dyn NodeHooks, has_ended: impl Fn(&Entry) -> bool) {
        self.update(hooks, |inner| {
            let count = inner.entries.len();
            inner.entries.retain(|entry| !has_ended(entry));
            let has_changed = inner.entries.len() < count;
            inner.revision += u64::from(has_changed);
            has_changed
        });
    }

    /// Applies `change`, and passes the periods on if it returns true.
    fn update(&self, hooks: &dyn NodeHooks, change: impl FnOnce(&mut Inner) -> bool) {
        let mut inner = self.inner.locked();
        if change(&mut inner) {
            inner.publish(hooks);
            self.changed.notify_one();
        }
    }
}
