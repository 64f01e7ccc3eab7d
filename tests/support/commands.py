"""Runs `iotdb` subcommands in the test's process, which saves an interpreter startup for each."""

import subprocess
import sys

import click
from click.testing import CliRunner

from iotdb_cluster.cli.main import main
from tests.support.processes import Processes
from tests.support.write_interfaces import until


def run_iotdb(*arguments: object, stdin: str | None = None) -> subprocess.CompletedProcess[str]:
    """Run a client command and capture its output. Commands that start nodes or block signals need a real process."""
    argv = [str(argument) for argument in arguments]
    command = click.Command("iotdb", callback=lambda: sys.exit(main(argv)))
    result = CliRunner().invoke(command, input=stdin, catch_exceptions=False)
    return subprocess.CompletedProcess(argv, result.exit_code, result.stdout, result.stderr)


def run_nodetool(cluster: Processes, *arguments: object, node: int = 1) -> subprocess.CompletedProcess[str]:
    """Run a nodetool command against a node of a cluster."""
    return run_iotdb("nodetool", "-p", cluster.member(node).nodetool_port, *arguments)


def settled_status(cluster: Processes, node: int = 1) -> subprocess.CompletedProcess[str]:
    """Run `nodetool status` until it has no warning or the time is up. A busy machine makes nodes sick for a while."""
    runs = []

    def is_clean() -> bool:
        runs.append(run_nodetool(cluster, "status", node=node))
        return "warning" not in runs[-1].stdout

    until(is_clean)
    return runs[-1]
