# Prometheus for alerts on readings; see `iotdb docs device-alerts`. prometheus.yml monitors the cluster itself.
global:
  scrape_interval: 30s
  evaluation_interval: 30s

scrape_configs:
  - job_name: devices
    static_configs:
      - targets: ["127.0.0.1:9237"]

rule_files: [device-alerts.yml]

alerting:
  alertmanagers:
    - static_configs:
        - targets: ["127.0.0.1:9093"]
