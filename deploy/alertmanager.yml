# Sends all alerts to one webhook; see `iotdb docs monitoring`.
route:
  receiver: webhook
  group_by: [alertname, site] # one message if a whole site fails
  group_wait: 30s
  group_interval: 1m
  repeat_interval: 4h

receivers:
  - name: webhook
    webhook_configs:
      - url: http://127.0.0.1:5001/alerts
        send_resolved: true
