"""The SQL shell: `iotdb sql` and `iotdb cli`."""
