//! A disk in memory with a volatile cache, power cuts and errors, for tests and simulations.
//!
//! Each file, and the directory, exists twice: as reads see it, and as it is on the medium. A sync
//! makes the two equal. A power cut keeps a random part of what was not synced.
//!
//! Operations that change the disk are numbered, so that a test can inject a [`DiskFault`] at any
//! of them. A *life* is one run of the simulated process, between two restarts.
//!
//! To simulate a crash of the process, a test calls [`SimDisk::stop`], and continues with the disk
//! from [`SimDisk::next_life`]. Data that was not synced is then still readable. Calling
//! [`SimDisk::power_cut`] in between simulates a crash of the whole machine.

mod file;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
};

use ppsw_base::MutexExt as _;
use rand::{RngExt as _, SeedableRng, rngs::StdRng};

use self::file::File;
use super::{Disk, DiskFile};

/// Deliberate faults of the disk, to check that the tests notice them.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lies {
    /// `sync_data` does nothing.
    pub sync_data: bool,
    /// `sync_dir` does nothing.
    pub sync_dir: bool,
}

/// Fault to inject at a chosen disk operation.
#[derive(Clone, Copy, Debug)]
pub enum DiskFault {
    /// The machine stops in the middle of the operation; all later ones fail without effect.
    Stop,
    /// The operation fails with EIO.
    Error,
    /// This many operations in a row fail with ENOSPC if they may need space. Then the disk works
    /// again.
    Full(u64),
}

/// Whether a changing operation needs space.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    /// Never fails on a full disk, because it frees space.
    Nothing,
    Space,
}

/// A change of the directory.
#[derive(Clone)]
enum DirOp {
    /// Gives a path to the file at this position in `World::files`.
    Create(PathBuf, usize),
    Rename(PathBuf, PathBuf),
    Remove(PathBuf),
}

/// The state of the disk, which outlives the simulated processes.
struct World {
    /// Every file that was ever created. Like an inode, a file outlives its name, because it may
    /// still be open, and a power cut may undo its removal.
    files: Vec<File>,
    /// The directory as reads see it: the position in `files` for each path.
    names: BTreeMap<PathBuf, usize>,
    /// The directory as it would be after a power cut.
    durable_names: BTreeMap<PathBuf, usize>,
    /// Changes of the directory that were not synced, oldest first.
    unsynced_dir_ops: Vec<DirOp>,
    /// Number of the current process. Handles of an earlier one have no effect.
    life: u64,
    stopped: bool,
    /// No block is free.
    full: bool,
    /// The fault to inject, and the number of the operation at which it happens.
    fault: Option<(u64, DiskFault)>,
    /// Number of changing operations so far.
    operations: u64,
    /// This many of the next reads fail with EIO.
    failing_reads: u64,
    /// Number of operations that found the disk full.
    times_full: u64,
    /// Maximum size of all files together.
    capacity: u64,
    lies: Lies,
    rng: StdRng,
}

/// The disk as one process sees it.
#[derive(Clone)]
pub struct SimDisk {
    world: Arc<Mutex<World>>,
    life: u64,
}

struct SimFile {
    disk: SimDisk,
    /// The position of the file in `World::files`.
    id: usize,
}

/// How much of an operation to carry out.
enum Extent {
    All,
    /// The operation has met an injected fault. A write or a sync does a random part of its work,
    /// whereas an operation that cannot be divided, such as a removal, takes full effect.
    Part,
}

/// Converts an offset to a position in memory. Saturates on machines with less than 64 bits.
fn to_usize(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}

fn eio() -> io::Error {
    io::Error::other("simulated EIO")
}

impl SimDisk {
    /// An empty disk. `seed` determines what survives power cuts and faults.
    #[must_use]
    pub fn new(seed: u64, lies: Lies) -> Self {
        let world = World {
            files: Vec::new(),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            unsynced_dir_ops: Vec::new(),
            life: 0,
            stopped: false,
            full: false,
            fault: None,
            operations: 0,
            failing_reads: 0,
            times_full: 0,
            capacity: 1 << 30,
            lies,
            rng: StdRng::seed_from_u64(seed),
        };
        Self { world: Arc::new(Mutex::new(world)), life: 0 }
    }

    /// A disk with these files.
    pub fn with(files: BTreeMap<PathBuf, Vec<u8>>) -> Self {
        let disk = Self::new(0, Lies::default());
        let mut world = disk.world();
        for (path, bytes) in files {
            let id = world.files.len();
            world.files.push(File::synced(bytes));
            world.names.insert(path.clone(), id);
            world.durable_names.insert(path, id);
        }
        drop(world);
        disk
    }

    /// All files, with the content that reads see.
    pub fn files(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let world = self.world();
        world
            .names
            .iter()
            .map(|(path, id)| (path.clone(), world.files[*id].cached.clone()))
            .collect()
    }

    /// Injects a fault at the `after`th changing operation from now.
    ///
    /// Counting starts at 1, which is the next operation. This replaces any earlier fault.
    pub fn fault(&self, after: u64, fault: DiskFault) {
        let mut world = self.world();
        world.fault = Some((world.operations + after, fault));
    }

    /// Makes the next `count` reads fail with EIO.
    pub fn fail_reads(&self, count: u64) {
        self.world().failing_reads = count;
    }

    /// Content of a file, as reads see it.
    pub fn content(&self, path: &Path) -> Vec<u8> {
        let world = self.world();
        world.files[world.names[path]].cached.clone()
    }

    /// Replaces the content of a file, in the cache and on the medium.
    pub fn replace(&self, path: &Path, content: &[u8]) {
        let mut world = self.world();
        let id = world.names[path];
        world.files[id] = File::synced(content.to_vec());
    }

    /// Sets the maximum size of all files together.
    ///
    /// Only `allocate` enforces this limit. To make writes and new files fail too, use
    /// [`Self::fill`].
    pub fn limit(&self, capacity: u64) {
        self.world().capacity = capacity;
    }

    /// Number of operations that found the disk full.
    pub fn met_full(&self) -> u64 {
        self.world().times_full
    }

    /// Cancels a fault that has not happened yet.
    pub fn no_trouble(&self) {
        self.world().fault = None;
    }

    /// Whether the injected fault has happened. The process may not have noticed it yet.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        let world = self.world();
        world.fault.is_some_and(|(at, _)| at <= world.operations)
    }

    /// Stops the process, as if killed: it can change nothing any more.
    pub fn stop(&self) {
        self.world().stopped = true;
    }

    /// Makes the disk full, so that no file can grow or be created; or ends that.
    pub fn fill(&self, full: bool) {
        self.world().full = full;
    }

    /// Starts a new process, which finds the page cache of the old one.
    #[must_use]
    pub fn next_life(&self) -> Self {
        let mut world = self.world();
        world.life += 1;
        world.stopped = false;
        world.fault = None;
        Self { world: Arc::clone(&self.world), life: world.life }
    }

    /// Cuts the power: the cache is lost, and an arbitrary part of the data that was not synced has
    /// reached the medium.
    pub fn power_cut(&self) {
        let mut world = self.world();
        let world = &mut *world;
        // A journalling file system stores directory operations in order, so one can survive only
        // if all earlier ones do.
        let surviving = world.rng.random_range(0..=world.unsynced_dir_ops.len());
        let operations: Vec<DirOp> = world.unsynced_dir_ops.drain(..).take(surviving).collect();
        for operation in operations {
            operation.apply(&mut world.durable_names);
        }
        world.names.clone_from(&world.durable_names);
        for file in &mut world.files {
            file.power_cut(&mut world.rng);
        }
    }

    /// Flips a bit, in the cache and on the medium.
    pub fn flip(&self, path: &Path, byte: usize, bit: u8) {
        let mut world = self.world();
        let id = world.names[path];
        let file = &mut world.files[id];
        file.cached[byte] ^= 1 << bit;
        file.durable.clone_from(&file.cached);
        file.pending.clear();
    }

    /// Locks the state. A poisoned lock is fine: only a broken test panics while it holds the lock.
    fn world(&self) -> MutexGuard<'_, World> {
        self.world.locked()
    }

    /// Runs a changing operation that may need space, or injects the fault that is due.
    fn change<T>(
        &self,
        operation: impl FnOnce(&mut World, Extent) -> io::Result<T>,
    ) -> io::Result<T> {
        self.change_needing(Need::Space, operation)
    }

    /// Runs a changing operation, or injects the fault that is due. Half of the operations that
    /// meet a fault still take partial effect, and the injected error replaces their result.
    fn change_needing<T>(
        &self,
        need: Need,
        operation: impl FnOnce(&mut World, Extent) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut world = self.world();
        // The threads of a "killed" process may still be running in the test. They must not change
        // the files that its successor uses.
        if world.life != self.life || world.stopped {
            return Err(eio());
        }

        world.operations += 1;
        match world.fault {
            Some((at, DiskFault::Full(count))) => {
                let full = (at..at + count).contains(&world.operations) && need == Need::Space;
                if !full {
                    return operation(&mut world, Extent::All);
                }
                world.times_full += 1;
                if world.rng.random() {
                    let _ = operation(&mut world, Extent::Part);
                }
                Err(io::ErrorKind::StorageFull.into())
            }
            Some((at, fault)) if at == world.operations => {
                if world.rng.random() {
                    let _ = operation(&mut world, Extent::Part);
                }
                world.stopped = matches!(fault, DiskFault::Stop);
                Err(eio())
            }
            _ => operation(&mut world, Extent::All),
        }
    }
}

impl DirOp {
    fn apply(self, names: &mut BTreeMap<PathBuf, usize>) {
        match self {
            Self::Create(path, id) => {
                names.insert(path, id);
            }
            Self::Rename(from, to) => {
                if let Some(id) = names.remove(&from) {
                    names.insert(to, id);
                }
            }
            Self::Remove(path) => {
                names.remove(&path);
            }
        }
    }
}

impl World {
    /// Size of all files together.
    fn used_bytes(&self) -> u64 {
        self.names.values().map(|&id| self.files[id].cached.len() as u64).sum()
    }

    /// Keeps an atomic operation, such as a rename, from taking effect when it meets an injected
    /// [`DiskFault::Full`]. With other faults, it may take effect although it reports an error.
    fn require_whole(&self, extent: &Extent) -> io::Result<()> {
        if matches!(extent, Extent::Part) && matches!(self.fault, Some((_, DiskFault::Full(_)))) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn change_dir(&mut self, operation: DirOp) {
        self.unsynced_dir_ops.push(operation.clone());
        operation.apply(&mut self.names);
    }
}

impl DiskFile for SimFile {
    fn write_at(&self, offset: u64, bufs: &[&[u8]]) -> io::Result<()> {
        self.disk.change(|world, extent| {
            let mut bytes = bufs.concat();
            if matches!(extent, Extent::Part) {
                let surviving = world.rng.random_range(0..=bytes.len());
                bytes.truncate(surviving);
            }
            let end = to_usize(offset).saturating_add(bytes.len());
            if world.full && end > world.files[self.id].cached.len() {
                return Err(io::ErrorKind::StorageFull.into());
            }
            world.files[self.id].write(to_usize(offset), &bytes);
            Ok(())
        })
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let mut world = self.disk.world();
        if world.failing_reads > 0 {
            world.failing_reads -= 1;
            return Err(eio());
        }
        let at = to_usize(offset);
        let bytes = world.files[self.id].cached.get(at..at + buf.len());
        buf.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.disk.change(|world, extent| {
            let World { files, rng, lies, .. } = world;
            let file = &mut files[self.id];
            match extent {
                Extent::All if lies.sync_data => {}
                Extent::All => file.sync(),
                // After a failed sync, the cache keeps the data and treats it as clean.
                Extent::Part => file.persist_some(rng),
            }
            Ok(())
        })
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.world().files[self.id].cached.len() as u64)
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.disk.change(|world, _| {
            let used_bytes = world.used_bytes();
            let cached = &mut world.files[self.id].cached;
            let len = cached.len().max(to_usize(bytes));
            let growth = (len - cached.len()) as u64;
            if (world.full && growth > 0) || used_bytes + growth > world.capacity {
                world.times_full += 1;
                return Err(io::ErrorKind::StorageFull.into());
            }
            cached.resize(len, 0);
            Ok(())
        })
    }

    fn shorten(&self, bytes: u64) -> io::Result<()> {
        self.disk.change_needing(Need::Nothing, |world, _| {
            let World { files, rng, .. } = world;
            files[self.id].shorten(to_usize(bytes), rng);
            Ok(())
        })
    }
}

impl Disk for SimDisk {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let id = self.world().names.get(path).copied();
        let id = id.ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(SimFile { disk: self.clone(), id }))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.change(|world, extent| {
            world.require_whole(&extent)?;
            if world.names.contains_key(path) {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            if world.full {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let id = world.files.len();
            world.files.push(File::default());
            world.change_dir(DirOp::Create(path.to_owned(), id));
            Ok(Arc::new(SimFile { disk: self.clone(), id }) as Arc<dyn DiskFile>)
        })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.change(|world, extent| {
            world.require_whole(&extent)?;
            world.names.get(from).ok_or(io::ErrorKind::NotFound)?;
            world.change_dir(DirOp::Rename(from.to_owned(), to.to_owned()));
            Ok(())
        })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.change_needing(Need::Nothing, |world, _| {
            world.names.get(path).ok_or(io::ErrorKind::NotFound)?;
            world.change_dir(DirOp::Remove(path.to_owned()));
            Ok(())
        })
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let world = self.world();
        let paths_in_dir = world.names.keys().filter(|path| path.parent() == Some(dir));
        let names = paths_in_dir.filter_map(|path| path.file_name());
        Ok(names.map(|name| name.to_string_lossy().into_owned()).collect())
    }

    fn create_dir(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        self.change(|world, extent| {
            if world.lies.sync_dir {
                return Ok(());
            }
            let all = world.unsynced_dir_ops.len();
            let surviving = match extent {
                Extent::All => all,
                Extent::Part => world.rng.random_range(0..=all),
            };
            let operations: Vec<DirOp> = world.unsynced_dir_ops.drain(..surviving).collect();
            for operation in operations {
                operation.apply(&mut world.durable_names);
            }
            Ok(())
        })
    }

    fn free_bytes(&self, _dir: &Path) -> io::Result<u64> {
        let world = self.world();
        Ok(if world.full { 0 } else { world.capacity.saturating_sub(world.used_bytes()) })
    }
}
