"""Runs `iotdb_cluster.cli.nodetool.commands` under its released name."""

import runpy

if __name__ == "__main__":
    runpy.run_module("iotdb_cluster.cli.nodetool.commands", run_name="__main__", alter_sys=True)
