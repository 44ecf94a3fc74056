//! Judges the wall clock of a node by those of the other members.

/// Clocks that differ by more milliseconds than this disagree. Nothing in the cluster needs a closer match.
pub(crate) const FAR_MS: u64 = 60_000;

/// The verdict of a comparison on this node's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Verdict {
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
    /// `None`: too few have answered to decide, but nobody disagrees.
    pub(crate) verdict: Option<Verdict>,
    /// How far this node's clock is ahead of the median.
    pub(crate) offset_ms: i64,
}

/// `ahead` says how far this node's clock is ahead of each other member that has answered.
pub(crate) fn compare(ahead: &[i64], members: usize) -> Comparison {
    let mut all: Vec<i64> = ahead.iter().copied().chain([0]).collect();
    all.sort_unstable();
    let near = |time: i64| all.iter().filter(|other| other.abs_diff(time) <= FAR_MS).count();
    let has_majority = |time: i64| 2 * near(time) > members;
    let verdict = if has_majority(0) {
        Some(Verdict::Confirmed)
    } else if ahead.iter().copied().any(has_majority) {
        Some(Verdict::Wrong)
    } else {
        (near(0) < all.len()).then_some(Verdict::InDoubt)
    };
    Comparison { verdict, offset_ms: all[(all.len() - 1) / 2].midpoint(all[all.len() / 2]) }
}

#[cfg(test)]
mod tests {
    use super::{Verdict::*, *};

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
