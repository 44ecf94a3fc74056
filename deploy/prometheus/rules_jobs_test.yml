# The nodes are found under any job name, and beside other programs. Run by: promtool test rules rules_jobs_test.yml
rule_files: [rules.yml]
evaluation_interval: 1m

tests:
  - name: "A healthy cluster shares its job with programs that are down, and its machines with another job"
    interval: 1m
    input_series:
      - { series: 'up{job="pods",instance="a"}', values: 1x20 }
      - { series: 'ppsw_process_start_time_seconds{job="pods",instance="a"}', values: 0x20 }
      - { series: 'up{job="pods",instance="web"}', values: 1x4 0x15 }
      - { series: 'up{job="pods",instance="database"}', values: 0x20 }
      - { series: 'up{job="machines",instance="a"}', values: 0x20 }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS[20m])', eval_time: 20m, exp_samples: [] }
  - name: "Two nodes of three fail beside healthy programs, and stay down for longer than a day"
    interval: 5m
    input_series:
      - { series: 'up{job="pods",instance="a"}', values: 1x320 }
      - { series: 'up{job="pods",instance="b"}', values: 1 0x320 }
      - { series: 'up{job="pods",instance="c"}', values: 1 0x320 }
      - { series: 'ppsw_process_start_time_seconds{job="pods",instance="a"}', values: 0x320 }
      - { series: 'ppsw_process_start_time_seconds{job="pods",instance="b"}', values: 0 stale }
      - { series: 'ppsw_process_start_time_seconds{job="pods",instance="c"}', values: 0 stale }
      - { series: 'up{job="pods",instance="web"}', values: 1x320 }
      - { series: 'up{job="pods",instance="database"}', values: 1x320 }
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 26h
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswNodeDown",alertstate="firing",instance="b",job="pods",severity="warning"}', value: 1 }
          - { labels: 'ALERTS{alertname="PpswNodeDown",alertstate="firing",instance="c",job="pods",severity="warning"}', value: 1 }
          - { labels: 'ALERTS{alertname="PpswMajorityLost",alertstate="firing",severity="critical"}', value: 1 }
          - { labels: 'ALERTS{alertname="PpswNoMail",alertstate="firing",severity="critical"}', value: 1 }
  - name: "A node with the label has never answered"
    interval: 1m
    input_series:
      - { series: 'up{job="mail",instance="a",ppswitch="node"}', values: 1x20 }
      - { series: 'up{job="mail",instance="b",ppswitch="node"}', values: 1x20 }
      - { series: 'up{job="mail",instance="c",ppswitch="node"}', values: 0x20 }
      - { series: 'ppsw_process_start_time_seconds{job="mail",instance="a",ppswitch="node"}', values: 0x20 }
      - { series: 'ppsw_survivable_node_losses{job="mail",instance="a",ppswitch="node"}', values: 0x20 }
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - { labels: 'ALERTS{alertname="PpswNodeDown",alertstate="firing",instance="c",job="mail",ppswitch="node",severity="warning"}', value: 1 }
          - { labels: 'ALERTS{alertname="PpswNoSpareNode",alertstate="firing",severity="warning"}', value: 1 }
  - name: "Another program takes over the address of a node"
    interval: 1m
    input_series:
      - { series: 'up{job="pods",instance="a"}', values: 1x20 }
      - { series: 'ppsw_process_start_time_seconds{job="pods",instance="a"}', values: 0x20 }
      - { series: 'up{job="pods",instance="b"}', values: 1x20 }
      - { series: 'ppsw_process_start_time_seconds{job="pods",instance="b"}', values: 0x4 stale }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS[20m])', eval_time: 20m, exp_samples: [] }
      - { expr: 'count(ppsw:node_up)', eval_time: 20m, exp_samples: [{ labels: '{}', value: 1 }] }
