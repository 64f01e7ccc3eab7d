"""Keeps `python -m iotdb_cluster.tools.NAME` working. The commands are in `cli`."""
