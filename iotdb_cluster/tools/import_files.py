"""Runs `iotdb_cluster.cli.import_export.import_command` under its released name."""

import runpy

if __name__ == "__main__":
    runpy.run_module("iotdb_cluster.cli.import_export.import_command", run_name="__main__", alter_sys=True)
