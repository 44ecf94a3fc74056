# The small troubles of an ordinary day fire no alert. Run by: promtool test rules rules_quiet_test.yml
rule_files: [rules.yml]
evaluation_interval: 5m

tests:
  - name: "An ordinary day"
    interval: 1m
    input_series:
      # Node c is drained and restarted.
      - { series: 'up{job="ppswd",instance="a"}', values: 1x1444 }
      - { series: 'up{job="ppswd",instance="b"}', values: 1x1444 }
      - { series: 'up{job="ppswd",instance="c"}', values: 1x1444 }
      - { series: 'ppsw_drained{instance="c"}', values: 0x499 1x4 0x939 }
      - { series: 'ppsw_led_partitions{instance="c"}', values: 1x499 0x4 1x939 }
      - { series: 'ppsw_raft_leading{instance="a",group="0"}', values: 1x1444 }
      - { series: 'ppsw_raft_leaderless{instance="a",group="0"}', values: 0x1444 }
      - { series: 'ppsw_raft_leader_changes_total{instance="a",group="3"}', values: 1x499 3x944 }
      - { series: 'ppsw_survivable_node_losses{instance="a"}', values: 1x499 0x4 1x939 }
      - { series: 'ppsw_raft_replica_lag_entries{instance="a",group="1",node="3"}', values: 12x499 4000x4 12x939 }
      # The night is quiet. One recipient in twenty is dead, and such mail waits for five days. One post goes to a stale list.
      - { series: 'ppsw_messages_accepted_total{instance="a"}', values: 0+1x359 360+100x1084 }
      - { series: 'ppsw_messages_completed_total{instance="a"}', values: 0+0.8x359 288+99.8x1084 }
      - { series: 'ppsw_delivery_attempts_total{instance="a",result="delivered",transport="smtp"}', values: 0+0.8x359 288+95x1084 }
      - { series: 'ppsw_delivery_attempts_total{instance="a",result="deferred",transport="smtp"}', values: 0+2x359 720+20x1084 }
      - { series: 'ppsw_delivery_attempts_total{instance="a",result="failed",transport="smtp"}', values: 0+0.2x359 72+5x499 3500+5x584 }
      - { series: 'ppsw_queue_messages{instance="a",state="queued",partition="1"}', values: 400x1444 }
      - { series: 'ppsw_queue_messages{instance="a",state="held",partition="1"}', values: 0x499 3x254 0x689 }
      - { series: 'ppsw_queue_oldest_age_seconds{instance="a",state="queued",partition="1"}', values: 370000+60x1444 }
      - { series: 'ppsw_busiest_sender_recipients{instance="a",kind="user"}', values: 300x1444 }
      # Strangers have broken DNS, old TLS, wrong passwords and large messages. One host is unreachable for a moment.
      - { series: 'ppsw_dns_questions_total{instance="a",result="found",type="MX"}', values: 0+80x1444 }
      - { series: 'ppsw_dns_questions_total{instance="a",result="timed_out",type="MX"}', values: 0+6x1444 }
      - { series: 'ppsw_dns_questions_total{instance="a",result="failed",type="PTR"}', values: 0+80x1444 }
      - { series: 'ppsw_dns_questions_total{instance="a",result="found",type="PTR"}', values: 0+6x1444 }
      - { series: 'ppsw_smtp_tls_handshakes_total{instance="a",result="done"}', values: 0+80x1444 }
      - { series: 'ppsw_smtp_tls_handshakes_total{instance="a",result="failed"}', values: 0+6x1444 }
      - { series: 'ppsw_smtp_connections_total{instance="a",result="accepted"}', values: 0+80x1444 }
      - { series: 'ppsw_smtp_connections_total{instance="a",result="host_full"}', values: 0+6x1444 }
      - { series: 'ppsw_filter_messages_total{instance="a",result="accept",filter="spam"}', values: 0+80x1444 }
      - { series: 'ppsw_filter_messages_total{instance="a",result="unchecked",filter="spam"}', values: 0+6x1444 }
      - { series: 'ppsw_smtp_auth_failures_total{instance="a"}', values: 0+8x1444 }
      - { series: 'ppsw_smtp_commands_total{instance="a",command="DATA",class="4xx"}', values: 0+0.6x1444 }
      - { series: 'ppsw_node_fault{instance="a",cause="connect"}', values: 0x499 1x4 1x4 0x934 }
      # The services beside the nodes are restarted once.
      - { series: 'ppsw_automatic_handovers_total{instance="a"}', values: 1x499 2x944 }
      - { series: 'ppsw_standing_aside{instance="a"}', values: 0x499 1x4 0x939 }
      - { series: 'ppsw_dovecot_failures_total{instance="a"}', values: 1x499 9x944 }
      - { series: 'ppsw_otlp_lost_spans_total{instance="a"}', values: 1x499 200x944 }
      - { series: 'ppsw_policy_service_requests_total{instance="a",result="failed",server="quota"}', values: 1x499 30x944 }
      - { series: 'ppsw_policy_service_requests_total{instance="a",result="answered",server="quota"}', values: 0+80x1444 }
      # A harmless push, a backup, and healthy machines.
      - { series: 'ppsw_tables_generation{instance="a"}', values: 1x499 2x944 }
      - { series: 'ppsw_tables_generation{instance="b"}', values: 1x499 2x944 }
      - { series: 'ppsw_push_grace_remaining_seconds{instance="a"}', values: 0x1444 }
      - { series: 'ppsw_backup_timestamp_seconds{instance="a"}', values: 1x499 30000x944 }
      - { series: 'ppsw_clock_offset_seconds{instance="a"}', values: 0.02x1444 }
      - { series: 'ppsw_disk_free_bytes{instance="a"}', values: 50000000000x1444 }
      - { series: 'ppsw_disk_free_inodes{instance="a"}', values: 900000x1444 }
      - { series: 'ppsw_log_bytes{instance="a"}', values: 1200000000x1444 }
      - { series: 'ppsw_log_live_bytes{instance="a"}', values: 40000000x1444 }
      - { series: 'ppsw_log_damaged_entries{instance="a"}', values: 0x1444 }
      - { series: 'ppsw_process_open_fds{instance="a"}', values: 600x1444 }
      - { series: 'ppsw_process_max_fds{instance="a"}', values: 65536x1444 }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[1d])', eval_time: 1d, exp_samples: [] }
