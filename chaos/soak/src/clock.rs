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
/// The environment variable that names the leap file, which every process reads its clock from.
const VARIABLE: &str = "PPSW_TIME_LEAPS";
/// The size of the leap file, which leaves room for the leaps of the longest run.
const FILE_BYTES: u64 = 64 << 10;

// The leap file consists of 64-bit words: the length of a leap in seconds, the number of leaps so
// far, and then the real time of each leap in nanoseconds.
const WORD_BYTES: u64 = 8;
const LENGTH_OFFSET: u64 = 0;
const COUNT_OFFSET: u64 = WORD_BYTES;
const TIMES_OFFSET: u64 = 2 * WORD_BYTES;

/// Runs this program again, in a network namespace and with the clock that its children inherit.
pub(crate) fn run_again_with_fast_clock() -> ExitCode {
    let dir = tempfile::tempdir().unwrap();
    let library = dir.path().join("fast_time.so");
    preload::compile("fast_time.c", &library);

    let leaps = dir.path().join("leaps");
    let file = File::create(&leaps).unwrap();
    file.set_len(FILE_BYTES).unwrap();
    file.write_all_at(&LEAP.as_secs().to_ne_bytes(), LENGTH_OFFSET).unwrap();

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

    /// Advances the clock by [`LEAP`].
    pub(crate) fn leap(&mut self) {
        let real_time = SystemTime::UNIX_EPOCH.elapsed().unwrap() - self.skipped();
        let real_nanos = u64::try_from(real_time.as_nanos()).unwrap();
        let offset = TIMES_OFFSET + WORD_BYTES * u64::from(self.leaps);
        self.file.write_all_at(&real_nanos.to_ne_bytes(), offset).unwrap();

        self.leaps += 1;
        self.file.write_all_at(&u64::from(self.leaps).to_ne_bytes(), COUNT_OFFSET).unwrap();
    }

    /// Whether the next leap ends the day.
    pub(crate) fn is_evening(&self) -> bool {
        (self.leaps + 1).is_multiple_of(LEAPS_A_DAY)
    }

    /// Returns how far this clock is ahead of real time.
    pub(crate) fn skipped(&self) -> Duration {
        LEAP * self.leaps
    }
}
