//! The ids of nodes, partitions and messages.

use std::{fmt, str::FromStr};

/// A node's number. The control group assigns it, and never reuses it.
pub type NodeId = u64;

/// A partition's number: that of its home node. Group 0 is the control group.
pub type PartitionId = u32;

/// The highest node number that fits the two base 62 digits of a message id.
pub const NODE_IN_ID_MAX: u64 = 62 * 62 - 1;

/// Bits of a packed id for the second, and for the counter. Both are below 62^6.
const PART_BITS: u32 = 36;

/// Bits of a packed id for the number of the node, which is below 62^2.
const NODE_BITS: u32 = 12;

/// How much of an invalid id an error quotes.
const QUOTED_CHARS_MAX: usize = 40;

/// Id of a message: `tttttt-nnnnnn-pp` for second, counter and node, in base 62. Unique in the
/// cluster and never reused.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MessageId {
    /// Seconds since 1970.
    pub second: u64,
    /// Distinguishes the messages of one second and node. It is below 62^6.
    pub counter: u64,
    /// The node that accepted it; below 62^2.
    pub node: u16,
}

impl MessageId {
    /// The bits that [`Self::pack`] uses.
    pub const PACKED_BITS: u32 = 2 * PART_BITS + NODE_BITS;

    /// Whether the numbers fit into the digits of the text form. Entries with other ids are
    /// refused.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        let six_digits = 62_u64.pow(6);
        self.second < six_digits
            && self.counter < six_digits
            && u64::from(self.node) <= NODE_IN_ID_MAX
    }

    /// Returns a number that sorts like the id, which must be [writable](Self::is_writable).
    /// Checkpoints contain these numbers.
    #[must_use]
    pub fn pack(self) -> u128 {
        let second_and_counter = u128::from(self.second) << PART_BITS | u128::from(self.counter);
        second_and_counter << NODE_BITS | u128::from(self.node)
    }

    /// Reverses [`Self::pack`]. Higher bits are ignored.
    #[must_use]
    pub const fn unpack(packed: u128) -> Self {
        Self {
            second: low_bits(packed >> (NODE_BITS + PART_BITS), PART_BITS),
            counter: low_bits(packed >> NODE_BITS, PART_BITS),
            // The value has twelve bits.
            node: low_bits(packed, NODE_BITS) as u16,
        }
    }
}

const fn low_bits(value: u128, bits: u32) -> u64 {
    // The result has at most 64 bits.
    (value & ((1 << bits) - 1)) as u64
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = *b"000000-000000-00";
        write_base62(self.second, &mut text[..6]);
        write_base62(self.counter, &mut text[7..13]);
        write_base62(u64::from(self.node), &mut text[14..]);
        // The text contains only digits, letters and hyphens.
        f.write_str(str::from_utf8(&text).unwrap_or_default())
    }
}

impl fmt::Debug for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The text is not a message id.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a message id; expected the form 1abcDE-000001-02")]
pub struct BadMessageId(String);

impl FromStr for MessageId {
    type Err = BadMessageId;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        parse_id(text).ok_or_else(|| BadMessageId(text.chars().take(QUOTED_CHARS_MAX).collect()))
    }
}

fn parse_id(text: &str) -> Option<MessageId> {
    let mut parts = text.split('-');
    let second = parse_part(parts.next()?, 6)?;
    let counter = parse_part(parts.next()?, 6)?;
    let node = parse_part(parts.next()?, 2)?;
    if parts.next().is_some() {
        return None;
    }
    Some(MessageId { second, counter, node: u16::try_from(node).ok()? })
}

/// Parses a number that must have exactly this many digits.
fn parse_part(text: &str, digits: usize) -> Option<u64> {
    if text.len() == digits { parse_base62(text) } else { None }
}

const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// Fills `out` with the last digits of `value`.
fn write_base62(mut value: u64, out: &mut [u8]) {
    for slot in out.iter_mut().rev() {
        // Below 62, so the cast is exact.
        *slot = DIGITS[(value % 62) as usize];
        value /= 62;
    }
}

fn parse_base62(text: &str) -> Option<u64> {
    text.bytes().try_fold(0_u64, |value, byte| {
        let digit = DIGITS.iter().position(|d| *d == byte)?;
        value.checked_mul(62)?.checked_add(digit as u64)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_survives_its_text_form_and_sorts_by_time() {
        let early = MessageId { second: 1_700_000_000, counter: 61, node: 2 };
        let late = MessageId { second: 1_700_000_000, counter: 62, node: 1 };
        assert_eq!(early.to_string().parse(), Ok(early));
        assert!(early < late && early.to_string() < late.to_string());
        assert!("1abcDE-00000-02".parse::<MessageId>().is_err());
        assert!("1abcDE-000001-02-".parse::<MessageId>().is_err());
    }
}
