"""Keeps `python -m iotdb_cluster.tools.NAME` working. The commands are in `cli`."""

from iotdb_cluster.common.terminal import protect_terminals

protect_terminals()  # these programs do not start in `cli.main`
