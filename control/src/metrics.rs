//! Describes the control plane's metrics. `docs/reference/metrics.md` repeats the texts verbatim.

pub(crate) mod gauges;

use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};

pub(crate) fn describe() {
    describe_gauge!(
        "ppsw_build_info",
        "Always 1. The labels give the version of this node's program, and the highest feature level that it supports."
    );
    describe_gauge!(
        "ppsw_cluster_feature_level",
        "Feature level of the cluster, as far as this node knows."
    );
    describe_gauge!("ppsw_drained", "1 if this node is drained or being drained.");
    describe_gauge!(
        "ppsw_node_fault",
        "1 if this node has a fault of this kind that other nodes do not have, or if its disk hangs."
    );
    describe_gauge!(
        "ppsw_standing_aside",
        "1 if this node leaves its work to the others because of a fault."
    );
    describe_counter!(
        "ppsw_automatic_handovers_total",
        "Times that this node has stood aside because of a fault."
    );
    describe_gauge!(
        "ppsw_mail_flow_level",
        "0 if mail is flowing, 1 if something needs attention, 2 if mail is affected. Reported by the control group's leader, or by its voters while it has none. NaN on other nodes."
    );
    describe_gauge!(
        "ppsw_leader_flow_level",
        "The same as ppsw_mail_flow_level on the control group's leader, while that has a majority. NaN on other nodes."
    );
    describe_gauge!(
        "ppsw_mail_flow_problems",
        "The number of problems in the verdict, reported by the control group's leader. Each drained node is one."
    );
    describe_gauge!(
        "ppsw_refused_balancers",
        "Load balancers whose PROXY headers this node refuses, up to three."
    );
    describe_gauge!("ppsw_witness", "1 if this node is a witness.");
    describe_gauge!(
        "ppsw_clock_offset_seconds",
        "How far the clock of this node is ahead of the median of all nodes."
    );
    describe_gauge!(
        "ppsw_backup_timestamp_seconds",
        "When the last backup was written. 0 if there has never been one."
    );
    describe_gauge!(
        "ppsw_soft_bounce_remaining_seconds",
        "Time until soft bounce ends. 0 if it is off, or on only through the policy."
    );
    describe_gauge!(
        "ppsw_push_grace_remaining_seconds",
        "Time until the failures that a change has caused become permanent. 0 if there are none, or if they all concern one recipient or one sender. The leader counts those of all nodes."
    );
    describe_gauge!("ppsw_led_partitions", "Partitions that this node leads.");
    describe_gauge!(
        "ppsw_away_nodes",
        "Nodes that have been silent long enough to be replaced as voters, reported by the control group's leader."
    );
    describe_gauge!(
        "ppsw_survivable_node_losses",
        "How many nodes may stop, whichever they are, reported by the control group's leader. NaN on other nodes."
    );
    describe_gauge!(
        "ppsw_kept_logs",
        "Replica logs that this node has set aside because their leader lacked entries that they had committed."
    );
    describe_gauge!(
        "ppsw_leaving_nodes",
        "Nodes that are being removed from the cluster, reported by the control group's leader."
    );
    describe_gauge!(
        "ppsw_busiest_sender_recipients",
        "Recipients of the busiest sender in the last hour, reported by the control group's leader."
    );
    describe_gauge!(
        "ppsw_raft_leaderless",
        "1 if this node knows no leader of the Raft group that has a majority."
    );
    describe_gauge!(
        "ppsw_raft_replica_lag_entries",
        "Log entries that a replica has not yet confirmed, reported by the leader."
    );
    describe_gauge!(
        "ppsw_raft_replica_lag_bytes",
        Unit::Bytes,
        "Approximate size of the log entries that a replica has not yet confirmed, reported by the leader."
    );
    describe_gauge!(
        "ppsw_queue_oldest_age_seconds",
        Unit::Seconds,
        "Age of the oldest message in the queue, reported by the partition's leader."
    );
    describe_gauge!(
        "ppsw_leaderless_messages",
        "Messages in this node's replica of a partition while it knows no leader that has a majority, otherwise 0."
    );
    describe_gauge!(
        "ppsw_leaderless_oldest_age_seconds",
        Unit::Seconds,
        "Age of the oldest message that ppsw_leaderless_messages counts."
    );
    describe_counter!(
        "ppsw_handover_attempts_in_flight_total",
        "Delivery attempts still in flight when their partition was handed over, each a possible duplicate."
    );
    describe_counter!("ppsw_forwarded_outcomes_total", "Alias of ppsw_outcomes_forwarded_total.");
    describe_counter!(
        "ppsw_control_refused_requests_total",
        "Control requests refused because the certificate or its role was missing or wrong."
    );
    describe_counter!(
        "ppsw_control_refused_joins_total",
        "Join requests refused because the token was unknown, revoked or expired."
    );
    describe_gauge!(
        "ppsw_tables_version",
        "Version of policy and tables on this node, or 0 if it runs its own directory."
    );
    describe_gauge!(
        "ppsw_tables_generation",
        "Generation on this node, which every push, rollback and change increases."
    );
    describe_gauge!(
        "ppsw_tables_active_generation",
        "Active generation of the cluster, as far as this node knows."
    );
    describe_gauge!(
        "ppsw_tables_activated_timestamp_seconds",
        Unit::Seconds,
        "Unix time at which this node switched to its generation."
    );
    describe_gauge!("ppsw_tables_behind", "1 if this node does not run the active generation.");
    describe_gauge!("ppsw_tables_entries", "Entries in all tables.");
    describe_gauge!("ppsw_tables_bytes", Unit::Bytes, "Memory used by all tables.");
    describe_histogram!(
        "ppsw_tables_prepare_seconds",
        Unit::Seconds,
        "Time that this node needed to fetch and compile a new version."
    );
    describe_counter!(
        "ppsw_tables_edits_total",
        "Edits of single lines that this node has added to the journal."
    );
    describe_counter!(
        "ppsw_tables_pushes_total",
        "Pushes, rollbacks and changes requested from this node."
    );
    describe_gauge!(
        "ppsw_certificate_expiry_timestamp_seconds",
        Unit::Seconds,
        "Unix time at which the first certificate of a kind expires, or infinite if there is none."
    );
    describe_gauge!("ppsw_blobs", "Files of stored versions on this node.");
    describe_gauge!(
        "ppsw_blobs_bytes",
        Unit::Bytes,
        "Size of the files of stored versions on this node."
    );
}
