"""Starts and stops nodes on this machine: `iotdb start`, `iotdb stop` and `iotdb demo`."""
