# What takes days, with longer steps: see rules_test.yml. Run by: promtool test rules rules_slow_test.yml
rule_files: [rules.yml]
evaluation_interval: 30m

tests:
  - name: "PpswHeldForgotten: two days"
    interval: 30m
    input_series:
      - { series: 'ppsw_queue_messages{instance="a",state="held"}', values: 0x16 1x100 }
      - { series: 'ppsw_queue_messages{instance="b",state="held"}', values: 0x117 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswHeldForgotten",alertstate="firing"}', eval_time: 2d1h, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswHeldForgotten",alertstate="firing"}'
        eval_time: 57h30m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswHeldForgotten",alertstate="firing",severity="info"}', value: 1 }
  - name: "PpswHeldForgotten: a partition changes hands, and for a moment nobody counts its messages"
    interval: 5m
    input_series:
      - { series: 'ppsw_queue_messages{instance="a",state="held"}', values: 1x287 0x600 }
      - { series: 'ppsw_queue_messages{instance="b",state="held"}', values: 0x288 1x599 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswHeldForgotten",alertstate="firing"}', eval_time: 47h, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswHeldForgotten",alertstate="firing"}'
        eval_time: 49h
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswHeldForgotten",alertstate="firing",severity="info"}', value: 1 }
  - name: "PpswHeldForgotten: spam in quarantine does not count"
    interval: 5m
    input_series:
      - { series: 'ppsw_queue_messages{instance="a",state="held"}', values: 9x20 }
      - { series: 'ppsw_queue_awaiting_review{instance="a"}', values: 0x10 1x10 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswHeldForgotten"}', eval_time: 30m, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswHeldForgotten"}'
        eval_time: 90m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswHeldForgotten",alertstate="pending",severity="info"}', value: 1 }
  - name: "PpswDnsWrong: the error must survive a second check"
    interval: 5m
    input_series:
      - { series: 'ppsw_dns_errors{instance="a"}', values: 1x40 }
      - { series: 'ppsw_dns_errors{instance="b"}', values: 0x40 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswDnsWrong",alertstate="firing"}', eval_time: 1h, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswDnsWrong",alertstate="firing"}'
        eval_time: 3h
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswDnsWrong",alertstate="firing",severity="warning"}', value: 1 }
  - name: "PpswBackupOld: one backup may fail"
    interval: 30m
    input_series:
      - { series: 'ppsw_backup_timestamp_seconds{instance="a"}', values: 3600x110 }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="PpswBackupOld",alertstate="firing"}', eval_time: 50h, exp_samples: [] }
      - expr: 'ALERTS{alertname="PpswBackupOld",alertstate="firing"}'
        eval_time: 53h
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswBackupOld",alertstate="firing",severity="warning"}', value: 1 }
