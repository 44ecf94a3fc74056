//! The clock of a node, which leaps to the moments that a scenario names (`tests/shim/fast_time.c`).
//!
//! Each leap makes up for the real time that has passed, so a slow machine sees the same times as a
//! fast one.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::Path,
    process::Command,
    time::UNIX_EPOCH,
};

use crate::release::Release;

const DAY_SECONDS: u64 = 24 * 3_600;

/// The verdict counts mail by the hours of the clock, so each run begins at the same time of day.
const START_OF_RUN_SECONDS: u64 = 10 * 3_600;

/// The position of the number of leaps in their file. Each leap is one second long.
const COUNT_POSITION: u64 = 8;

pub(super) struct Clock {
    file: File,
    /// The Unix time at which the run begins for the node.
    start: u64,
    /// The number of seconds by which the node is ahead of the machine.
    ahead: u64,
}

impl Clock {
    /// Makes a clock in the folder of a run.
    pub(super) fn start(dir: &Path) -> Self {
        // The last field leaves the times of files as they are.
        let fields = [1, 0, u64::MAX >> 1].map(u64::to_ne_bytes);
        fs::write(dir.join("leaps"), fields.concat()).unwrap();
        let file = File::options().write(true).open(dir.join("leaps")).unwrap();
        let start = real_time().next_multiple_of(DAY_SECONDS) + START_OF_RUN_SECONDS;
        let mut clock = Self { file, start, ahead: 0 };
        clock.leap_to(0);
        clock
    }

    /// Returns the second of the run.
    pub(super) fn now(&self) -> u64 {
        real_time() + self.ahead - self.start
    }

    /// Moves forward to this second of the run, unless it has passed already.
    pub(super) fn leap_to(&mut self, second: u64) {
        self.ahead = self.ahead.max(self.start + second - real_time());
        self.file.write_all_at(&self.ahead.to_ne_bytes(), COUNT_POSITION).unwrap();
    }
}

/// Returns a release whose programs follow the clock in `dir`. `library` is the compiled shim.
pub(super) fn with_clock(release: &Release, library: &Path, dir: &Path) -> Release {
    let programs = dir.join("programs");
    fs::create_dir(&programs).unwrap();
    for name in ["ppswd", "ppswctl"] {
        let script = format!(
            "#!/bin/sh\nLD_PRELOAD='{}' PPSW_TIME_LEAPS='{}' exec '{}' \"$@\"\n",
            library.display(),
            dir.join("leaps").display(),
            release.programs.join(name).display()
        );
        // If this process wrote the script, a child that another thread is starting could still have
        // it open, and the kernel would refuse to run it.
        let draft = programs.join("draft");
        fs::write(&draft, script).unwrap();
        let installed = Command::new("install").arg(draft).arg(programs.join(name)).status();
        assert!(installed.unwrap().success());
    }
    Release { name: release.name.clone(), programs, files: release.files.clone() }
}

fn real_time() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs()
}
