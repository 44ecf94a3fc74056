//! Finds the addresses whose failure may be due to a recent change of the configuration.
//!
//! During the grace period of a change, an address is *protected* if the change's baseline would
//! have sent it another way.

use std::{collections::HashMap, sync::Arc};

use ppsw_policy::{Configuration, offline::changed_targets};
use ppsw_soft_state::grace::{Grace, Period};
use ppsw_spool::queue::QueuedMessage;

use crate::traits::{context_for_delivery, recipients_of};

/// The protected addresses of a round.
#[derive(Debug, Default)]
pub(crate) struct ProtectedAddresses {
    by_key: HashMap<String, Arc<Period>>,
    /// A period that protects all addresses, because its baseline is not available.
    for_all: Option<Arc<Period>>,
}

impl ProtectedAddresses {
    /// Compares the routes of these recipients with those of all baselines.
    pub(crate) async fn find(
        grace: &Grace,
        running: &Configuration,
        message: &QueuedMessage,
        recipient_indexes: &[u32],
    ) -> Self {
        let context = context_for_delivery(message);
        let recipients = recipients_of(message, recipient_indexes);
        let mut by_key = HashMap::new();
        for (period, baseline) in grace.baselines() {
            for target in changed_targets(baseline, running, &context, &recipients).await {
                by_key.entry(target.key()).or_insert_with(|| Arc::clone(period));
            }
        }
        Self { by_key, for_all: grace.unknown().next().cloned() }
    }

    pub(crate) fn period_of(&self, key: &str) -> Option<&Period> {
        self.by_key.get(key).or(self.for_all.as_ref()).map(|period| &**period)
    }
}
