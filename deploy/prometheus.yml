# Prometheus for a cluster: prometheus --config.file=deploy/prometheus.yml
# `web_address` opens the web port of a node to other machines. Add a job iotdb-NAME for each other cluster.
global:
  evaluation_interval: 15s

scrape_configs:
  - job_name: iotdb
    scrape_interval: 15s
    static_configs:
      - targets: ["127.0.0.1:18080", "127.0.0.1:18081", "127.0.0.1:18082"]
    # A machine with several processes reports all of them. This makes each one an instance, such as 10.0.0.1:18080/2.
    metric_relabel_configs:
      - source_labels: [instance, process]
        regex: (.+);(.+)
        target_label: instance
        replacement: $1/$2

rule_files: [alerts.yml]

alerting:
  alertmanagers:
    - static_configs:
        - targets: ["127.0.0.1:9093"]
