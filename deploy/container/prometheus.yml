# Prometheus of compose.yaml.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [ppswitch.yml]

scrape_configs:
  - job_name: ppswd
    static_configs:
      - targets: ["ppsw-1:2580", "ppsw-2:2580", "ppsw-3:2580"]
  - job_name: haproxy
    static_configs:
      - targets: ["haproxy:8404"]
