//! The usual shares of refusals, bounces and discarded mail at this site, from its hourly counts.
//!
//! Two tests compare the present with this baseline. [`Usual`] says how long a series of refusals
//! can get by chance. [`Excess`] detects an unusual share of *lost* mail, which is mail that was
//! bounced or discarded.

use std::{collections::BTreeMap, ops::RangeBounds};

use ppsw_base::UnixMs;
use ppsw_proto::control::Outcomes;

const HOUR_MS: u64 = 3_600_000;

/// The number of past outcomes that a baseline needs.
const HISTORY_MIN: u64 = 100;

/// The number of recently finished addresses that is needed to judge the present.
const RECENT_MIN: u64 = 20;

/// The share of refusals that is assumed without a history.
const DEFAULT_REFUSED_SHARE: f64 = 0.9;

/// A series of refusals is not the usual junk if its probability is below this. The value is very
/// low, because junk comes in bursts.
const UNLIKELY: f64 = 1e-6;

/// A shorter series of refusals is never unusual.
const IN_A_ROW_MIN: u64 = 10;

/// A share of lost mail must exceed this to be unusual.
const LOST_SHARE_MIN: f64 = 0.25;

/// An unusual share of lost mail must also exceed the usual share by this factor.
const LOST_FACTOR: f64 = 3.0;

/// Without a history, a share of lost mail is unusual if it exceeds this.
const DEFAULT_LOST_SHARE_MAX: f64 = 0.5;

/// The outcomes of all nodes in each hour. The key counts hours since the Unix epoch.
pub type Hours = BTreeMap<u64, Outcomes>;

/// Adds the counts of `more` to `sum`.
pub const fn add_outcomes(sum: &mut Outcomes, more: &Outcomes) {
    sum.accepted += more.accepted;
    sum.delivered += more.delivered;
    sum.deferred += more.deferred;
    sum.failed += more.failed;
    sum.refused += more.refused;
    sum.discarded += more.discarded;
}

fn sum(hours: &Hours, range: impl RangeBounds<u64>) -> Outcomes {
    let mut sum = Outcomes::default();
    for (_, hour) in hours.range(range) {
        add_outcomes(&mut sum, hour);
    }
    sum
}

/// Counts the deliveries since the beginning of the hour that contains `time`.
pub(super) fn delivered_since(time: UnixMs, hours: &Hours) -> u64 {
    sum(hours, time.0 / HOUR_MS..).delivered
}

/// Counts the addresses whose mail has ended. Mail that a router discards also counts as delivered.
fn finished_addresses(outcomes: &Outcomes) -> u64 {
    outcomes.delivered.max(outcomes.discarded) + outcomes.failed
}

fn share(part: u64, whole: u64) -> f64 {
    part as f64 / whole.max(1) as f64
}

/// The outcomes of all hours before some time.
pub(super) struct Usual(Outcomes);

impl Usual {
    pub(super) fn before(time: UnixMs, hours: &Hours) -> Self {
        Self(sum(hours, ..time.0 / HOUR_MS))
    }

    /// Returns the length from which a series of refusals without an accepted message is unusual.
    pub(super) fn refusals_in_a_row_max(&self) -> u64 {
        let Outcomes { accepted, refused, .. } = self.0;
        let all = accepted + refused;

        // A series of n refusals has the probability usual^n, so solve usual^n = UNLIKELY for n.
        // Dividing by `all + 1` keeps the base of the logarithm below 1.
        let usual = if all < HISTORY_MIN { DEFAULT_REFUSED_SHARE } else { share(refused, all + 1) };
        (UNLIKELY.log(usual).ceil() as u64).max(IN_A_ROW_MIN)
    }
}

/// A share of lost mail that is far above the usual one.
pub(super) struct Excess {
    pub(super) since: UnixMs,
    pub(super) percent: f64,
    /// `None` without a history.
    pub(super) usual_percent: Option<f64>,
}

impl Excess {
    /// Compares the recent share of the outcomes that `lost` counts with that of all earlier hours.
    /// "Recent" means this hour, and also the previous one while this one has seen little mail.
    pub(super) fn find(hours: &Hours, now: UnixMs, lost: fn(&Outcomes) -> u64) -> Option<Self> {
        let current_hour = now.0 / HOUR_MS;
        let first_hour = [current_hour, current_hour.saturating_sub(1)]
            .into_iter()
            .find(|first_hour| finished_addresses(&sum(hours, first_hour..)) >= RECENT_MIN)?;

        let recent = sum(hours, first_hour..);
        let earlier = sum(hours, ..first_hour);
        let recent_share = share(lost(&recent), finished_addresses(&recent));
        let has_history = finished_addresses(&earlier) >= HISTORY_MIN;
        let usual_share = if has_history {
            Some(share(lost(&earlier), finished_addresses(&earlier)))
        } else {
            None
        };
        let limit =
            usual_share.map_or(DEFAULT_LOST_SHARE_MAX, |it| (LOST_FACTOR * it).max(LOST_SHARE_MIN));
        if recent_share <= limit {
            return None;
        }

        Some(Self {
            since: UnixMs(first_hour * HOUR_MS),
            percent: 100.0 * recent_share,
            usual_percent: usual_share.map(|usual_share| 100.0 * usual_share),
        })
    }
}
