//! Lets the clocks of a cluster skip a fixed waiting time (`tests/shim/fast_time.c`).

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    time::{Duration, UNIX_EPOCH},
};

use tempfile::TempDir;

use crate::preload;

/// One leap of the calendar and of the monotonic clock.
pub struct Leap {
    dir: TempDir,
}

impl Leap {
    pub fn of(length: Duration) -> Self {
        let dir = tempfile::tempdir().unwrap();
        preload::compile("fast_time.c", &dir.path().join("fast_time.so"));
        // The length of a leap, the number of leaps so far, and the time of the first.
        let fields = [length.as_secs(), 0, 0].map(u64::to_ne_bytes);
        fs::write(dir.path().join("leaps"), fields.concat()).unwrap();
        Self { dir }
    }

    /// Returns the environment variables of the processes that take part.
    pub fn environment(&self) -> [(&'static str, String); 2] {
        let path = |name| self.dir.path().join(name).display().to_string();
        [("LD_PRELOAD", path("fast_time.so")), ("PPSW_TIME_LEAPS", path("leaps"))]
    }

    /// Moves the clocks forward. Leases end with that, so leaders may change for a moment.
    pub fn happen(&self) {
        let file = File::options().write(true).open(self.dir.path().join("leaps")).unwrap();
        let now = u64::try_from(UNIX_EPOCH.elapsed().unwrap().as_nanos()).unwrap();
        file.write_all_at(&now.to_ne_bytes(), 16).unwrap();
        file.write_all_at(&1_u64.to_ne_bytes(), 8).unwrap();
    }
}
