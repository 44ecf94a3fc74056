//! The grace periods after changes of the configuration. While one lasts, the failures that its
//! change has caused are temporary, so that a mistake can be undone without losing mail.

use std::sync::{Arc, Mutex};

use ppsw_base::{MutexExt as _, Reason, UnixMs};
use ppsw_interface::deferrals::Deferrals;
pub use ppsw_interface::deferrals::Party;
use ppsw_policy::Configuration;
use ppsw_proto::control as pb;

/// The grace period of one change.
#[derive(Debug)]
pub struct Period {
    pub until: UnixMs,
    /// The configuration before the change, if this node has it.
    pub baseline: Option<Arc<Configuration>>,
    /// The number of the standing rule, if the period is one. That is so for a policy without the
    /// option `grace_period`.
    pub rule: Option<u64>,
    /// Names the change for operators, as in "the push of version 7".
    pub change: String,
    pub deferrals: Arc<Deferrals>,
}

impl Period {
    #[must_use]
    pub fn new(
        rule: &pb::StandingRule,
        baseline: Option<Arc<Configuration>>,
        deferrals: Arc<Deferrals>,
    ) -> Self {
        let pb::PushGrace { version, table, .. } = rule.grace.clone().unwrap_or_default();
        let change = if table.is_empty() {
            format!("the push of version {version}")
        } else {
            format!("the change of the table {table}")
        };
        let number = Some(rule.id).filter(|id| *id > 0);
        Self { until: UnixMs(rule.until_ms), baseline, rule: number, change, deferrals }
    }

    /// Returns the reason that the queue stores for the mail that this period defers.
    #[must_use]
    pub const fn reason(&self) -> Reason {
        match self.rule {
            Some(rule) => Reason::Suspended { rule },
            None => Reason::Grace { until: self.until },
        }
    }
}

/// Why mail does not fail yet, as words that follow "because".
pub const GRACE_CLAUSE: &str = "a change of the configuration is in its grace period";

/// The grace periods that are in force. There is at least one.
#[derive(Debug)]
pub struct Grace {
    /// The newest first, because the last configuration that accepted some mail names the change
    /// that refuses it.
    periods: Vec<Arc<Period>>,
    /// Changes whenever deferred mail may get another result.
    pub revision: u64,
}

impl Grace {
    /// Returns the periods whose baselines this node has, the newest first.
    pub fn baselines(&self) -> impl Iterator<Item = (&Arc<Period>, &Configuration)> {
        self.periods.iter().filter_map(|period| Some((period, period.baseline.as_deref()?)))
    }

    /// Returns the periods whose baselines are missing, so that any failure may be a new one.
    pub fn unknown(&self) -> impl Iterator<Item = &Arc<Period>> {
        self.periods.iter().filter(|period| period.baseline.is_none())
    }

    /// Returns the end of the period that has deferred mail for this reason.
    #[must_use]
    pub fn end_for(&self, reason: Reason) -> Option<UnixMs> {
        match reason {
            Reason::Grace { until } => Some(until),
            _ => Some(self.periods.iter().find(|period| period.reason() == reason)?.until),
        }
    }
}

/// The grace periods of this node. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct CurrentGrace(Arc<Mutex<Option<Arc<Grace>>>>);

impl CurrentGrace {
    /// Replaces all periods. They are given with the oldest first.
    pub fn set(&self, periods: Vec<Period>, revision: u64) {
        let periods: Vec<_> = periods.into_iter().rev().map(Arc::new).collect();
        let grace = if periods.is_empty() { None } else { Some(Grace { periods, revision }) };
        let old = std::mem::replace(&mut *self.0.locked(), grace.map(Arc::new));
        // It is dropped outside the lock, because freeing large tables takes a while.
        drop(old);
    }

    /// Returns the periods, unless there are none.
    #[must_use]
    pub fn get(&self) -> Option<Arc<Grace>> {
        self.0.locked().clone()
    }
}
