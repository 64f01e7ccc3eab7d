"""Runs `iotdb_cluster.cli.raft_log` under its released name."""

import runpy

if __name__ == "__main__":
    runpy.run_module("iotdb_cluster.cli.raft_log", run_name="__main__", alter_sys=True)
