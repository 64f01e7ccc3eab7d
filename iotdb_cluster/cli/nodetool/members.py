"""The nodetool commands for slot ownership, slot moves, replication, rebalancing and forced recovery."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import click

from iotdb_cluster.cli.client.admin_client import NodetoolClient
from iotdb_cluster.cli.client.change_progress import format_time_left, format_work_left
from iotdb_cluster.common.limits import MIB

CHANGE_TIMEOUT_S = 60.0
POLL_S = 0.3
NO_MOVES_MESSAGE = "No slots are in the state of data migration, users can change membership."


def _format_ranges(runs: Sequence[Sequence[int]]) -> str:
    return ", ".join(str(first) if first == last else f"{first}-{last}" for first, last in runs)


@click.command()
@click.option("--wait", is_flag=True, help="Show progress until the membership change completes.")
@click.pass_obj
def migration(client: NodetoolClient, wait: bool) -> None:
    """Print the membership change in progress and the slots being moved"""
    response = client("migration")
    last_reported: list[str] = []
    while wait and response.get("change"):
        progress = [format_work_left(response), *response["waiting"][:3]]
        if progress != last_reported:
            last_reported = progress
            click.echo("; ".join(progress), err=True)
        time.sleep(POLL_S)
        response = client("migration")
    client.show(response, [] if response.get("forming") else _change_lines(response))


def _change_lines(response: dict[str, Any]) -> list[str]:
    change = response["change"]
    if change is None:
        return [NO_MOVES_MESSAGE, *map(_loss_line, response["losses"])]
    lines = [f"Some slots are in the state of data migration: {response['slots_left']} are left."]
    paused = ", paused" if change["paused"] else ""
    lines.append(f"Change {change['id']}: {change['kind']} of node {change['node']}{paused}; replicas: "
                 f"{response['replication']}")  # fmt: skip
    lines.append(f"Progress: {format_work_left(response)}")
    lines.append(f"{'Slot num':<20}  {'Data Group':>30}")
    lines += [f"{move['count']:<20}->{move['giver']:>14} to {move['receiver']:<12}" for move in response["moves"]]
    for move in response["moves"]:
        lines.append(f"move {move['move']}: slots {_format_ranges(move['slots'])}{_format_progress(move)}")
    lines += [f"pending: {step}" for step in response["steps"]]
    lines += [f"waiting: {text}" for text in response["waiting"]]
    return [*lines, *map(_loss_line, response["losses"])]


def _loss_line(loss: Sequence[Any]) -> str:
    log_index, node, groups, slots = loss
    label = f"accepted loss (entry {log_index})"
    if not groups:
        return f"{label}: node {node} was started with --accept-loss; its groups had {slots} slots"
    if node:
        return f"{label}: {slots} slots whose only replica was on dead node {node} were recreated empty"
    return f"{label}: group {groups[0]} continues without its majority; it had {slots} slots"


def _format_progress(move: dict[str, Any]) -> str:
    """Format the progress of a slot move, or return "" if the receiving group's leader has reported none."""
    if "phase" not in move:
        return ""
    parts = [f"; {move['phase']}"]
    if move["bytes_total"]:
        parts.append(f"{move['bytes_done'] / MIB:.1f} of {move['bytes_total'] / MIB:.1f} MiB")
    if move["bytes_per_s"]:
        parts.append(f"{move['bytes_per_s'] / MIB:.1f} MiB/s")
    if move["left_s"] is not None:
        parts.append(f"{format_time_left(move['left_s'])} left")
    if move["waits_for"]:
        parts.append(f"waiting: {move['waits_for']}")
    return ", ".join(parts)


@click.command()
@click.pass_obj
def slot(client: NodetoolClient) -> None:
    """Print the slots of each data group"""
    response = client("host", all=True)
    lines = [f"{'Raft group':<50}  {'Slot Number':>20}"]
    for (members, slots), number in zip(response.get("groups", []), response.get("ids", []), strict=True):
        text = f"({', '.join(members)}),id={number}"
        lines.append(f"{text:<50}->{slots:>20}")
    client.show(response, lines)


@click.command()
@click.option("-id", "--raftid", "group", type=int, default=0, help="Node ID (default: the connected node).")
@click.pass_obj
def header(client: NodetoolClient, group: int) -> None:
    """Print information about the data group that a node heads"""
    response = client("header", group=group)
    if not response.get("forming") and not response.get("known"):
        client.show(response, [f"There is no data group headed by node {response['group']}."])
        return
    lines = [f"{'Node Identifier':<20}  {'Node':>30}"]
    for node, text, is_leader in response.get("nodes", []):
        lines.append(f"{node:<20d}->{text:>30} ({'LEADER' if is_leader else 'FOLLOWER'})")
    client.show(response, lines)


@click.command("set-replication")
@click.argument("number", type=int)
@click.pass_obj
def set_replication(client: NodetoolClient, number: int) -> None:
    """Change the replication factor"""
    _report_started(client, client("set-replication", timeout_s=CHANGE_TIMEOUT_S, replication=number))


@click.command()
@click.option("--dry-run", is_flag=True, help="Show the plan without applying it.")
@click.option("--by", type=click.Choice(["slots", "bytes", "points"]), default="slots", show_default=True)
@click.pass_obj
def rebalance(client: NodetoolClient, dry_run: bool, by: str) -> None:
    """Balance the slots, and spread replicas over zones and hosts"""
    response = client("rebalance", timeout_s=CHANGE_TIMEOUT_S, by=by, dry_run=dry_run)
    if client.as_json or response.get("forming"):
        client.show(response, [])
        return
    for move in response["moves"]:
        click.echo(f"{move['slots']} slots from group {move['giver']} to group {move['receiver']}")
    if dry_run:
        for step in response["steps"] or ["nothing to do"]:
            click.echo(f"pending: {step}")
        return
    for repair in response.get("repairs", ()):
        click.echo(repair)
    _report_started(client, response)


@click.command()
@click.pass_obj
def pause(client: NodetoolClient) -> None:
    """Pause the membership change in progress"""
    response = client("pause")
    client.show(
        response, [f"change {response.get('change')} is paused: running steps will finish, but no new ones will start"]
    )


@click.command()
@click.pass_obj
def resume(client: NodetoolClient) -> None:
    """Resume a paused membership change"""
    response = client("resume")
    client.show(response, [f"change {response.get('change')} has resumed"])


@click.command("force-meta")
@click.option("--accept-loss", is_flag=True, help="Proceed even if committed metadata changes may be permanently lost.")
@click.pass_obj
def force_meta(client: NodetoolClient, accept_loss: bool) -> None:
    """Rebuild the meta group without its dead members; run it on a surviving node"""
    response = client("force-meta", timeout_s=CHANGE_TIMEOUT_S, accept_loss=accept_loss)
    lines = [
        f"the meta group has started generation {response['generation']} with the log of node {response['node']}, "
        f"which ends with entry {response['last']} of term {response['term']}",
        f"other members: {', '.join(f'node {node}' for node in response['survivors']) or 'none'}",
        f"excluded as dead: {', '.join(f'node {node}' for node in response['left_out'])}; "
        "remove or replace each of them now: remove-node.sh, add-node.sh --replace",
    ]
    client.show(response, lines)


@click.command("force-group")
@click.argument("group", type=int)
@click.option("--accept-loss", is_flag=True, help="Proceed even if acknowledged writes may be permanently lost.")
@click.pass_obj
def force_group(client: NodetoolClient, group: int, accept_loss: bool) -> None:
    """Force a data group to continue without its dead replicas, which may lose data"""
    response = client("force-group", timeout_s=CHANGE_TIMEOUT_S, group=group, accept_loss=accept_loss)
    excluded = ", ".join(f"node {node}" for node in response["left_out"])
    lines = [
        f"group {group} starts generation {response['generation']} without its replicas on {excluded}",
        "remove or replace these nodes: remove-node.sh, add-node.sh --replace; if one comes back, run set-replication "
        "with the current replication factor to give it replicas again",
    ]
    client.show(response, lines)


def _report_started(client: NodetoolClient, response: dict[str, Any]) -> None:
    if not response.get("change"):
        client.show(response, ["nothing to do"])
    else:
        client.show(response, [f"change {response['change']} has started: nodetool.sh migration shows its progress"])


COMMANDS = (force_group, force_meta, header, migration, pause, rebalance, resume, set_replication, slot)
