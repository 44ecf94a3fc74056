//! The fast clock (`tests/shim/fast_time.c`).
//!
//! A clock that merely ran 2,000 times faster would leave Raft half a millisecond for an election.
//! So time passes normally while mail flows, and leaps in between.

use std::{
    fs::File,
    os::unix::fs::FileExt,
    process::{Command, ExitCode},
    time::{Duration, SystemTime},
};

use ppsw_tests::preload;

pub(crate) const LEAPS_A_DAY: u32 = 2;
const LEAP: Duration = Duration::from_secs(86_400 / LEAPS_A_DAY as u64);
/// Names the file with the leaps.
const VARIABLE: &str = "PPSW_TIME_LEAPS";
/// Leaves room for the leaps of the longest run.
const FILE_BYTES: u64 = 64 << 10;

/// Runs this program again, in a network namespace and with the clock that its children inherit.
pub(crate) fn run_again_with_fast_clock() -> ExitCode {
    let dir = tempfile::tempdir().unwrap();
    let (library, leaps) = (dir.path().join("fast_time.so"), dir.path().join("leaps"));
    preload::compile("fast_time.c", &library);
    let file = File::create(&leaps).unwrap();
    file.set_len(FILE_BYTES).unwrap();
    file.write_all_at(&LEAP.as_secs().to_ne_bytes(), 0).unwrap();
    let status = Command::new("unshare")
        .args(["--net", "sh", "-c", "ip link set lo up && exec \"$@\"", "sh"])
        .arg(std::env::current_exe().unwrap())
        .args(std::env::args_os().skip(1))
        .env("LD_PRELOAD", library)
        .env(VARIABLE, leaps)
        .status();
    let code = status.unwrap().code().and_then(|code| u8::try_from(code).ok());
    code.map_or(ExitCode::FAILURE, ExitCode::from)
}

/// Moves the time of this process and all its children.
pub(crate) struct Clock {
    file: File,
    leaps: u32,
}

impl Clock {
    /// Returns `None` if this process has the ordinary clock.
    pub(crate) fn of_this_process() -> Option<Self> {
        let file = File::options().write(true).open(std::env::var_os(VARIABLE)?).unwrap();
        Some(Self { file, leaps: 0 })
    }

    pub(crate) fn leap(&mut self) {
        let real = SystemTime::UNIX_EPOCH.elapsed().unwrap() - self.skipped();
        let real = u64::try_from(real.as_nanos()).unwrap();
        self.file.write_all_at(&real.to_ne_bytes(), 16 + 8 * u64::from(self.leaps)).unwrap();
        self.leaps += 1;
        self.file.write_all_at(&u64::from(self.leaps).to_ne_bytes(), 8).unwrap();
    }

    /// Whether the next leap ends the day.
    pub(crate) fn is_evening(&self) -> bool {
        (self.leaps + 1).is_multiple_of(LEAPS_A_DAY)
    }

    pub(crate) fn skipped(&self) -> Duration {
        LEAP * self.leaps
    }
}
