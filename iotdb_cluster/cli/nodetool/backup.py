"""The nodetool commands `backup`, `restore` and `content`, which run long jobs on the connected node."""

from __future__ import annotations

import sys
import time
from typing import Any

import click

from iotdb_cluster.cli.client.admin_client import Asker
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.server.exit_codes import REFUSED

POLL_S = 0.2
CONTENT_S = 3_600.0  # the digest reads all data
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
def backup(asker: Asker, directory: str) -> None:
    """Back up the cluster to a new directory on the connected node"""
    result = _carried_out(asker, "backup", directory)
    groups = "1 group" if result.get("groups") == 1 else f"{result.get('groups')} groups"
    text = f"backup of {groups}, {result.get('bytes', 0) / MIB:.1f} MiB, in {directory}"
    asker.show(result, [text])


@click.command()
@click.argument("directory")
@click.pass_obj
def restore(asker: Asker, directory: str) -> None:
    """Restore a backup from a directory on the connected node into this new cluster"""
    result = _carried_out(asker, "restore", directory)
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
    asker.show(result, lines)


@click.command()
@click.pass_obj
def content(asker: Asker) -> None:
    """Print a digest of each database's content, for comparing clusters"""
    answer = asker("content", timeout_s=CONTENT_S)
    asker.show(answer, [f"{digest}  {path}" for path, digest in sorted(answer.get("storage_groups", {}).items())])


COMMANDS = (backup, restore, content)


def _carried_out(asker: Asker, command: str, directory: str) -> dict[str, Any]:
    """Start a job on the node, show its progress and return its result. Exit with code 3 if it fails."""
    from iotdb_cluster.cli.nodetool.job_progress import progress  # slow to load

    state = asker(command, directory=directory)
    if state.get("forming"):
        asker.show(state, [])
        sys.exit(REFUSED)
    number = state["job"]
    with progress(quiet=asker.as_json) as shown:
        while not state["ended"]:
            if state["total"]:  # a job has no total before its first phase
                shown.show(state)
            time.sleep(POLL_S)
            state = asker("job")
            if state["job"] != number:
                click.echo(
                    f"error: another {state['name']} has started since, so the result of this one is unknown", err=True
                )
                sys.exit(REFUSED)
    if state["failure"]:
        click.echo(f"error: {state['failure']}", err=True)
        sys.exit(REFUSED)
    return dict(state["result"])
