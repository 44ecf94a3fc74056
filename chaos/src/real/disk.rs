//! The disk and the clock of a node: a small tmpfs, and libraries that intercept calls of ppswd
//! to the C library.

use std::{
    collections::HashSet,
    fs::{self, File},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use rand::{Rng, RngExt as _, seq::SliceRandom};

use super::{HarnessError, process};
use crate::harm::{self, EntryId, Place, Segments};

/// Size of a node's disk. It holds the logs of all its partitions, a growing segment, and a
/// minute's mail.
const DISK_BYTES: u64 = 768 << 20;
/// Free space on a full disk.
const LEFT_BYTES: u64 = 256 << 10;
/// Number of entries of each log with flipped bits.
const FLIPPED_ENTRIES: usize = 20;

const DISK_SHIM: &str = include_str!("../../../tests/shim/disk.c");
const STALL_SHIM: &str = include_str!("../../shim/stall.c");
const CLOCK_SHIM: &str = include_str!("../../shim/clock.c");

/// The compiled libraries.
#[derive(Clone, Debug)]
pub(super) struct Shims {
    /// Their paths, in the form of `LD_PRELOAD`.
    libraries: String,
}

/// The disk and the clock that a node's process sees.
#[derive(Clone, Debug)]
pub(super) struct Disk {
    /// The mount point of the tmpfs: the node's `data` directory.
    pub(super) data: PathBuf,
    /// The file that tells the disk library which faults to inject.
    rules: PathBuf,
    /// The file that tells the clock library how many nanoseconds to add.
    offset: PathBuf,
}

impl Shims {
    /// Compiles the libraries into `dir`.
    pub(super) fn build(dir: &Path) -> Result<Self, HarnessError> {
        let mut libraries = Vec::new();
        for (name, source) in [("stall", STALL_SHIM), ("disk", DISK_SHIM), ("clock", CLOCK_SHIM)] {
            let from = dir.join(format!("{name}.c"));
            let to = dir.join(format!("{name}.so"));
            write(&from, source.as_bytes())?;
            process::run(
                Command::new("cc")
                    .args(["-std=gnu11", "-O1", "-shared", "-fPIC", "-o"])
                    .arg(&to)
                    .arg(&from)
                    .args(["-ldl", "-lpthread"]),
            )?;
            libraries.push(to.display().to_string());
        }
        Ok(Self { libraries: libraries.join(":") })
    }
}

impl Disk {
    /// Creates a healthy disk below `dir`. It is mounted in the harness's own mount namespace, and
    /// disappears with it.
    pub(super) fn create(dir: &Path) -> Result<Self, HarnessError> {
        let data = dir.join("data");
        fs::create_dir_all(&data).map_err(HarnessError::in_file(&data))?;
        let size = format!("size={DISK_BYTES},mode=700");
        process::run(
            Command::new("mount").args(["-t", "tmpfs", "-o", &size, "ppsw-chaos"]).arg(&data),
        )?;
        let disk = Self { rules: dir.join("disk.rules"), offset: dir.join("clock.offset"), data };
        disk.rules(&[])?;
        write(&disk.offset, &0_i64.to_ne_bytes())?;
        Ok(disk)
    }

    /// Unmounts the disk, which frees its memory.
    pub(super) fn unmount(&self) {
        let _ = process::run(Command::new("umount").arg("--lazy").arg(&self.data));
    }

    /// Environment variables for the node's process.
    pub(super) fn environment(&self, shims: &Shims) -> [String; 6] {
        [
            format!("LD_PRELOAD={}", shims.libraries),
            format!("PPSW_SHIM_DIR={}", self.data.display()),
            format!("PPSW_SHIM_CONTROL={}", self.rules.display()),
            "PPSW_SHIM_STRICT=1".to_owned(),
            format!("PPSW_STALL_WHILE={}", self.stall().display()),
            format!("PPSW_CLOCK_OFFSET={}", self.offset.display()),
        ]
    }

    /// Replaces the rules that describe the disk's faults. Without rules, the disk is healthy.
    pub(super) fn rules(&self, rules: &[&str]) -> Result<(), HarnessError> {
        let next = self.rules.with_extension("next");
        write(&next, (rules.join("\n") + "\n").as_bytes())?;
        fs::rename(&next, &self.rules).map_err(HarnessError::in_file(&self.rules))
    }

    /// Makes all syncs hang, or lets them finish.
    pub(super) fn hang(&self, hangs: bool) -> Result<(), HarnessError> {
        let path = self.stall();
        if hangs {
            write(&path, b"")?;
        } else if path.exists() {
            fs::remove_file(&path).map_err(HarnessError::in_file(&path))?;
        }
        Ok(())
    }

    /// Sets the wall clock this many seconds ahead, or back if negative.
    pub(super) fn set_clock(&self, seconds: i64) -> Result<(), HarnessError> {
        let path = &self.offset;
        // Write in place, because the file is mapped.
        let file = File::options().write(true).open(path).map_err(HarnessError::in_file(path))?;
        let nanoseconds = seconds.saturating_mul(1_000_000_000);
        file.write_all_at(&nanoseconds.to_ne_bytes(), 0).map_err(HarnessError::in_file(path))
    }

    /// Shrinks the disk until it is full.
    pub(super) fn fill(&self) -> Result<(), HarnessError> {
        let stats = rustix::fs::statvfs(&self.data)
            .map_err(|error| HarnessError::File { path: self.data.clone(), error: error.into() })?;
        let used = (stats.f_blocks - stats.f_bfree) * stats.f_frsize;
        self.resize(used + LEFT_BYTES)
    }

    /// Restores the size of the disk.
    pub(super) fn free(&self) -> Result<(), HarnessError> {
        self.resize(DISK_BYTES)
    }

    fn resize(&self, bytes: u64) -> Result<(), HarnessError> {
        let options = format!("remount,size={bytes}");
        process::run(Command::new("mount").args(["-o", &options]).arg(&self.data)).map(drop)
    }

    /// Flips bits in some older entries of the log. The node must be down. Leaves out the entries in
    /// `damaged`, and adds its own, so that each entry is intact on all nodes but one.
    pub(super) fn flip_bits(
        &self,
        rng: &mut impl Rng,
        damaged: &mut HashSet<EntryId>,
    ) -> Result<(), HarnessError> {
        let mut segments = self.segments()?;
        let mut places = harm::damageable(&segments);
        // Other nodes may lack the newest entries.
        places.truncate(places.len() / 2);
        places.shuffle(rng);
        places.retain(|place| !damaged.contains(&place.id));
        for Place { id, path, payload } in places.into_iter().take(FLIPPED_ENTRIES) {
            damaged.insert(id);
            let Some(segment) = segments.get_mut(&path) else { continue };
            for _ in 0..rng.random_range(1..=3) {
                segment[rng.random_range(payload.clone())] ^= 1 << rng.random_range(0..8);
            }
        }
        self.replace_segments(&segments)
    }

    /// Reads the segments of the log. If the node runs, those that it frees meanwhile are left out.
    pub(super) fn segments(&self) -> Result<Segments, HarnessError> {
        let mut segments = Segments::new();
        for path in self.log_files("seg")? {
            if let Ok(bytes) = fs::read(&path) {
                segments.insert(path, bytes);
            }
        }
        Ok(segments)
    }

    /// Makes these the only segments of the log. The node must be down.
    pub(super) fn replace_segments(&self, segments: &Segments) -> Result<(), HarnessError> {
        for path in self.log_files("seg")? {
            match segments.get(&path) {
                Some(bytes) => write(&path, bytes)?,
                None => {
                    fs::remove_file(&path).map_err(|error| HarnessError::File { path, error })?
                }
            }
        }
        Ok(())
    }

    fn log_files(&self, extension: &str) -> Result<Vec<PathBuf>, HarnessError> {
        let path = self.log();
        let files = fs::read_dir(&path).map_err(|error| HarnessError::File { path, error })?;
        let paths = files.flatten().map(|file| file.path());
        Ok(paths.filter(|path| path.extension().is_some_and(|it| it == extension)).collect())
    }

    /// Deletes the index files, so that the node reads every segment when it starts. It must be down.
    pub(super) fn lose_indexes(&self) -> Result<(), HarnessError> {
        for path in self.log_files("idx")? {
            fs::remove_file(&path).map_err(HarnessError::in_file(&path))?;
        }
        Ok(())
    }

    /// Deletes the local checkpoints, so that the node replays its log. It must be down.
    pub(super) fn lose_local_checkpoints(&self) -> Result<(), HarnessError> {
        let path = self.data.join("sled");
        fs::remove_dir_all(&path).map_err(|error| HarnessError::File { path, error })
    }

    /// Deletes the log.
    pub(super) fn lose_log(&self) -> Result<(), HarnessError> {
        let path = self.log();
        fs::remove_dir_all(&path).map_err(|error| HarnessError::File { path, error })
    }

    /// Keeps a copy of the log. The node must be down.
    pub(super) fn copy_log(&self) -> Result<(), HarnessError> {
        copy_files(&self.log(), &self.copy()).map_err(HarnessError::in_file(&self.copy()))
    }

    /// Replaces the log by the copy. The node must be down.
    pub(super) fn restore_log(&self) -> Result<(), HarnessError> {
        copy_files(&self.copy(), &self.log()).map_err(HarnessError::in_file(&self.log()))
    }

    /// Deletes what the node remembers of the logs of other nodes. The node must be down.
    pub(super) fn forget_peers(&self) -> Result<(), HarnessError> {
        write(&self.log().join("peers"), b"")
    }

    /// The file whose existence makes syncs hang.
    fn stall(&self) -> PathBuf {
        self.data.with_file_name("disk.hangs")
    }

    fn log(&self) -> PathBuf {
        self.data.join("log")
    }

    fn copy(&self) -> PathBuf {
        self.data.with_file_name("copy")
    }
}

/// Makes `to` a copy of the directory `from`, which has only files.
fn copy_files(from: &Path, to: &Path) -> std::io::Result<()> {
    if to.exists() {
        fs::remove_dir_all(to)?;
    }
    fs::create_dir(to)?;
    for file in fs::read_dir(from)? {
        let file = file?;
        fs::copy(file.path(), to.join(file.file_name()))?;
    }
    Ok(())
}

/// The rule for a slow disk.
pub(super) fn slow(delay: Duration) -> String {
    format!("syncs delay_ms={}", delay.as_millis())
}

pub(super) fn write(path: &Path, bytes: &[u8]) -> Result<(), HarnessError> {
    fs::write(path, bytes).map_err(HarnessError::in_file(path))
}
