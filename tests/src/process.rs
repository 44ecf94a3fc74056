//! Starts our own programs, and sends signals to processes.

use std::{
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

pub use ppsw_smtp_kit::program;
use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process};

/// A process that is killed when this is dropped.
pub struct Guard(pub Child);

impl Guard {
    /// Starts a command, and appends its output to `output`.
    pub fn spawn(command: &mut Command, output: &Path) -> Self {
        let output = std::fs::File::options().create(true).append(true).open(output).unwrap();
        command.stdin(Stdio::null()).stdout(output.try_clone().unwrap()).stderr(output);
        Self(command.spawn().unwrap_or_else(|error| panic!("can't start {command:?}: {error}")))
    }

    pub fn pid(&self) -> u32 {
        self.0.id()
    }

    /// Whether the process still runs.
    pub fn alive(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }

    /// Sends SIGTERM, and waits for the end.
    pub fn stop(&mut self) {
        if self.alive() {
            signal(self.pid(), Signal::TERM);
        }
        let _ = self.0.wait();
    }
}

/// A process with children of its own, which are all killed when this is dropped.
pub struct GroupGuard(Guard);

impl GroupGuard {
    /// Starts a command in its own process group, and appends its output to `output`.
    pub fn spawn(command: &mut Command, output: &Path) -> Self {
        Self(Guard::spawn(command.process_group(0), output))
    }

    /// Returns the ID of the first process.
    pub fn pid(&self) -> u32 {
        self.0.pid()
    }

    /// Whether the first process still runs.
    pub fn alive(&mut self) -> bool {
        self.0.alive()
    }
}

impl Drop for GroupGuard {
    fn drop(&mut self) {
        let _ = kill_process_group(to_pid(self.0.pid()), Signal::KILL);
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Sends a signal to a process, which may have ended already.
pub fn signal(pid: u32, signal: Signal) {
    let _ = kill_process(to_pid(pid), signal);
}

/// Whether a process with this id exists.
pub fn exists(pid: u32) -> bool {
    test_kill_process(to_pid(pid)).is_ok()
}

/// Returns the resident memory of a process in bytes, from `/proc`.
pub fn resident_bytes(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    let kib: u64 = line.split_whitespace().nth(1).unwrap().parse().unwrap();
    kib * 1024
}

/// Returns the CPU time that a process has used, from `/proc` (proc_pid_stat(5)).
pub fn cpu_time(pid: u32) -> Duration {
    /// Unit of CPU times in `/proc`, on every machine.
    const TICK_MS: u64 = 10;
    Duration::from_millis(sum_of_stat(pid, [14, 15]) * TICK_MS)
}

/// Returns the number of minor and major page faults that a process has had.
pub(crate) fn page_faults(pid: u32) -> u64 {
    sum_of_stat(pid, [10, 12])
}

/// Adds two fields, which are numbered as in proc_pid_stat(5).
fn sum_of_stat(pid: u32, numbers: [usize; 2]) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    // The name may contain spaces, so count the fields after its closing parenthesis.
    let fields: Vec<&str> = stat.rsplit_once(')').unwrap().1.split_whitespace().collect();
    numbers.iter().map(|number| fields[number - 3].parse::<u64>().unwrap()).sum()
}

/// Returns a process and all its descendants.
pub(crate) fn family(pid: u32) -> Vec<u32> {
    let mut family = vec![pid];
    let mut known = 0;
    while known < family.len() {
        let parent = family[known];
        known += 1;
        let path = format!("/proc/{parent}/task/{parent}/children");
        let children = std::fs::read_to_string(path).unwrap_or_default();
        family.extend(children.split_whitespace().filter_map(|pid| pid.parse::<u32>().ok()));
    }
    family
}

fn to_pid(pid: u32) -> Pid {
    Pid::from_raw(i32::try_from(pid).unwrap()).unwrap()
}

/// Returns the numeric ID of a name in `/etc/passwd` or `/etc/group`: the third field of both.
pub(crate) fn id_of(file: &str, name: &str) -> u32 {
    let text = std::fs::read_to_string(file).unwrap();
    text.lines()
        .map(|line| line.split(':').collect::<Vec<_>>())
        .find(|fields| fields.first() == Some(&name))
        .unwrap_or_else(|| panic!("{name} is not in {file}: tests/run installs what makes it"))[2]
        .parse()
        .unwrap()
}
