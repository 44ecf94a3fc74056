# Prometheus for a ppswitch cluster. docs/guides/monitoring.md explains how to install it.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

# A copy of rules.yml, beside this file.
rule_files: [ppswitch.yml]

alerting:
  alertmanagers:
    - static_configs:
        - targets: ["localhost:9093"]

scrape_configs:
  # The job may have any name.
  - job_name: ppswitch
    static_configs:
      # The `http` address of each node, including witnesses. Do not scrape through a load balancer.
      - targets:
          - ppsw-1.example.org:2580
          - ppsw-2.example.org:2580
          - ppsw-3.example.org:2580
        # With this label, a node counts as down even if Prometheus has never reached it.
        labels:
          ppswitch: node
