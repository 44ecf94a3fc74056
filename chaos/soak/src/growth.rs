//! Decides whether a series of daily values has levelled off.

use std::fmt;

/// The peaks of two periods, which are a third of the run apart.
#[derive(Debug)]
pub(crate) struct Trend {
    middle: u64,
    end: u64,
    pub(crate) grows: bool,
}

/// Compares the last sixth of the run with the sixth after its middle. Something that grows
/// steadily from nothing is half as large again by then; a tenth and `noise` are tolerated.
pub(crate) fn judge(values: &[u64], noise: u64) -> Trend {
    let middle = peak_in_sixth(values, 3);
    let end = peak_in_sixth(values, 5);
    let tolerated = middle + middle / 10 + noise;
    Trend { middle, end, grows: end > tolerated }
}

/// Returns the highest value in one sixth of the run. Sixths are numbered from 0.
fn peak_in_sixth(values: &[u64], sixth: usize) -> u64 {
    let start = values.len() * sixth / 6;
    let end = values.len() * (sixth + 1) / 6;
    values[start..end].iter().copied().max().unwrap_or(0)
}

impl fmt::Display for Trend {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = if self.grows { "GROWS" } else { "level" };
        write!(out, "{:>9} after two thirds, {:>9} at the end: {word}", self.middle, self.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_growth_counts() {
        let grows = |value: fn(u64) -> u64| judge(&Vec::from_iter((0..90).map(value)), 5).grows;
        assert!(grows(|day| 100 + 2 * day));
        assert!(!grows(|day| 100 * day.min(35)));
        assert!(!grows(|day| 100 * (day % 14)));
    }
}
