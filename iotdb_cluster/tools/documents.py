"""Runs `iotdb_cluster.cli.documents` under its released name."""

import runpy

if __name__ == "__main__":
    runpy.run_module("iotdb_cluster.cli.documents", run_name="__main__", alter_sys=True)
