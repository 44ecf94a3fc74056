//! The factor by which all deadlines of tests grow on a slow or busy machine.

use std::{env, sync::LazyLock, time::Duration};

static FACTOR: LazyLock<f64> = LazyLock::new(|| {
    let text = env::var_os("PPSW_PATIENCE").unwrap_or_else(|| "1".into());
    let factor = text.to_string_lossy().parse().unwrap_or(f64::NAN);
    assert!(
        (1.0..=100.0).contains(&factor),
        "expected a number from 1 to 100 in PPSW_PATIENCE, found {text:?}"
    );
    factor
});

/// Multiplies a time limit by `PPSW_PATIENCE`.
///
/// # Panics
/// The variable is set, but not to a number from 1 to 100.
pub fn patient(limit: Duration) -> Duration {
    limit.mul_f64(*FACTOR)
}
