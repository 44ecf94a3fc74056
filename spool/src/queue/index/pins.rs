//! The set of *pinned* log indexes: those of the oldest entry of each live message. The log cannot
//! be trimmed beyond the lowest one.
//!
//! Most indexes are pinned by only one message, so the set is a sparse bitmap.

use std::collections::BTreeMap;

/// Pinned indexes, with the number of pins of each.
#[derive(Clone, Debug, Default)]
pub(super) struct Pins {
    /// Blocks of 64 bits, by `index / 64`. Empty blocks are removed.
    blocks: BTreeMap<u64, u64>,
    /// The number of pins beyond the first, by log index. For example, a bounce has the same pin as
    /// the message that caused it.
    extra_counts: BTreeMap<u64, u32>,
}

impl Pins {
    pub(super) fn add(&mut self, index: u64) {
        let block = self.blocks.entry(index / 64).or_default();
        if *block & bit(index) == 0 {
            *block |= bit(index);
        } else {
            *self.extra_counts.entry(index).or_default() += 1;
        }
    }

    pub(super) fn remove(&mut self, index: u64) {
        if let Some(extra_pins) = self.extra_counts.get_mut(&index) {
            *extra_pins -= 1;
            if *extra_pins == 0 {
                self.extra_counts.remove(&index);
            }
        } else if let Some(block) = self.blocks.get_mut(&(index / 64)) {
            *block &= !bit(index);
            if *block == 0 {
                self.blocks.remove(&(index / 64));
            }
        }
    }

    /// The lowest pinned index.
    pub(super) fn first(&self) -> Option<u64> {
        let (number, block) = self.blocks.first_key_value()?;
        Some(number * 64 + u64::from(block.trailing_zeros()))
    }
}

/// Returns the mask of an index within its block.
const fn bit(index: u64) -> u64 {
    1 << (index % 64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_is_the_lowest_index_that_is_still_pinned() {
        let mut pins = Pins::default();
        assert_eq!(pins.first(), None);
        for index in [700, 64, 63, 63, 63, u64::MAX] {
            pins.add(index);
        }
        pins.remove(63);
        pins.remove(63);
        assert_eq!(pins.first(), Some(63));
        pins.remove(63);
        pins.remove(63);
        assert_eq!(pins.first(), Some(64));
        pins.remove(64);
        assert_eq!(pins.first(), Some(700));
        pins.remove(700);
        assert_eq!(pins.first(), Some(u64::MAX));
        pins.remove(u64::MAX);
        assert_eq!(pins.first(), None);
        assert!(pins.blocks.is_empty() && pins.extra_counts.is_empty());
    }
}
