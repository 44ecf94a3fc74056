//! Finds a flipped bit by the checksum of its record.
//!
//! CRC32C is linear: a wrong bit changes it by an amount that depends only on the bit's distance
//! from the end. In data of up to 2^31 bits, no two bits have the same effect, and no two wrong
//! bits together have the effect of a third.

use std::ops::Range;

/// The polynomial of CRC32C, with the lowest bit first.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// Searches `bits` for the one that changes the checksum of some data by `difference`. Bits are
/// counted backwards from the end of the data.
pub(super) fn find(difference: u32, bits: Range<usize>) -> Option<usize> {
    let mut effect = POLYNOMIAL;
    for bit in 0..bits.end {
        if effect == difference && bit >= bits.start {
            return Some(bit);
        }
        // One step of the CRC register gives the effect of the bit that is one further from the
        // end.
        effect = (effect >> 1) ^ if effect & 1 == 0 { 0 } else { POLYNOMIAL };
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_each_bit_where_it_is_searched() {
        let data: Vec<u8> = (0..40).collect();
        let right = crc32c::crc32c_append(7, &data);
        let bits = data.len() * 8;
        for from_end in 0..bits {
            let bit = bits - 1 - from_end;
            let mut wrong = data.clone();
            wrong[bit / 8] ^= 1 << (bit % 8);
            let difference = right ^ crc32c::crc32c_append(7, &wrong);
            assert_eq!(find(difference, 0..bits), Some(from_end));
            assert_eq!(find(difference, from_end + 1..bits), None);
            assert_eq!(find(difference, 0..from_end), None);
        }
    }
}
