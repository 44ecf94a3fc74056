//! Metrics of this process, read from the kernel at each scrape.

use std::time::Duration;

use metrics::{Unit, counter, describe_counter, describe_gauge, gauge};
use ppsw_sys::files;
use rustix::{
    param::{clock_ticks_per_second, page_size},
    process::{Resource, getrlimit},
};

/// Registers the descriptions.
pub(crate) fn describe() {
    let seconds = Unit::Seconds;
    describe_counter!(
        "ppsw_process_cpu_seconds_total",
        seconds,
        "User and system CPU time spent, in whole seconds."
    );
    describe_gauge!("ppsw_process_resident_memory_bytes", Unit::Bytes, "Resident memory size.");
    describe_gauge!("ppsw_process_virtual_memory_bytes", Unit::Bytes, "Virtual memory size.");
    describe_gauge!(
        "ppsw_process_virtual_memory_max_bytes",
        Unit::Bytes,
        "Limit of the virtual memory size."
    );
    describe_gauge!("ppsw_process_open_fds", Unit::Count, "Open file descriptors.");
    describe_gauge!("ppsw_process_max_fds", Unit::Count, "Limit of open file descriptors.");
    describe_gauge!("ppsw_process_threads", Unit::Count, "Threads.");
    describe_gauge!(
        "ppsw_process_start_time_seconds",
        seconds,
        "Start time of the process, in seconds since 1970."
    );
}

/// Reads some small files of `/proc`, and sets the metrics.
pub(super) fn collect() {
    if let Some(usage) = files::read_proc("self/stat").as_deref().and_then(Usage::parse) {
        counter!("ppsw_process_cpu_seconds_total").absolute(usage.cpu.as_secs());
        gauge!("ppsw_process_resident_memory_bytes").set(usage.resident_bytes as f64);
        gauge!("ppsw_process_virtual_memory_bytes").set(usage.virtual_bytes as f64);
        gauge!("ppsw_process_threads").set(usage.threads as f64);
        let boot = files::read_proc("stat").and_then(|text| boot_time(&text));
        if let Some(boot) = boot {
            gauge!("ppsw_process_start_time_seconds")
                .set((boot + usage.started_after_boot.as_secs()) as f64);
        }
    }
    if let Some(open) = files::open_descriptors() {
        gauge!("ppsw_process_open_fds").set(open as f64);
    }
    gauge!("ppsw_process_max_fds").set(soft_limit(Resource::Nofile));
    gauge!("ppsw_process_virtual_memory_max_bytes").set(soft_limit(Resource::As));
}

/// Returns the soft limit of a resource, or the largest number if there is none.
fn soft_limit(resource: Resource) -> f64 {
    getrlimit(resource).current.unwrap_or(u64::MAX) as f64
}

/// The fields of `/proc/self/stat` that are read, with their numbers in proc(5).
#[derive(Clone, Copy)]
enum StatField {
    /// The first field after the program's name.
    State = 3,
    UserTicks = 14,
    SystemTicks = 15,
    Threads = 20,
    StartTicks = 22,
    VirtualBytes = 23,
    ResidentPages = 24,
}

impl StatField {
    /// Reads this field from those that follow the program's name.
    fn read(self, fields: &[&str]) -> Option<u64> {
        fields.get(self as usize - Self::State as usize)?.parse().ok()
    }
}

fn whole_seconds(ticks: u64) -> Duration {
    Duration::from_secs(ticks / clock_ticks_per_second().max(1))
}

/// The resources that this process uses, according to `/proc/self/stat`.
#[derive(Debug, PartialEq, Eq)]
struct Usage {
    cpu: Duration,
    threads: u64,
    /// Time between the start of the machine and that of this process.
    started_after_boot: Duration,
    virtual_bytes: u64,
    resident_bytes: u64,
}

impl Usage {
    fn parse(text: &str) -> Option<Self> {
        // The second field is the program's name in parentheses, which may itself have spaces and
        // parentheses.
        let (_, rest) = text.rsplit_once(") ")?;
        let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
        let cpu_ticks =
            StatField::UserTicks.read(&fields)? + StatField::SystemTicks.read(&fields)?;
        Some(Self {
            cpu: whole_seconds(cpu_ticks),
            threads: StatField::Threads.read(&fields)?,
            started_after_boot: whole_seconds(StatField::StartTicks.read(&fields)?),
            virtual_bytes: StatField::VirtualBytes.read(&fields)?,
            resident_bytes: StatField::ResidentPages.read(&fields)? * page_size() as u64,
        })
    }
}

/// The line `btime` of `/proc/stat`: when the machine was started, in seconds since 1970.
fn boot_time(text: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_of_the_program_does_not_shift_the_fields() {
        let ticks = clock_ticks_per_second();
        let text = format!(
            "42 (a) R 1 ) (b) S 1 42 42 0 -1 4194560 9 0 0 0 {} {} 0 0 20 0 14 0 {} 8192 3 18446744073709551615 1 1",
            2 * ticks,
            ticks,
            50 * ticks
        );
        let usage = Usage::parse(&text).unwrap();
        assert_eq!(
            (usage.cpu, usage.started_after_boot),
            (Duration::from_secs(3), Duration::from_secs(50))
        );
        assert_eq!((usage.threads, usage.virtual_bytes), (14, 8_192));
        assert_eq!(usage.resident_bytes, 3 * page_size() as u64);
    }

    #[test]
    fn proc_files_of_this_machine_are_parsed() {
        let usage = Usage::parse(&files::read_proc("self/stat").unwrap()).unwrap();
        assert!(usage.threads > 0 && usage.resident_bytes > 0, "{usage:?}");
        assert!(boot_time(&files::read_proc("stat").unwrap()) > Some(1_000_000_000));
        assert!(files::open_descriptors() > Some(2));
    }
}
