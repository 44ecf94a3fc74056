//! Lets a message count once, although the rules run for each group of its recipients. Otherwise
//! their personal settings could make a single message exceed a rate, or a client's timeout, on
//! every try.

use std::{collections::HashMap, sync::Mutex, time::Duration};

use ppsw_base::MutexExt as _;

use crate::rate::{Rate, RateOutcome};

/// The effects of the earlier runs for the same message.
#[derive(Debug, Default)]
pub struct EarlierRuns {
    /// The outcome of counting the message, by rate and counter name. There are several if a
    /// single run has counted it several times.
    rate_outcomes: Mutex<HashMap<(Rate, String), Vec<RateOutcome>>>,
    /// The total delay that the earlier runs have imposed.
    delay: Mutex<Duration>,
}

impl EarlierRuns {
    /// Returns whether a rate was exceeded, if the message has been counted for it more than
    /// `times` times.
    pub(crate) fn rate_outcome(&self, rate: Rate, key: &str, times: usize) -> Option<RateOutcome> {
        self.rate_outcomes.locked().get(&(rate, key.to_owned()))?.get(times).copied()
    }

    pub(crate) fn record_rate_outcome(&self, rate: Rate, key: String, outcome: RateOutcome) {
        self.rate_outcomes.locked().entry((rate, key)).or_default().push(outcome);
    }

    /// Returns the part of a delay that has not been imposed yet, and records it as imposed.
    pub(crate) fn remaining_delay(&self, wanted: Duration) -> Duration {
        let mut waited = self.delay.locked();
        let remaining = wanted.saturating_sub(*waited);
        *waited += remaining;
        remaining
    }
}
