# Each alert fires when it should, and is silent when it should be. Run by: promtool test rules rules_test.yml
#
# `ALERTS` is what Prometheus writes of its own alerts; so only labels stand here, and no texts. The first check of each test is
# the silent one: something like it, or the same a little earlier or later.
rule_files: [rules.yml]
evaluation_interval: 1m

tests:
  - name: "PpswNodeDown: b answers again before two minutes are over"
    interval: 1m
    input_series:
      - { series: 'up{job="ppswd",instance="a"}', values: 1x4 0x20 }
      - { series: 'up{job="ppswd",instance="b"}', values: 1x4 0 1x20 }
      - { series: 'up{job="node",instance="c"}', values: 0x30 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswNodeDown",alertstate="firing"}', eval_time: 6m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswNodeDown",alertstate="firing"}'
        eval_time: 8m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswNodeDown",alertstate="firing",instance="a",job="ppswd",severity="warning"}', value: 1 }
  - name: "PpswMajorityLost: one of three is no loss of the majority; two are"
    interval: 1m
    input_series:
      - { series: 'up{job="ppswd",instance="a"}', values: 1x30 }
      - { series: 'up{job="ppswd",instance="b"}', values: 1x4 0x26 }
      - { series: 'up{job="ppswd",instance="c"}', values: 1x14 0x16 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswMajorityLost",alertstate="firing"}', eval_time: 15m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswMajorityLost",alertstate="firing"}'
        eval_time: 17m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswMajorityLost",alertstate="firing",severity="critical"}', value: 1 }
  - name: "PpswMajorityLost: all are down"
    interval: 1m
    input_series:
      - { series: 'up{job="ppswd",instance="a"}', values: 1x4 0x26 }
      - { series: 'up{job="ppswd",instance="b"}', values: 1x4 0x26 }
      - { series: 'up{job="ppswd",instance="c"}', values: 1x4 0x26 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswMajorityLost",alertstate="firing"}', eval_time: 4m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswMajorityLost",alertstate="firing"}'
        eval_time: 7m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswMajorityLost",alertstate="firing",severity="critical"}', value: 1 }
  - name: "PpswMajorityLost: Prometheus knows no node any more"
    interval: 1m
    input_series:
      - { series: 'up{job="ppswd",instance="a"}', values: 1x9 stale }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswMajorityLost",alertstate="firing"}', eval_time: 9m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswMajorityLost",alertstate="firing"}'
        eval_time: 12m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswMajorityLost",alertstate="firing",severity="critical"}', value: 1 }
  - name: "PpswGroupWithoutLeader: group 2 has a leader all the time, though not the same"
    interval: 1m
    input_series:
      - { series: 'ppsw_raft_leading{group="1",instance="a"}', values: 1x4 0x20 }
      - { series: 'ppsw_raft_leading{group="1",instance="b"}', values: 0x25 }
      - { series: 'ppsw_raft_leading{group="2",instance="a"}', values: 1x4 0x20 }
      - { series: 'ppsw_raft_leading{group="2",instance="b"}', values: 0x4 1x20 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswGroupWithoutLeader",alertstate="firing"}', eval_time: 5m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswGroupWithoutLeader",alertstate="firing"}'
        eval_time: 8m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswGroupWithoutLeader",alertstate="firing",group="1",severity="critical"}', value: 1 }
  - name: "PpswGroupWithoutLeader: group 2 was removed, and its series with it; group 3 has no leader"
    interval: 1m
    input_series:
      - { series: 'ppsw_raft_leading{group="2",instance="a"}', values: 1x9 stale }
      - { series: 'ppsw_raft_leading{group="2",instance="b"}', values: 0x9 stale }
      - { series: 'ppsw_raft_leading{group="3",instance="b"}', values: 1x14 0x10 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswGroupWithoutLeader",alertstate="firing"}', eval_time: 14m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswGroupWithoutLeader",alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswGroupWithoutLeader",alertstate="firing",group="3",severity="critical"}', value: 1 }
  - name: "PpswGroupWithoutLeader: the leader of group 1 has lost its majority; b has only lost the leader of group 2"
    interval: 1m
    input_series:
      - { series: 'ppsw_raft_leading{group="1",instance="a"}', values: 1x25 }
      - { series: 'ppsw_raft_leaderless{group="1",instance="a"}', values: 0x4 1x20 }
      - { series: 'ppsw_raft_leading{group="2",instance="a"}', values: 1x25 }
      - { series: 'ppsw_raft_leaderless{group="2",instance="a"}', values: 0x25 }
      - { series: 'ppsw_raft_leaderless{group="2",instance="b"}', values: 0x4 1x20 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswGroupWithoutLeader",alertstate="firing"}', eval_time: 4m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswGroupWithoutLeader",alertstate="firing"}'
        eval_time: 8m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswGroupWithoutLeader",alertstate="firing",group="1",severity="critical"}', value: 1 }
  - name: "PpswLeadersChange: a restart of each node is two changes for each group"
    interval: 1m
    input_series:
      - { series: 'ppsw_raft_leader_changes_total{group="1",instance="a"}', values: 1x30 2+1x40 }
      - { series: 'ppsw_raft_leader_changes_total{group="2",instance="a"}', values: 1x30 3x40 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswLeadersChange",alertstate="firing"}', eval_time: 30m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswLeadersChange",alertstate="firing"}'
        eval_time: 50m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswLeadersChange",alertstate="firing",group="1",severity="warning"}', value: 1 }
  - name: "PpswNotHome: b is drained, c leads its own, d is a witness, e stands aside"
    interval: 1m
    input_series:
      - { series: 'ppsw_led_partitions{instance="a"}', values: 1x5 0x60 }
      - { series: 'ppsw_led_partitions{instance="b"}', values: 0x60 }
      - { series: 'ppsw_led_partitions{instance="c"}', values: 1x60 }
      - { series: 'ppsw_drained{instance="a"}', values: 0x60 }
      - { series: 'ppsw_drained{instance="b"}', values: 1x60 }
      - { series: 'ppsw_drained{instance="c"}', values: 0x60 }
      - { series: 'ppsw_led_partitions{instance="d"}', values: 0x60 }
      - { series: 'ppsw_led_partitions{instance="e"}', values: 0x60 }
      - { series: 'ppsw_standing_aside{instance="e"}', values: 1x60 }
      - { series: 'ppsw_witness{instance="a"}', values: 0x60 }
      - { series: 'ppsw_witness{instance="d"}', values: 1x60 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswNotHome",alertstate="firing"}', eval_time: 15m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswNotHome",alertstate="firing"}'
        eval_time: 25m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswNotHome",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswDrainedLong: b was drained for an hour"
    interval: 1m
    input_series:
      - { series: 'ppsw_drained{instance="a"}', values: 1x400 }
      - { series: 'ppsw_drained{instance="b"}', values: 1x60 0x340 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswDrainedLong",alertstate="firing"}', eval_time: 3h, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswDrainedLong",alertstate="firing"}'
        eval_time: 5h
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswDrainedLong",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswNodeAway: b led the control group when it last looked, and does not any more"
    interval: 1m
    input_series:
      - { series: 'ppsw_away_nodes{instance="a"}', values: 0x5 1x20 }
      - { series: 'ppsw_away_nodes{instance="b"}', values: 1x25 }
      - { series: 'ppsw_raft_leading{group="0",instance="a"}', values: 1x25 }
      - { series: 'ppsw_raft_leading{group="0",instance="b"}', values: 0x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswNodeAway",alertstate="firing"}', eval_time: 6m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswNodeAway",alertstate="firing"}'
        eval_time: 10m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswNodeAway",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswNoSpareNode: a short restart is no reason, and b takes over from a as the leader"
    interval: 1m
    input_series:
      - { series: 'ppsw_survivable_node_losses{instance="a"}', values: 1x4 0x4 1x9 0x7 stale }
      - { series: 'ppsw_survivable_node_losses{instance="b"}', values: _x28 0x20 }
      - { series: 'up{job="ppswd",instance="a"}', values: 1x50 }
      - { series: 'up{job="ppswd",instance="b"}', values: 1x50 }
      - { series: 'up{job="ppswd",instance="c"}', values: 1x50 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswNoSpareNode",alertstate="firing"}', eval_time: 25m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswNoSpareNode",alertstate="firing"}'
        eval_time: 37m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswNoSpareNode",alertstate="firing",severity="warning"}', value: 1 }
  - name: "PpswNoSpareNode: the cluster has two nodes, until a third one is installed"
    interval: 1m
    input_series:
      - { series: 'ppsw_survivable_node_losses{instance="a"}', values: 0x50 }
      - { series: 'up{job="ppswd",instance="a"}', values: 1x50 }
      - { series: 'up{job="ppswd",instance="b"}', values: 1x50 }
      - { series: 'up{job="ppswd",instance="c"}', values: _x30 0x20 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswNoSpareNode",alertstate="firing"}', eval_time: 29m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswNoSpareNode",alertstate="firing"}'
        eval_time: 47m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswNoSpareNode",alertstate="firing",severity="warning"}', value: 1 }
  - name: "PpswLogsDiverged: the operator deletes the kept log"
    interval: 1m
    input_series:
      - { series: 'ppsw_kept_logs{instance="a"}', values: 0x4 2x9 0x10 }
      - { series: 'ppsw_kept_logs{instance="b"}', values: 0x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswLogsDiverged",alertstate="firing"}', eval_time: 20m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswLogsDiverged",alertstate="firing"}'
        eval_time: 6m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswLogsDiverged",alertstate="firing",instance="a",severity="critical"}', value: 1 }
  - name: "PpswRemovalStuck: six hours are time enough"
    interval: 1m
    input_series:
      - { series: 'ppsw_leaving_nodes{instance="a"}', values: 1x500 }
      - { series: 'ppsw_leaving_nodes{instance="b"}', values: 1x500 }
      - { series: 'ppsw_raft_leading{group="0",instance="a"}', values: 1x500 }
      - { series: 'ppsw_raft_leading{group="0",instance="b"}', values: 0x500 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswRemovalStuck",alertstate="firing"}', eval_time: 5h, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswRemovalStuck",alertstate="firing"}'
        eval_time: 7h
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswRemovalStuck",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswControlRefused: now and then a wrong credential is no matter"
    interval: 1m
    input_series:
      - { series: 'ppsw_control_refused_requests_total{instance="a"}', values: 0+10x60 }
      - { series: 'ppsw_control_refused_requests_total{instance="b"}', values: 0+1x60 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswControlRefused",alertstate="firing"}', eval_time: 2m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswControlRefused",alertstate="firing"}'
        eval_time: 30m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswControlRefused",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswControlRefused: all come at once, as the first ones of the process"
    interval: 1m
    input_series:
      - { series: 'ppsw_control_refused_requests_total{instance="a",reason="role"}', values: _x20 500x40 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswControlRefused",alertstate="firing"}', eval_time: 20m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswControlRefused",alertstate="firing"}'
        eval_time: 30m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswControlRefused",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswCertificateExpires: one ends after 31 days, one in a thousand years"
    interval: 1m
    input_series:
      - { series: 'ppsw_certificate_expiry_timestamp_seconds{instance="a",kind="smtp"}', values: 2678400x1800 }
      - { series: 'ppsw_certificate_expiry_timestamp_seconds{instance="a",kind="clients"}', values: 99999999999x1800 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswCertificateExpires",alertstate="firing"}', eval_time: 23h, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswCertificateExpires",alertstate="firing"}'
        eval_time: 28h
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswCertificateExpires",alertstate="firing",instance="a",kind="smtp",severity="warning"}', value: 1 }
  - name: "PpswJoinRefused: the first one counts"
    interval: 1m
    input_series:
      - { series: 'ppsw_control_refused_joins_total{instance="a"}', values: _x20 1x60 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswJoinRefused",alertstate="firing"}', eval_time: 50m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswJoinRefused",alertstate="firing"}'
        eval_time: 25m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswJoinRefused",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswJoinRefused: one is refused; later a scrape fails, which makes nothing new"
    interval: 1m
    input_series:
      - { series: 'ppsw_control_refused_joins_total{instance="a"}', values: _x4 5x40 stale _x3 5x40 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswJoinRefused",alertstate="firing"}', eval_time: 61m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswJoinRefused",alertstate="firing"}'
        eval_time: 10m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswJoinRefused",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswCommitSlow: b commits within 100 ms"
    interval: 1m
    input_series:
      - { series: 'ppsw_raft_commit_seconds_bucket{instance="a",le="1"}', values: 0+10x60 }
      - { series: 'ppsw_raft_commit_seconds_bucket{instance="a",le="2.5"}', values: 0+100x60 }
      - { series: 'ppsw_raft_commit_seconds_bucket{instance="a",le="+Inf"}', values: 0+100x60 }
      - { series: 'ppsw_raft_commit_seconds_bucket{instance="b",le="0.1"}', values: 0+100x60 }
      - { series: 'ppsw_raft_commit_seconds_bucket{instance="b",le="+Inf"}', values: 0+100x60 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswCommitSlow",alertstate="firing"}', eval_time: 8m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswCommitSlow",alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswCommitSlow",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswSyncSlow: b syncs within 1 ms"
    interval: 1m
    input_series:
      - { series: 'ppsw_log_sync_seconds_bucket{instance="a",le="0.25"}', values: 0+10x60 }
      - { series: 'ppsw_log_sync_seconds_bucket{instance="a",le="0.5"}', values: 0+100x60 }
      - { series: 'ppsw_log_sync_seconds_bucket{instance="a",le="+Inf"}', values: 0+100x60 }
      - { series: 'ppsw_log_sync_seconds_bucket{instance="b",le="0.001"}', values: 0+100x60 }
      - { series: 'ppsw_log_sync_seconds_bucket{instance="b",le="+Inf"}', values: 0+100x60 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswSyncSlow",alertstate="firing"}', eval_time: 8m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswSyncSlow",alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswSyncSlow",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswDiskLow: 2000 MiB are the bound"
    interval: 1m
    input_series:
      - { series: 'ppsw_disk_free_bytes{instance="a"}', values: 5e9x5 2e9x20 }
      - { series: 'ppsw_disk_free_bytes{instance="b"}', values: 2.2e9x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswDiskLow",alertstate="firing"}', eval_time: 6m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswDiskLow",alertstate="firing"}'
        eval_time: 12m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswDiskLow",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswInodesLow: 2000 are the bound"
    interval: 1m
    input_series:
      - { series: 'ppsw_disk_free_inodes{instance="a"}', values: 1e6x5 1500x20 }
      - { series: 'ppsw_disk_free_inodes{instance="b"}', values: 3000x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswInodesLow",alertstate="firing"}', eval_time: 6m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswInodesLow",alertstate="firing"}'
        eval_time: 12m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswInodesLow",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswLogFull: over, when it has been waiting for a quarter of an hour only once"
    interval: 1m
    input_series:
      - { series: 'ppsw_log_full_waits_total{instance="a"}', values: _x10 1x50 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswLogFull",alertstate="firing"}', eval_time: 40m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswLogFull",alertstate="firing"}'
        eval_time: 12m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswLogFull",alertstate="firing",instance="a",severity="critical"}', value: 1 }
  - name: "PpswLogLong: b has much that is alive, c is below the floor"
    interval: 1m
    input_series:
      - { series: 'ppsw_log_bytes{instance="a"}', values: 3e9x60 }
      - { series: 'ppsw_log_live_bytes{instance="a"}', values: 1e8x60 }
      - { series: 'ppsw_log_bytes{instance="b"}', values: 3e9x60 }
      - { series: 'ppsw_log_live_bytes{instance="b"}', values: 1e9x60 }
      - { series: 'ppsw_log_bytes{instance="c"}', values: 1.5e9x60 }
      - { series: 'ppsw_log_live_bytes{instance="c"}', values: 0x60 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswLogLong",alertstate="firing"}', eval_time: 20m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswLogLong",alertstate="firing"}'
        eval_time: 40m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswLogLong",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswLogDamaged: seen once before the node ends"
    interval: 1m
    input_series:
      - { series: 'ppsw_log_damaged_total{instance="a",how="wrong"}', values: _x5 1 1 stale }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswLogDamaged",alertstate="firing"}', eval_time: 4m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswLogDamaged",alertstate="firing"}'
        eval_time: 6m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswLogDamaged",alertstate="firing",how="wrong",instance="a",severity="critical"}', value: 1 }
  - name: "PpswLogReadRetries: the first one counts, for an hour"
    interval: 1m
    input_series:
      - { series: 'ppsw_log_read_retries_total{instance="a"}', values: _x10 1x120 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswLogReadRetries",alertstate="firing"}', eval_time: 100m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswLogReadRetries",alertstate="firing"}'
        eval_time: 15m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswLogReadRetries",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswScrubLate: b was read a week ago; the tests' time begins with 1970"
    interval: 1m
    input_series:
      - { series: 'ppsw_log_scrub_completed_timestamp_seconds{instance="a"}', values: -1300000x120 }
      - { series: 'ppsw_log_scrub_completed_timestamp_seconds{instance="b"}', values: -600000x120 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswScrubLate",alertstate="firing"}', eval_time: 30m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswScrubLate",alertstate="firing"}'
        eval_time: 100m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswScrubLate",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswScrubLate: a runs for two weeks and has never read its log through; b has just been started"
    interval: 1m
    input_series:
      - { series: 'ppsw_process_start_time_seconds{instance="a"}', values: -1207000x120 }
      - { series: 'ppsw_process_start_time_seconds{instance="b"}', values: -600x120 }
      - { series: 'ppsw_process_start_time_seconds{instance="c"}', values: -1300000x120 }
      - { series: 'ppsw_log_scrub_completed_timestamp_seconds{instance="c"}', values: -600000x120 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswScrubLate",alertstate="firing"}', eval_time: 60m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswScrubLate",alertstate="firing"}'
        eval_time: 120m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswScrubLate",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswNoMail: a has mail for an hour, then nobody has"
    interval: 1m
    input_series:
      - { series: 'ppsw_messages_accepted_total{instance="a"}', values: 0+5x60 300x80 }
      - { series: 'ppsw_messages_accepted_total{instance="b"}', values: 7x140 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswNoMail",alertstate="firing"}', eval_time: 60m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswNoMail",alertstate="firing"}'
        eval_time: 110m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswNoMail",alertstate="firing",severity="critical"}', value: 1 }
  - name: "PpswNoMail: no node has had any mail since it was started, so none has the counter"
    interval: 1m
    input_series:
      - { series: 'up{job="ppswd",instance="a"}', values: 1x60 }
      - { series: 'up{job="ppswd",instance="b"}', values: 1x60 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswNoMail",alertstate="firing"}', eval_time: 30m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswNoMail",alertstate="firing"}'
        eval_time: 45m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswNoMail",alertstate="firing",severity="critical"}', value: 1 }
  - name: "PpswNoMail: the first message is mail, too; half an hour after it there was none"
    interval: 1m
    input_series:
      - { series: 'up{job="ppswd",instance="a"}', values: 1x120 }
      - { series: 'ppsw_messages_accepted_total{instance="a"}', values: _x34 1x90 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswNoMail",alertstate="firing"}', eval_time: 60m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswNoMail",alertstate="firing"}'
        eval_time: 80m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswNoMail",alertstate="firing",severity="critical"}', value: 1 }
  - name: "PpswDataRefused: b's 5xx are the policy's business"
    interval: 1m
    input_series:
      - { series: 'ppsw_smtp_commands_total{instance="a",command="DATA",class="4xx"}', values: 0+60x30 }
      - { series: 'ppsw_smtp_commands_total{instance="b",command="DATA",class="5xx"}', values: 0+60x30 }
      - { series: 'ppsw_smtp_commands_total{instance="c",command="RCPT",class="4xx"}', values: 0+60x30 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswDataRefused",alertstate="firing"}', eval_time: 2m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswDataRefused",alertstate="firing"}'
        eval_time: 12m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswDataRefused",alertstate="firing",instance="a",severity="critical"}', value: 1 }
  - name: "PpswConnectionsRefused: b is drained, c turns one of ten away"
    interval: 1m
    input_series:
      - { series: 'ppsw_smtp_connections_total{instance="a",personality="mx",result="accepted"}', values: 0+60x60 }
      - { series: 'ppsw_smtp_connections_total{instance="a",personality="mx",result="host_full"}', values: 0+60x60 }
      - { series: 'ppsw_smtp_connections_total{instance="b",personality="mx",result="draining"}', values: 0+60x60 }
      - { series: 'ppsw_smtp_connections_total{instance="c",personality="mx",result="accepted"}', values: 0+90x60 }
      - { series: 'ppsw_smtp_connections_total{instance="c",personality="mx",result="load"}', values: 0+10x60 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswConnectionsRefused",alertstate="firing"}', eval_time: 8m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswConnectionsRefused",alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswConnectionsRefused",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswBalancerRefused: a refuses its balancer, and b is corrected at once"
    interval: 1m
    input_series:
      - { series: 'ppsw_refused_balancers{instance="a"}', values: 0x4 1x20 }
      - { series: 'ppsw_refused_balancers{instance="b"}', values: 0x4 1 0x19 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswBalancerRefused",alertstate="firing"}', eval_time: 5m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswBalancerRefused",alertstate="firing"}'
        eval_time: 7m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswBalancerRefused",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswAcceptErrors: the first one counts"
    interval: 1m
    input_series:
      - { series: 'ppsw_smtp_accept_errors_total{instance="a"}', values: _x10 1x50 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswAcceptErrors",alertstate="firing"}', eval_time: 40m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswAcceptErrors",alertstate="firing"}'
        eval_time: 12m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswAcceptErrors",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswAuthGuessing: one a second in all is the bound"
    interval: 1m
    input_series:
      - { series: 'ppsw_smtp_auth_failures_total{instance="a"}', values: 0+20x30 600+50x60 }
      - { series: 'ppsw_smtp_auth_failures_total{instance="b"}', values: 0+20x30 600+50x60 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswAuthGuessing",alertstate="firing"}', eval_time: 29m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswAuthGuessing",alertstate="firing"}'
        eval_time: 70m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswAuthGuessing",alertstate="firing",severity="warning"}', value: 1 }
  - name: "PpswBusySender: a user above the bound; a client that always sends much is none, and a sudden one is"
    interval: 1m
    input_series:
      - { series: 'ppsw_busiest_sender_recipients{instance="a",kind="user"}', values: 900x60 1100x10 0x200 }
      - { series: 'ppsw_busiest_sender_recipients{instance="a",kind="client"}', values: 3000x100 0x170 }
      - { series: 'ppsw_busiest_sender_recipients{instance="b",kind="client"}', values: 0x100 3000x170 }
      - { series: 'ppsw_busiest_sender_recipients{instance="a",kind="sender"}', values: 200x180 3000x90 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswBusySender",alertstate="firing"}', eval_time: 60m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswBusySender",alertstate="firing"}'
        eval_time: 65m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswBusySender",alertstate="firing",kind="user",severity="warning"}', value: 1 }
      - { expr: 'ALERTS{alertname="PpswBusySender",alertstate="firing"}', eval_time: 170m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswBusySender",alertstate="firing"}'
        eval_time: 190m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswBusySender",alertstate="firing",kind="sender",severity="warning"}', value: 1 }
  - name: "PpswQueueLong: messages of all nodes together; those on hold do not count"
    interval: 1m
    input_series:
      - { series: 'ppsw_queue_messages{instance="a",state="queued"}', values: 100x10 15000x60 }
      - { series: 'ppsw_queue_messages{instance="b",state="queued"}', values: 6000x70 }
      - { series: 'ppsw_queue_messages{instance="b",state="held"}', values: 1e6x70 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswQueueLong",alertstate="firing"}', eval_time: 30m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswQueueLong",alertstate="firing"}'
        eval_time: 50m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswQueueLong",alertstate="firing",severity="warning"}', value: 1 }
  - name: "PpswDeliveriesDeferred: smtp has its usual share; one attempt in an hour is no rate"
    interval: 1m
    input_series:
      - { series: 'ppsw_delivery_attempts_total{instance="a",result="deferred",transport="lmtp"}', values: 0+60x60 }
      - { series: 'ppsw_delivery_attempts_total{instance="a",result="delivered",transport="lmtp"}', values: 0+20x60 }
      - { series: 'ppsw_delivery_attempts_total{instance="b",result="delivered",transport="lmtp"}', values: 0+200x60 }
      - { series: 'ppsw_delivery_attempts_total{instance="a",result="deferred",transport="smtp"}', values: 0+10x60 }
      - { series: 'ppsw_delivery_attempts_total{instance="a",result="delivered",transport="smtp"}', values: 0+90x60 }
      - { series: 'ppsw_delivery_attempts_total{instance="a",result="deferred",transport="none"}', values: 0+1x60 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswDeliveriesDeferred",alertstate="firing"}', eval_time: 10m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswDeliveriesDeferred",alertstate="firing"}'
        eval_time: 40m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswDeliveriesDeferred",alertstate="firing",instance="a",severity="warning",transport="lmtp"}', value: 1 }
  - name: "PpswPossibleDuplicates: an hour long"
    interval: 1m
    input_series:
      - { series: 'ppsw_possible_duplicates_total{instance="a"}', values: 0x10 3x120 }
      - { series: 'ppsw_possible_duplicates_total{instance="b"}', values: 0x130 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswPossibleDuplicates",alertstate="firing"}', eval_time: 100m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswPossibleDuplicates",alertstate="firing"}'
        eval_time: 15m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswPossibleDuplicates",alertstate="firing",instance="a",severity="info"}', value: 1 }
  - name: "PpswOutcomesLost: the first one counts, for an hour"
    interval: 1m
    input_series:
      - { series: 'ppsw_outcomes_lost_total{instance="a"}', values: _x10 1x120 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswOutcomesLost",alertstate="firing"}', eval_time: 100m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswOutcomesLost",alertstate="firing"}'
        eval_time: 15m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswOutcomesLost",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswMailWaitsForLeavers: the first deferral counts, for six hours"
    interval: 1m
    input_series:
      - { series: 'ppsw_owner_changed_deferrals_total{instance="a"}', values: _x10 1x420 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswMailWaitsForLeavers",alertstate="firing"}', eval_time: 400m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswMailWaitsForLeavers",alertstate="firing"}'
        eval_time: 15m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswMailWaitsForLeavers",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswMessageHeldForCrashes: the first one counts, for an hour"
    interval: 1m
    input_series:
      - { series: 'ppsw_crash_holds_total{instance="a"}', values: _x10 1x120 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswMessageHeldForCrashes",alertstate="firing"}', eval_time: 100m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswMessageHeldForCrashes",alertstate="firing"}'
        eval_time: 15m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswMessageHeldForCrashes",alertstate="firing",instance="a",severity="critical"}', value: 1 }
  - name: "PpswPanics: the first one counts, for an hour"
    interval: 1m
    input_series:
      - { series: 'ppsw_panics_total{instance="a",task="session"}', values: _x10 1x120 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswPanics",alertstate="firing"}', eval_time: 100m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswPanics",alertstate="firing"}'
        eval_time: 15m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswPanics",alertstate="firing",instance="a",severity="warning",task="session"}', value: 1 }
  - name: "PpswMailLogIncomplete: a has lost lines, b could not write"
    interval: 1m
    input_series:
      - { series: 'ppsw_maillog_lost_total{instance="a"}', values: _x10 5x50 }
      - { series: 'ppsw_maillog_errors_total{instance="b"}', values: _x10 1x50 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswMailLogIncomplete",alertstate="firing"}', eval_time: 40m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswMailLogIncomplete",alertstate="firing"}'
        eval_time: 12m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswMailLogIncomplete",alertstate="firing",instance="a",severity="warning"}', value: 1 }
          - { labels: 'ALERTS{alertname="PpswMailLogIncomplete",alertstate="firing",instance="b",severity="warning"}', value: 1 }
  - name: "PpswTablesBehind: two minutes to catch up"
    interval: 1m
    input_series:
      - { series: 'ppsw_tables_behind{instance="a"}', values: 0x5 1x20 }
      - { series: 'ppsw_tables_behind{instance="b"}', values: 0x5 1 0x20 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswTablesBehind",alertstate="firing"}', eval_time: 7m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswTablesBehind",alertstate="firing"}'
        eval_time: 9m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswTablesBehind",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswTablesDiffer: b is a minute late"
    interval: 1m
    input_series:
      - { series: 'ppsw_tables_generation{instance="a"}', values: 4x40 }
      - { series: 'ppsw_tables_generation{instance="b"}', values: 4x10 4 5x30 }
      - { series: 'ppsw_tables_generation{instance="c"}', values: 4x10 5x30 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswTablesDiffer",alertstate="firing"}', eval_time: 14m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswTablesDiffer",alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswTablesDiffer",alertstate="firing",instance="a",severity="critical"}', value: 1 }
  - name: "PpswDomainsFailing: b does not lead the control group, and fetches nothing"
    interval: 1m
    input_series:
      - { series: 'ppsw_https_oldest_success_age_seconds{instance="a"}', values: 80000+60x400 }
      - { series: 'ppsw_https_oldest_success_age_seconds{instance="b"}', values: 100000x400 }
      - { series: 'ppsw_raft_leading{group="0",instance="a"}', values: 1x400 }
      - { series: 'ppsw_raft_leading{group="0",instance="b"}', values: 0x400 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswDomainsFailing",alertstate="firing"}', eval_time: 1h, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswDomainsFailing",alertstate="firing"}'
        eval_time: 3h
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswDomainsFailing",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswClockWrong: b is only a second off"
    interval: 1m
    input_series:
      - { series: 'ppsw_clock_offset_seconds{instance="a"}', values: 0x5 -30x20 }
      - { series: 'ppsw_clock_offset_seconds{instance="b"}', values: 1x25 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswClockWrong",alertstate="firing"}', eval_time: 7m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswClockWrong",alertstate="firing"}'
        eval_time: 9m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswClockWrong",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswNodeFault: b has failed to reach one host once"
    interval: 1m
    input_series:
      - { series: 'ppsw_node_fault{instance="a",cause="connect"}', values: 0x5 1x40 }
      - { series: 'ppsw_node_fault{instance="b",cause="connect"}', values: 0x5 1x10 0x30 }
      - { series: 'ppsw_node_fault{instance="c",cause="disk"}', values: 0x30 1x15 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswNodeFault",alertstate="firing"}', eval_time: 15m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswNodeFault",alertstate="firing"}'
        eval_time: 25m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswNodeFault",alertstate="firing",cause="connect",instance="a",severity="warning"}', value: 1 }
    alert_rule_test:
      - alertname: PpswNodeFault
        eval_time: 34m
        exp_alerts:
          - exp_labels: { cause: connect, instance: a, severity: warning }
            exp_annotations:
              summary: "a cannot connect to mail servers that other nodes reach"
              description: "`ppswctl status` has the details, and shows whether other nodes do its work."
              runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswnodefault
          - exp_labels: { cause: disk, instance: c, severity: warning }
            exp_annotations:
              summary: "c has a disk that hangs"
              description: "`ppswctl status` has the details, and shows whether other nodes do its work."
              runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswnodefault
  - name: "PpswStandingAside: a relapses, b stands aside once, and later c stays aside"
    interval: 1m
    input_series:
      - { series: 'ppsw_automatic_handovers_total{instance="a"}', values: 0x5 1x5 2x5 3x90 }
      - { series: 'ppsw_automatic_handovers_total{instance="b"}', values: 0x5 1x100 }
      - { series: 'ppsw_standing_aside{instance="b"}', values: 0x5 1 1 0x100 }
      - { series: 'ppsw_standing_aside{instance="c"}', values: 0x80 1x20 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswStandingAside",alertstate="firing"}', eval_time: 15m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswStandingAside",alertstate="firing"}'
        eval_time: 30m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswStandingAside",alertstate="firing",instance="a",severity="warning"}', value: 1 }
      - expr: 'ALERTS{alertname="PpswStandingAside",alertstate="firing"}'
        eval_time: 90m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswStandingAside",alertstate="firing",instance="c",severity="warning"}', value: 1 }
  - name: "PpswReplicaLagging: node 2 catches up, and node 3 does not under either leader"
    interval: 1m
    input_series:
      - { series: 'ppsw_raft_replica_lag_entries{instance="a",group="1",node="3"}', values: 5000x9 0x30 }
      - { series: 'ppsw_raft_replica_lag_entries{instance="b",group="1",node="3"}', values: 0x9 6000x30 }
      - { series: 'ppsw_raft_replica_lag_entries{instance="a",group="1",node="2"}', values: 5000x5 20x30 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswReplicaLagging",alertstate="firing"}', eval_time: 14m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswReplicaLagging",alertstate="firing"}'
        eval_time: 17m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswReplicaLagging",alertstate="firing",node="3",severity="warning"}', value: 1 }
  - name: "PpswDescriptorsLow: b has enough"
    interval: 1m
    input_series:
      - { series: 'ppsw_process_open_fds{instance="a"}', values: 900x20 }
      - { series: 'ppsw_process_max_fds{instance="a"}', values: 1024x20 }
      - { series: 'ppsw_process_open_fds{instance="b"}', values: 900x20 }
      - { series: 'ppsw_process_max_fds{instance="b"}', values: 65536x20 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswDescriptorsLow",alertstate="firing"}', eval_time: 9m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswDescriptorsLow",alertstate="firing"}'
        eval_time: 11m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswDescriptorsLow",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswLookupsFailing: b has the usual share, and c a single failure"
    interval: 1m
    input_series:
      - { series: 'ppsw_dns_questions_total{instance="a",result="timed_out",type="MX"}', values: 0+18x90 }
      - { series: 'ppsw_dns_questions_total{instance="a",result="found",type="MX"}', values: 0+2x90 }
      - { series: 'ppsw_dns_questions_total{instance="b",result="timed_out",type="MX"}', values: 0+2x90 }
      - { series: 'ppsw_dns_questions_total{instance="b",result="found",type="MX"}', values: 0+38x90 }
      - { series: 'ppsw_dns_questions_total{instance="c",result="timed_out",type="MX"}', values: 0x10 1x80 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswLookupsFailing",alertstate="firing"}', eval_time: 14m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswLookupsFailing",alertstate="firing"}'
        eval_time: 30m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswLookupsFailing",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswLogUnrepaired: b is repaired at once"
    interval: 1m
    input_series:
      - { series: 'ppsw_log_damaged_entries{instance="a"}', values: 2x40 }
      - { series: 'ppsw_log_damaged_entries{instance="b"}', values: 2 2 0x40 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswLogUnrepaired",alertstate="firing"}', eval_time: 29m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswLogUnrepaired",alertstate="firing"}'
        eval_time: 31m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswLogUnrepaired",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswLogEntriesLost: the first one counts"
    interval: 1m
    input_series:
      - { series: 'ppsw_log_lost_entries_total{instance="a"}', values: _x10 1x20 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswLogEntriesLost",alertstate="firing"}', eval_time: 9m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswLogEntriesLost",alertstate="firing"}'
        eval_time: 12m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswLogEntriesLost",alertstate="firing",instance="a",severity="critical"}', value: 1 }
  - name: "PpswFilterSkipped: b and c skip a few large messages"
    interval: 1m
    input_series:
      - { series: 'ppsw_filter_messages_total{instance="a",result="unchecked",filter="spam"}', values: 0+18x90 }
      - { series: 'ppsw_filter_messages_total{instance="a",result="accept",filter="spam"}', values: 0+2x90 }
      - { series: 'ppsw_filter_messages_total{instance="b",result="unchecked",filter="spam"}', values: 0+2x90 }
      - { series: 'ppsw_filter_messages_total{instance="b",result="accept",filter="spam"}', values: 0+38x90 }
      - { series: 'ppsw_filter_messages_total{instance="c",result="unchecked",filter="spam"}', values: 0x10 1x80 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswFilterSkipped",alertstate="firing"}', eval_time: 14m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswFilterSkipped",alertstate="firing"}'
        eval_time: 30m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswFilterSkipped",alertstate="firing",filter="spam",instance="a",severity="warning"}', value: 1 }
  - name: "PpswPolicyServiceFailing: b and c lose a few requests"
    interval: 1m
    input_series:
      - { series: 'ppsw_policy_service_requests_total{instance="a",result="failed",server="quota"}', values: 0+18x90 }
      - { series: 'ppsw_policy_service_requests_total{instance="a",result="answered",server="quota"}', values: 0+2x90 }
      - { series: 'ppsw_policy_service_requests_total{instance="b",result="failed",server="quota"}', values: 0+2x90 }
      - { series: 'ppsw_policy_service_requests_total{instance="b",result="answered",server="quota"}', values: 0+38x90 }
      - { series: 'ppsw_policy_service_requests_total{instance="c",result="failed",server="quota"}', values: 0x10 1x80 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswPolicyServiceFailing",alertstate="firing"}', eval_time: 14m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswPolicyServiceFailing",alertstate="firing"}'
        eval_time: 30m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswPolicyServiceFailing",alertstate="firing",instance="a",server="quota",severity="warning"}', value: 1 }
  - name: "PpswDnsListRefuses: b is refused only once"
    interval: 1m
    input_series:
      - { series: 'ppsw_dns_list_refusals_total{instance="a"}', values: 1x60 2x60 }
      - { series: 'ppsw_dns_list_refusals_total{instance="b"}', values: 1x120 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswDnsListRefuses",alertstate="firing"}', eval_time: 80m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswDnsListRefuses",alertstate="firing"}'
        eval_time: 105m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswDnsListRefuses",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswRatesNotCounted: the table of b is full for a moment"
    interval: 1m
    input_series:
      - { series: 'ppsw_rates_not_counted_total{instance="a"}', values: 0+5x90 }
      - { series: 'ppsw_rates_not_counted_total{instance="b"}', values: 0x5 20x85 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswRatesNotCounted",alertstate="firing"}', eval_time: 14m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswRatesNotCounted",alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswRatesNotCounted",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswTlsFailing: b and c meet a few old clients"
    interval: 1m
    input_series:
      - { series: 'ppsw_smtp_tls_handshakes_total{instance="a",result="failed"}', values: 0+18x90 }
      - { series: 'ppsw_smtp_tls_handshakes_total{instance="a",result="done"}', values: 0+2x90 }
      - { series: 'ppsw_smtp_tls_handshakes_total{instance="b",result="failed"}', values: 0+2x90 }
      - { series: 'ppsw_smtp_tls_handshakes_total{instance="b",result="done"}', values: 0+38x90 }
      - { series: 'ppsw_smtp_tls_handshakes_total{instance="c",result="failed"}', values: 0x10 1x80 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswTlsFailing",alertstate="firing"}', eval_time: 29m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswTlsFailing",alertstate="firing"}'
        eval_time: 40m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswTlsFailing",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswPasswordChecksFailing: the Dovecot of b restarts once"
    interval: 1m
    input_series:
      - { series: 'ppsw_dovecot_failures_total{instance="a"}', values: 0+5x90 }
      - { series: 'ppsw_dovecot_failures_total{instance="b"}', values: 0x5 20x85 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswPasswordChecksFailing",alertstate="firing"}', eval_time: 14m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswPasswordChecksFailing",alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswPasswordChecksFailing",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswQueueStalled: b delivers other mail, and c is idle"
    interval: 1m
    input_series:
      - { series: 'ppsw_queue_oldest_age_seconds{instance="a",state="queued",partition="1"}', values: 0+60x60 }
      - { series: 'ppsw_queue_oldest_age_seconds{instance="b",state="queued",partition="2"}', values: 0+60x60 }
      - { series: 'ppsw_queue_oldest_age_seconds{instance="c",state="queued",partition="3"}', values: 0+60x60 }
      - { series: 'ppsw_messages_accepted_total{instance="a"}', values: 0+5x60 }
      - { series: 'ppsw_messages_accepted_total{instance="b"}', values: 0+5x60 }
      - { series: 'ppsw_messages_completed_total{instance="b"}', values: 0+4x60 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswQueueStalled",alertstate="firing"}', eval_time: 30m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswQueueStalled",alertstate="firing"}'
        eval_time: 40m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswQueueStalled",alertstate="firing",instance="a",severity="critical"}', value: 1 }
  - name: "PpswMailOld: b has mail for a dead domain, and held mail"
    interval: 1m
    input_series:
      - { series: 'ppsw_queue_oldest_age_seconds{instance="a",state="queued",partition="1"}', values: 518400+60x60 }
      - { series: 'ppsw_queue_oldest_age_seconds{instance="b",state="queued",partition="2"}', values: 430000+60x60 }
      - { series: 'ppsw_queue_oldest_age_seconds{instance="b",state="held",partition="2"}', values: 900000+60x60 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswMailOld",alertstate="firing"}', eval_time: 29m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswMailOld",alertstate="firing"}'
        eval_time: 35m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswMailOld",alertstate="firing",instance="a",severity="info"}', value: 1 }
  - name: "PpswMailBounces: b has the usual share, and c a single bounce"
    interval: 1m
    input_series:
      - { series: 'ppsw_delivery_attempts_total{instance="a",result="failed",transport="smtp"}', values: 0+18x90 }
      - { series: 'ppsw_delivery_attempts_total{instance="a",result="delivered",transport="smtp"}', values: 0+2x90 }
      - { series: 'ppsw_delivery_attempts_total{instance="b",result="failed",transport="smtp"}', values: 0+2x90 }
      - { series: 'ppsw_delivery_attempts_total{instance="b",result="delivered",transport="smtp"}', values: 0+38x90 }
      - { series: 'ppsw_delivery_attempts_total{instance="c",result="failed",transport="smtp"}', values: 0x10 1x80 }
      - { series: 'ppsw_delivery_attempts_total{instance="a",result="deferred",transport="smtp"}', values: 0+500x90 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswMailBounces",alertstate="firing"}', eval_time: 14m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswMailBounces",alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswMailBounces",alertstate="firing",instance="a",severity="critical"}', value: 1 }
  - name: "PpswMailBounces: a green verdict does not silence it"
    interval: 1m
    input_series:
      - { series: 'ppsw_delivery_attempts_total{instance="a",result="failed",transport="smtp"}', values: 0+18x90 }
      - { series: 'ppsw_leader_flow_level{instance="b"}', values: 0x90 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswMailBounces",alertstate="firing"}', eval_time: 14m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswMailBounces",alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswMailBounces",alertstate="firing",instance="a",severity="critical"}', value: 1 }
  - name: "PpswMailNotFlowing: c is cut off, and later the leader agrees"
    interval: 1m
    input_series:
      - { series: 'ppsw_leader_flow_level{instance="a"}', values: 1x10 2x10 }
      - { series: 'ppsw_mail_flow_level{instance="a"}', values: 1x10 2x10 }
      - { series: 'ppsw_mail_flow_level{instance="c"}', values: 2x21 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswMailNotFlowing",alertstate="firing"}', eval_time: 10m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswMailNotFlowing",alertstate="firing"}'
        eval_time: 15m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswMailNotFlowing",alertstate="firing",severity="critical"}', value: 1 }
  - name: "PpswMailNeedsAttention: a node of 0.5.0 leads, and has only the older metric"
    interval: 1m
    input_series:
      - { series: 'ppsw_mail_flow_level{instance="a"}', values: 0x5 1x40 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswMailNeedsAttention",alertstate="firing"}', eval_time: 30m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswMailNeedsAttention",alertstate="firing"}'
        eval_time: 40m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswMailNeedsAttention",alertstate="firing",severity="warning"}', value: 1 }
  - name: "PpswMailNeedsAttention: b is drained, and a second problem begins after an hour"
    interval: 1m
    input_series:
      - { series: 'ppsw_leader_flow_level{instance="a"}', values: 1x100 }
      - { series: 'ppsw_mail_flow_problems{instance="a"}', values: 1x60 2x40 }
      - { series: 'ppsw_drained{instance="b"}', values: 1x100 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswMailNeedsAttention"}', eval_time: 55m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswMailNeedsAttention",alertstate="firing"}'
        eval_time: 95m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswMailNeedsAttention",alertstate="firing",severity="warning"}', value: 1 }
  - name: "PpswHistoryIncomplete: b loses events only once"
    interval: 1m
    input_series:
      - { series: 'ppsw_history_lost_total{instance="a"}', values: 0+5x90 }
      - { series: 'ppsw_history_lost_total{instance="b"}', values: 0x5 20x85 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswHistoryIncomplete",alertstate="firing"}', eval_time: 14m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswHistoryIncomplete",alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswHistoryIncomplete",alertstate="firing",instance="a",severity="warning"}', value: 1 }
  - name: "PpswTracesLost: the collector of b restarts once"
    interval: 1m
    input_series:
      - { series: 'ppsw_otlp_lost_spans_total{instance="a"}', values: 0+5x90 }
      - { series: 'ppsw_otlp_lost_spans_total{instance="b"}', values: 0x5 20x85 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswTracesLost",alertstate="firing"}', eval_time: 29m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswTracesLost",alertstate="firing"}'
        eval_time: 35m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswTracesLost",alertstate="firing",instance="a",severity="info"}', value: 1 }
  - name: "PpswPushRefusesMail: one alert for all nodes, at once"
    interval: 1m
    input_series:
      - { series: 'ppsw_push_grace_remaining_seconds{instance="a"}', values: 0x5 3600-60x20 }
      - { series: 'ppsw_push_grace_remaining_seconds{instance="b"}', values: 0x5 3600-60x20 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswPushRefusesMail",alertstate="firing"}', eval_time: 5m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswPushRefusesMail",alertstate="firing"}'
        eval_time: 6m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswPushRefusesMail",alertstate="firing",severity="critical"}', value: 1 }
