//! Measures what a load costs: CPU time, writes, syncs, memory.

use std::{
    fs,
    sync::mpsc::{RecvTimeoutError, channel},
    time::{Duration, Instant},
};

use super::{Server, Syncs};
use crate::process::{Guard, cpu_time};

/// Unit in which the kernel counts CPU time.
const TICK_MS: u64 = 10;
/// Unit of `/sys/block/*/stat`, whatever sectors the device has.
const SECTOR_BYTES: u64 = 512;

/// A running measurement.
pub struct Meter<'a> {
    syncs: &'a Syncs,
    sinks: &'a [Guard],
    before: Reading,
}

/// Cost of a run.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// CPU time of the machine, without that of the load and of the sink.
    pub cpu: Duration,
    /// CPU time of the load and of the sink.
    pub harness_cpu: Duration,
    /// Bytes that block devices wrote, including journals and logs.
    pub written_bytes: u64,
    pub syncs: u64,
    /// Memory of the server's processes at the end. Shared memory counts once.
    pub memory_bytes: u64,
}

#[derive(Clone, Copy)]
struct Reading {
    busy: Duration,
    load: Duration,
    sink: Duration,
    written_bytes: u64,
    syncs: u64,
}

impl<'a> Meter<'a> {
    /// Starts a measurement, after the kernel has written the buffers of other programs.
    pub fn begin(sinks: &'a [Guard], syncs: &'a Syncs) -> Self {
        rustix::fs::sync();
        Self { syncs, sinks, before: Reading::take(sinks, syncs) }
    }

    /// Ends the measurement. `processes` are those whose memory counts.
    pub fn end(self, processes: &[u32]) -> Cost {
        // Read the CPU time first, because the rest costs some.
        let busy = Reading::take(self.sinks, self.syncs);
        rustix::fs::sync();
        let after = Reading::take(self.sinks, self.syncs);
        let harness = |reading: Reading| reading.load + reading.sink;
        let of = |reading: Reading| reading.busy.saturating_sub(harness(reading));
        Cost {
            cpu: of(busy).saturating_sub(of(self.before)),
            harness_cpu: harness(busy).saturating_sub(harness(self.before)),
            written_bytes: after.written_bytes - self.before.written_bytes,
            syncs: busy.syncs - self.before.syncs,
            memory_bytes: memory_of(processes),
        }
    }
}

impl Reading {
    fn take(sinks: &[Guard], syncs: &Syncs) -> Self {
        Self {
            busy: busy(),
            load: own_time(),
            sink: sinks.iter().map(|sink| cpu_time(sink.pid())).sum(),
            written_bytes: written_bytes(),
            syncs: syncs.count(),
        }
    }
}

/// Returns the time that the CPUs of the machine have worked (proc_stat(5)): user, nice, system,
/// interrupts.
fn busy() -> Duration {
    let stat = fs::read_to_string("/proc/stat").unwrap();
    let fields: Vec<u64> = stat
        .lines()
        .next()
        .unwrap()
        .split_whitespace()
        .skip(1)
        .map(|n| n.parse().unwrap())
        .collect();
    Duration::from_millis((fields[0] + fields[1] + fields[2] + fields[5] + fields[6]) * TICK_MS)
}

/// Returns the CPU time of the load: of this process, and of the children that it has waited for.
fn own_time() -> Duration {
    let stat = fs::read_to_string("/proc/self/stat").unwrap();
    let fields: Vec<&str> = stat.rsplit_once(')').unwrap().1.split_whitespace().collect();
    // Fields 14 to 17 of proc_pid_stat(5). The first two have been removed.
    let ticks: u64 = fields[11..15].iter().map(|field| field.parse::<u64>().unwrap()).sum();
    Duration::from_millis(ticks * TICK_MS)
}

/// Returns the number of bytes that all disks of the machine have written.
fn written_bytes() -> u64 {
    let disks = fs::read_dir("/sys/block").unwrap().flatten().filter(|disk| {
        let name = disk.file_name();
        let name = name.to_string_lossy();
        // Skip devices that represent files, memory or other disks, because they would count twice.
        !["loop", "ram", "zram", "dm-", "md"].iter().any(|kind| name.starts_with(kind))
    });
    let sectors = disks.filter_map(|disk| {
        let stat = fs::read_to_string(disk.path().join("stat")).ok()?;
        stat.split_whitespace().nth(6)?.parse::<u64>().ok()
    });
    sectors.sum::<u64>() * SECTOR_BYTES
}

/// Does `work` on another thread. Also returns the most memory that the server had meanwhile.
pub(super) fn peak_memory<T: Send>(
    server: &dyn Server,
    work: impl FnOnce() -> T + Send,
) -> (T, u64) {
    std::thread::scope(|scope| {
        let (working, ended) = channel::<()>();
        let worker = scope.spawn(move || {
            let _working = working;
            work()
        });
        let mut peak = 0;
        let mut pause = Duration::from_secs(1);
        while ended.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
            let begun = Instant::now();
            peak = peak.max(memory_of(&server.processes()));
            // Reading a thousand processes takes CPU time from them.
            pause = (begun.elapsed() * 100).clamp(Duration::from_secs(1), Duration::from_secs(15));
        }
        (worker.join().unwrap(), peak.max(memory_of(&server.processes())))
    })
}

/// Returns the memory of processes. Shared memory counts once.
pub(super) fn memory_of(processes: &[u32]) -> u64 {
    processes.iter().copied().filter_map(memory).sum()
}

/// Returns the proportional share of a process (proc_pid_smaps(5)).
fn memory(pid: u32) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?;
    let line = text.lines().find(|line| line.starts_with("Pss:"))?;
    Some(line.split_whitespace().nth(1)?.parse::<u64>().ok()? * 1024)
}
