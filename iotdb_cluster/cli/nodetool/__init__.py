"""Cluster administration commands: `iotdb nodetool` and `iotdb remove`."""
