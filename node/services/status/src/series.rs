//! Removes a Raft group's series from `/metrics` once this node no longer has a replica of it.
//!
//! A stopped group sets its `ppsw_raft_leading` to NaN (`spool/src/group/leadership.rs`). The
//! exporter cannot remove series, and several modules write those of a group, so this module omits
//! them at each scrape. A group that returns to this node overwrites the NaN.

use std::collections::BTreeSet;

/// Start of the series that is NaN for stopped groups.
const LEADING_SERIES_PREFIX: &str = "ppsw_raft_leading{group=\"";

/// Labels that contain the number of a group. A partition has the same number as its group.
const GROUP_LABELS: [&str; 2] = ["group", "partition"];

/// Removes the series of stopped groups from the text of `/metrics`.
pub(super) fn without_stopped_groups(text: String) -> String {
    let stopped: BTreeSet<&str> = text
        .lines()
        .filter_map(|line| line.strip_prefix(LEADING_SERIES_PREFIX)?.strip_suffix("\"} NaN"))
        .collect();
    if stopped.is_empty() {
        return text;
    }
    // For group 2, this gives `{group="2"` and `,group="2"`, and likewise for `partition`. The
    // leading punctuation prevents a match with the end of a longer label name.
    let labels: Vec<String> = stopped
        .iter()
        .flat_map(|group| GROUP_LABELS.map(|label| format!("{label}=\"{group}\"")))
        .flat_map(|label| [format!("{{{label}"), format!(",{label}")])
        .collect();

    text.split_inclusive('\n').filter(|line| !is_sample_with(line, &labels)).collect()
}

fn is_sample_with(line: &str, labels: &[String]) -> bool {
    !line.starts_with('#') && labels.iter().any(|label| line.contains(label.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_of_stopped_groups_are_removed() {
        let text = "# TYPE ppsw_raft_leading gauge\n\
                    ppsw_raft_leading{group=\"1\"} 1\n\
                    ppsw_raft_leading{group=\"2\"} NaN\n\
                    ppsw_raft_leading{group=\"21\"} 0\n\
                    \n\
                    ppsw_queue_messages{state=\"queued\",partition=\"2\"} 0\n\
                    ppsw_queue_messages{state=\"queued\",partition=\"1\"} 7\n\
                    ppsw_raft_replica_lag_entries{group=\"1\",node=\"2\"} 0\n\
                    ppsw_raft_replica_lag_entries{group=\"2\",node=\"1\"} 0\n\
                    ppsw_raft_commit_seconds_bucket{le=\"2\"} 3\n";
        let left = "# TYPE ppsw_raft_leading gauge\n\
                    ppsw_raft_leading{group=\"1\"} 1\n\
                    ppsw_raft_leading{group=\"21\"} 0\n\
                    \n\
                    ppsw_queue_messages{state=\"queued\",partition=\"1\"} 7\n\
                    ppsw_raft_replica_lag_entries{group=\"1\",node=\"2\"} 0\n\
                    ppsw_raft_commit_seconds_bucket{le=\"2\"} 3\n";
        assert_eq!(without_stopped_groups(text.to_owned()), left);
        assert_eq!(without_stopped_groups(left.to_owned()), left);
    }
}
