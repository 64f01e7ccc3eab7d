"""`stop-node.sh [CONF_DIR] [-p PORT] [-t SECONDS]` stops a node by its pid file and waits for it to exit."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

import click

from iotdb_cluster.cli.client.admin_client import AdminUnreachable, NodetoolClient
from iotdb_cluster.common.nodetool import GetHealth, Health
from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS, DONE, UNREACHABLE, CommandFailed
from iotdb_cluster.server.homes import home_of, is_alive, owner, running_node


@click.command("stop-node", context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("conf", type=click.Path(path_type=Path), required=False)
@click.option("-p", "--port", type=int, help="Nodetool port of the node, if its pid file is not available.")
@click.option(
    "-t", "--seconds", type=float, default=30.0, show_default=True, help="Seconds to wait for the node to stop."
)
def stop(conf: Path | None, port: int | None, seconds: float) -> int:
    """Stop the node whose configuration directory is CONF (default: that of this installation)."""
    pid = running_node(home_of(conf)) if port is None else pid_on_port(port)
    if pid is None:
        click.echo("No IoTDB server to stop")
        return BAD_ARGUMENTS
    return stop_node(pid, seconds)


def pid_on_port(port: int) -> int | None:
    """Return the pid of the node on a nodetool port, or of its supervisor, which would restart it; None if absent."""
    try:
        health = NodetoolClient("127.0.0.1", port).send(GetHealth())
    except AdminUnreachable:
        return None
    return (health.supervisor_pid or health.pid or None) if isinstance(health, Health) else None


def stop_node(pid: int, seconds: float) -> int:
    """Send SIGTERM to a node and wait up to `seconds` for it to exit. Return the command's exit code."""
    signal_node(pid)
    deadline = time.monotonic() + seconds
    while is_alive(pid):
        if time.monotonic() > deadline:
            click.echo(f"the node (pid {pid}) is still running after {seconds:.0f} s: check its log", err=True)
            return UNREACHABLE
        time.sleep(0.05)
    click.echo(f"the node (pid {pid}) has stopped")
    return DONE


def signal_node(pid: int, signum: signal.Signals = signal.SIGTERM) -> None:
    """Send a signal to a node, unless it has already exited. Raise `CommandFailed` if another user owns it."""
    try:
        os.kill(pid, signum)
    except ProcessLookupError:
        return
    except PermissionError:
        user = owner(Path(f"/proc/{pid}"))
        allowed = "root" if user == "root" else f"{user} and root"
        raise CommandFailed(f"the node (pid {pid}) runs as user {user}: only {allowed} can stop it") from None
