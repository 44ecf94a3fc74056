//! Sizes of messages around the limits at which the relay changes its way.

use rand::{Rng, RngExt as _};

const KIB: usize = 1 << 10;

/// The largest body inside an entry, and the size of a chunk. Members of a list share one
/// transaction above the latter.
const SMALL_LIMITS: [usize; 2] = [128 * KIB, 256 * KIB];

/// The largest entry (3 MiB), its half and its third, which two or three copies fill together, and
/// the largest copy that released versions put into an outcome (2 MiB).
const LARGE_LIMITS: [usize; 4] = [1024 * KIB, 1536 * KIB, 2048 * KIB, 3072 * KIB];

/// More than the relay adds to a message: trace fields, the fields of a list, a footer.
const MARGIN: usize = 2 * KIB;

/// Chooses a size. Most are small, and one in `large_one_in` has megabytes.
pub(crate) fn choose(rng: &mut impl Rng, large_one_in: u32) -> usize {
    let limit = if rng.random_ratio(1, large_one_in) {
        LARGE_LIMITS[rng.random_range(0..LARGE_LIMITS.len())]
    } else if rng.random_ratio(1, 8) {
        SMALL_LIMITS[usize::from(rng.random_ratio(1, 3))]
    } else {
        return rng.random_range(100..8_000);
    };
    // Some hit the limit to the byte.
    let margin = if rng.random_ratio(1, 4) { 1 } else { MARGIN };
    rng.random_range(limit - margin..=limit + margin)
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;

    #[test]
    fn sizes_lie_below_at_and_above_every_limit() {
        let mut rng = StdRng::seed_from_u64(1);
        let sizes: Vec<_> = (0..20_000).map(|_| choose(&mut rng, 40)).collect();
        for limit in SMALL_LIMITS.into_iter().chain(LARGE_LIMITS) {
            for range in [limit - MARGIN..limit, limit..limit + 1, limit + 1..limit + MARGIN] {
                assert!(sizes.iter().any(|size| range.contains(size)), "{range:?}");
            }
        }
    }
}
