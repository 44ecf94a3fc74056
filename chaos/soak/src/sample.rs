//! Measures the node that is not restarted after the upgrade, because a restart would hide a leak.

use std::{fs, os::unix::fs::MetadataExt, path::Path};

use ppsw_tests::{cluster::http_get, process};

use crate::operator::{Operator, UNDISTURBED};

/// A quantity that is sampled once a day, and must level off.
pub(crate) struct Measure {
    pub(crate) name: &'static str,
    column: &'static str,
    /// Growth up to this amount is put down to chance.
    pub(crate) noise: u64,
}

pub(crate) const MEASURES: [Measure; 11] = [
    Measure { name: "resident memory, KiB", column: "memory", noise: 0 },
    Measure { name: "file descriptors", column: "files", noise: 10 },
    Measure { name: "threads", column: "threads", noise: 10 },
    Measure { name: "series of metrics", column: "series", noise: 10 },
    Measure { name: "replicated log, KiB", column: "log", noise: 8 << 10 },
    Measure { name: "message history, KiB", column: "history", noise: 0 },
    Measure { name: "policies and tables, KiB", column: "blobs", noise: 0 },
    Measure { name: "learned state (sled), KiB", column: "learned", noise: 0 },
    // Each of the three files is rewritten only after it has grown by 16 MiB.
    Measure { name: "local checkpoints, KiB", column: "indexes", noise: 3 * (16 << 10) },
    Measure { name: "other data, KiB", column: "other", noise: 64 },
    // It contains the history of the lists, which covers a year and takes 5 KiB a day here.
    Measure { name: "control state (a backup), KiB", column: "control", noise: 30 * 5 },
];

/// A value for each of the [`MEASURES`].
pub(crate) type Sample = [u64; MEASURES.len()];

/// Takes the day's sample.
pub(crate) fn take(operator: &Operator, day: u32) -> Sample {
    let cluster = operator.cluster();
    let node = cluster.node(UNDISTURBED);
    let metrics = http_get(node.http, "/metrics").map(|(_, text)| text).unwrap_or_default();
    let data = cluster.node_dir(UNDISTURBED).join("data");
    // The sled database is in `learned`. Despite its name, `sled` holds the checkpoints.
    let parts =
        ["log", "history", "blobs", "learned", "sled"].map(|part| kibibytes(&data.join(part)));
    [
        process::resident_bytes(node.pid) >> 10,
        count_entries(&format!("/proc/{}/fd", node.pid)),
        count_entries(&format!("/proc/{}/task", node.pid)),
        metrics.lines().filter(|line| line.starts_with("ppsw_")).count() as u64,
        parts[0],
        parts[1],
        parts[2],
        parts[3],
        parts[4],
        kibibytes(&data).saturating_sub(parts.iter().sum()),
        operator.backup(day).map_or(0, |file| kibibytes(&file)),
    ]
}

fn count_entries(directory: &str) -> u64 {
    fs::read_dir(directory).unwrap().count() as u64
}

/// Returns the disk space of a file or directory. Files that vanish meanwhile count as empty.
fn kibibytes(path: &Path) -> u64 {
    let children = fs::read_dir(path).into_iter().flatten().flatten();
    // A block has 512 bytes.
    let own_size = fs::metadata(path).map_or(0, |metadata| metadata.blocks() / 2);
    own_size + children.map(|entry| kibibytes(&entry.path())).sum::<u64>()
}

/// Formats the heading of the table of samples.
pub(crate) fn heading() -> String {
    MEASURES.iter().fold(" day".to_owned(), |text, one| format!("{text} {:>9}", one.column))
}

/// Formats one day's row of the table of samples.
pub(crate) fn line(day: u32, sample: &Sample) -> String {
    sample.iter().fold(format!("{day:>4}"), |text, value| format!("{text} {value:>9}"))
}
