"""The nodetool commands `backup`, `restore` and `content`, which run long jobs on the connected node."""

from __future__ import annotations

import sys
import time
from typing import Any

import click

from iotdb_cluster.cli.client.admin_client import NodetoolClient
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.server.exit_codes import REFUSED

POLL_S = 0.2
CONTENT_TIMEOUT_S = 3_600.0  # the digest reads all data
_RESTORED = {
    "users": "users",
    "roles": "roles",
    "templates": "templates",
    "ttl_rules": "TTL rules",
    "continuous_queries": "continuous queries",
}


@click.command()
@click.argument("directory")
@click.pass_obj
def backup(client: NodetoolClient, directory: str) -> None:
    """Back up the cluster to a new directory on the connected node"""
    result = _run_job(client, "backup", directory)
    groups = "1 group" if result.get("groups") == 1 else f"{result.get('groups')} groups"
    text = f"backup of {groups}, {result.get('bytes', 0) / MIB:.1f} MiB, in {directory}"
    client.show(result, [text])


@click.command()
@click.argument("directory")
@click.pass_obj
def restore(client: NodetoolClient, directory: str) -> None:
    """Restore a backup from a directory on the connected node into this new cluster"""
    result = _run_job(client, "restore", directory)
    lines = [
        f"restored {result.get('storage_groups')} databases, {result.get('series')} series, "
        f"{result.get('points')} points; content matches the backup: {'yes' if result.get('equal') else 'NO'}"
    ]
    if "users" in result:  # older nodes do not report these
        counts = (f"{result[key]} {name}" for key, name in _RESTORED.items())
        lines.insert(0, f"restored {', '.join(counts)}")
    if skipped := result.get("left_out"):
        more = result.get("left_out_count", len(skipped)) - len(skipped)
        names = ", ".join(skipped) + (f" and {more} more" if more else "")
        lines.append(f"skipped because they were created or deleted during the backup: {names}")
        lines.append("everything else written before the backup began is restored; send later writes again")
    client.show(result, lines)


@click.command()
@click.pass_obj
def content(client: NodetoolClient) -> None:
    """Print a digest of each database's content, for comparing clusters"""
    response = client("content", timeout_s=CONTENT_TIMEOUT_S)
    client.show(response, [f"{digest}  {path}" for path, digest in sorted(response.get("storage_groups", {}).items())])


COMMANDS = (backup, restore, content)


def _run_job(client: NodetoolClient, command: str, directory: str) -> dict[str, Any]:
    """Start a job on the node, show its progress and return its result. Exit with code 3 if it fails."""
    from iotdb_cluster.cli.nodetool.job_progress import progress_display  # slow to load

    state = client(command, directory=directory)
    if state.get("forming"):
        client.show(state, [])
        sys.exit(REFUSED)
    job_id = state["job"]
    with progress_display(quiet=client.as_json) as display:
        while not state["ended"]:
            if state["total"]:  # a job has no total before its first phase
                display.show(state)
            time.sleep(POLL_S)
            state = client("job")
            if state["job"] != job_id:
                click.echo(
                    f"error: another {state['name']} has started since, so the result of this one is unknown", err=True
                )
                sys.exit(REFUSED)
    if state["failure"]:
        click.echo(f"error: {state['failure']}", err=True)
        sys.exit(REFUSED)
    return dict(state["result"])
