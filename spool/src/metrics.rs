//! Descriptions of the metrics of the log and its Raft groups. `docs/reference/metrics.md` repeats
//! them word for word.

use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};

pub(crate) fn describe() {
    describe_gauge!("ppsw_raft_leading", "1 if this node leads the Raft group, 0 if it follows.");
    describe_gauge!("ppsw_raft_term", "Term of the Raft group, as far as this node knows.");
    describe_counter!(
        "ppsw_raft_leader_changes_total",
        "Leader changes of the Raft group that this node has seen."
    );
    describe_histogram!(
        "ppsw_raft_commit_seconds",
        Unit::Seconds,
        "Time to commit a Raft proposal, except those that may wait for a batch."
    );
    describe_counter!("ppsw_raft_batches_total", "Batches of Raft proposals.");
    describe_counter!("ppsw_raft_batched_total", "Raft proposals submitted in batches.");
    describe_histogram!(
        "ppsw_log_sync_seconds",
        Unit::Seconds,
        "Duration of a sync (fdatasync) of the log."
    );
    describe_counter!("ppsw_log_syncs_total", "Syncs of the log.");
    describe_counter!("ppsw_log_records_total", "Records written to the log.");
    describe_counter!("ppsw_log_bytes_total", "Bytes written to the log.");
    describe_gauge!("ppsw_log_segments", "Segments of the log.");
    describe_counter!(
        "ppsw_log_full_waits_total",
        "Times that the log had to wait for free space on a full disk."
    );
    describe_counter!(
        "ppsw_log_read_retries_total",
        "Reads of the log that failed or returned wrong data, and were retried."
    );
    describe_counter!(
        "ppsw_log_damaged_total",
        "Damage found in the log that cannot be repaired. The node stops within seconds."
    );
    describe_gauge!(
        "ppsw_log_damaged_entries",
        "Damaged entries of the log that no other node has replaced yet."
    );
    describe_counter!(
        "ppsw_log_repairs_total",
        "Damaged records of the log that were repaired in place."
    );
    describe_counter!(
        "ppsw_log_lost_entries_total",
        "Entries that a partition skipped because no node had an intact copy."
    );
    describe_gauge!(
        "ppsw_log_scrub_completed_timestamp_seconds",
        Unit::Seconds,
        "Unix time at which the last scrub of the log ended."
    );
    describe_counter!("ppsw_log_scrub_bytes_total", "Bytes of the log that the scrub has read.");
    describe_gauge!(
        "ppsw_disk_free_bytes",
        Unit::Bytes,
        "Free space on the data disk, including log segments that can be reused."
    );
    describe_gauge!("ppsw_disk_free_inodes", "Free inodes on the data disk.");
}
