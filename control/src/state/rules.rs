//! Keeps the compiled form of the standing rules.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use ppsw_base::MutexExt as _;
use ppsw_interface::ActiveRules;
use ppsw_proto::control as pb;

use super::State;

/// Caches what was compiled from the last state.
#[derive(Debug, Default)]
pub(crate) struct RuleCache {
    last: Mutex<Option<CachedRules>>,
}

#[derive(Debug)]
struct CachedRules {
    source: Arc<BTreeMap<u64, pb::StandingRule>>,
    compiled: Arc<ActiveRules>,
}

impl RuleCache {
    /// Returns the rules and locks of `state`. They are compiled again only if they have changed.
    pub(crate) fn compile(&self, state: &State) -> Arc<ActiveRules> {
        let rules = &state.standing;
        let locks = &state.locks;
        let mut last = self.last.locked();
        if let Some(CachedRules { source, compiled }) = last.as_ref()
            && (Arc::ptr_eq(source, rules) || source == rules)
            && compiled.locks == *locks
        {
            return Arc::clone(compiled);
        }
        let active_rules = ActiveRules::new(rules.values().cloned()).with_locks(locks.clone());
        let active_rules = Arc::new(active_rules);
        *last =
            Some(CachedRules { source: Arc::clone(rules), compiled: Arc::clone(&active_rules) });
        active_rules
    }
}
