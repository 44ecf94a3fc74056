//! Judges the wall clock of a node by those of the other members.

/// Clocks that differ by more than this disagree. Nothing in the cluster needs a closer match.
pub(crate) const SKEW_MAX_MS: u64 = 60_000;

/// The verdict of a comparison on this node's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ClockVerdict {
    /// A majority of the members has about the same time.
    Confirmed,
    /// A majority agrees on another time.
    Wrong,
    /// No time has a majority, or there was no comparison yet.
    #[default]
    InDoubt,
}

/// The result of one comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Comparison {
    /// This is `None` if nobody disagrees, but too few members have answered to decide.
    pub(crate) verdict: Option<ClockVerdict>,
    /// How far this node's clock is ahead of the median.
    pub(crate) offset_ms: i64,
}

/// Compares the clocks of a cluster that has `members` nodes. `ahead` holds the milliseconds by
/// which this node's clock is ahead of each other member that has answered.
pub(crate) fn compare(ahead: &[i64], members: usize) -> Comparison {
    // This node takes part with an offset of 0.
    let mut offsets: Vec<i64> = ahead.iter().copied().chain([0]).collect();
    offsets.sort_unstable();

    let majority = members / 2 + 1;
    let agreeing = count_near(&offsets, 0);
    let verdict = if agreeing >= majority {
        Some(ClockVerdict::Confirmed)
    } else if ahead.iter().any(|offset| count_near(&offsets, *offset) >= majority) {
        Some(ClockVerdict::Wrong)
    } else if agreeing < offsets.len() {
        Some(ClockVerdict::InDoubt)
    } else {
        None
    };

    let lower_median = offsets[(offsets.len() - 1) / 2];
    let upper_median = offsets[offsets.len() / 2];
    Comparison { verdict, offset_ms: lower_median.midpoint(upper_median) }
}

/// Counts the clocks that agree with the one at `offset`.
fn count_near(offsets: &[i64], offset: i64) -> usize {
    offsets.iter().filter(|other| other.abs_diff(offset) <= SKEW_MAX_MS).count()
}

#[cfg(test)]
mod tests {
    use super::{ClockVerdict::*, *};

    #[test]
    fn only_a_majority_decides() {
        const HOUR: i64 = 3_600_000;
        for (ahead, members, verdict, offset_ms) in [
            (&[][..], 1, Some(Confirmed), 0),
            (&[10, -HOUR], 3, Some(Confirmed), 0),
            (&[9_000, 9_100], 3, Some(Confirmed), 9_000),
            (&[HOUR, HOUR + 10], 3, Some(Wrong), HOUR),
            (&[-HOUR, -HOUR, -HOUR, 0], 5, Some(Wrong), -HOUR),
            (&[HOUR], 3, Some(InDoubt), HOUR / 2),
            (&[HOUR, 2 * HOUR], 3, Some(InDoubt), HOUR),
            (&[], 3, None, 0),
            (&[4], 5, None, 2),
        ] {
            assert_eq!(compare(ahead, members), Comparison { verdict, offset_ms }, "{ahead:?}");
        }
    }
}
