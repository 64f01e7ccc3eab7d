"""The nodetool commands for placement, slot moves, replication, rebalancing and forced recovery."""

from __future__ import annotations

import time
from collections.abc import Sequence

import click

from iotdb_cluster.cli.client.admin_client import NodetoolClient
from iotdb_cluster.cli.client.change_progress import format_time_left, format_work_left
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.warning_text import WarningText, labeled
from iotdb_cluster.server.exit_codes import REFUSED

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
    response = client(nodetool.GetMigration())
    last_reported: list[str] = []
    while wait and response.change:
        progress = [format_work_left(response), *response.waiting[:3]]
        if progress != last_reported:
            last_reported = progress
            click.echo("; ".join(progress), err=True)
        time.sleep(POLL_S)
        response = client(nodetool.GetMigration())
    client.show(_change_lines(response))


def _change_lines(response: nodetool.Migration) -> list[str]:
    change = response.change
    waiting = [f"waiting: {text}" for text in response.waiting]
    if change is None:
        return [NO_MOVES_MESSAGE, *waiting, *map(_loss_line, response.losses)]
    lines = [f"Some slots are in the state of data migration: {response.slots_left} are left."]
    paused = ", paused" if change.paused else ""
    lines.append(f"Change {change.id}: {change.kind} of node {change.node}{paused}; replicas: {response.replication}")
    lines.append(f"Progress: {format_work_left(response)}")
    lines.append(f"{'Slot num':<20}  {'Data Group':>30}")
    lines += [f"{move.count:<20}->{move.source:>14} to {move.target:<12}" for move in response.moves]
    for move in response.moves:
        lines.append(f"move {move.move}: slots {_format_ranges(move.slots)}{_format_progress(move)}")
    lines += [f"pending: {step}" for step in response.steps]
    return [*lines, *waiting, *map(_loss_line, response.losses)]


def _loss_line(loss: nodetool.AcceptedLoss) -> str:
    label = f"accepted loss (entry {loss.meta_index})"
    if not loss.groups:
        return f"{label}: node {loss.node} was started with --accept-loss; its groups had {loss.slots} slots"
    if loss.node:
        return f"{label}: {loss.slots} slots whose only replica was on dead node {loss.node} were recreated empty"
    return f"{label}: group {loss.groups[0]} continues without its majority; it had {loss.slots} slots"


def _format_progress(move: nodetool.SlotMove) -> str:
    """Format the progress of a slot move, or return "" if the receiving group's leader has reported none."""
    if not move.phase:
        return ""
    parts = [f"; {move.phase}"]
    if move.bytes_total:
        parts.append(f"{(move.bytes_done or 0) / MIB:.1f} of {move.bytes_total / MIB:.1f} MiB")
    if move.bytes_per_s:
        parts.append(f"{move.bytes_per_s / MIB:.1f} MiB/s")
    if isinstance(move.left_s, float):
        parts.append(f"{format_time_left(move.left_s)} left")
    if move.waits_for:
        parts.append(f"waiting: {move.waits_for}")
    return ", ".join(parts)


@click.command()
@click.pass_obj
def slot(client: NodetoolClient) -> None:
    """Print the slots of each data group"""
    response = client(nodetool.GetHostedGroups(all=True))
    lines = [f"{'Raft group':<50}  {'Slot Number':>20}"]
    for group, number in zip(response.groups, response.ids, strict=True):
        text = f"({', '.join(group.members)}),id={number}"
        lines.append(f"{text:<50}->{group.slots:>20}")
    client.show(lines)


@click.command()
@click.option("-id", "--raftid", "group", type=int, default=0, help="Node ID (default: the connected node).")
@click.pass_obj
def header(client: NodetoolClient, group: int) -> None:
    """Print information about the data group that a node heads"""
    response = client(nodetool.GetHeader(group))
    if not response.known:
        client.show([f"There is no data group headed by node {response.group}."])
        return
    lines = [f"{'Node Identifier':<20}  {'Node':>30}"]
    lines += [
        f"{node.id:<20d}->{node.address:>30} ({'LEADER' if node.is_leader else 'FOLLOWER'})"
        for node in response.nodes or ()
    ]
    client.show(lines)


@click.command("set-replication")
@click.argument("number", type=int)
@click.pass_obj
def set_replication(client: NodetoolClient, number: int) -> None:
    """Change the replication factor"""
    response = client(nodetool.SetReplication(number), CHANGE_TIMEOUT_S)
    client.show([_started_line(response.change)])


@click.command()
@click.option("--dry-run", is_flag=True, help="Show the plan without applying it.")
@click.option("--by", type=click.Choice(["slots", "bytes", "points"]), default="slots", show_default=True)
@click.pass_obj
def rebalance(client: NodetoolClient, dry_run: bool, by: str) -> None:
    """Balance the slots, and spread replicas over zones and hosts"""
    plan = client(nodetool.Rebalance(by, dry_run), CHANGE_TIMEOUT_S)
    lines = [f"{move.slots} slots from group {move.source} to group {move.target}" for move in plan.moves]
    if dry_run:
        lines += [f"pending: {step}" for step in plan.steps or ["nothing to do"]]
    else:
        lines += [*plan.repairs, _started_line(plan.change)]
    client.show(lines)


@click.command()
@click.pass_obj
def placement(client: NodetoolClient) -> None:
    """Print each node's host, zone and replicas, and quorums at risk"""
    from iotdb_cluster.operations.findings import placement_findings  # slow to load

    response = client(nodetool.GetPlacement())
    lines = [f"{'Id':<6}{'Node':<36} {'Host':<20} {'Zone':<16} {'Replicas':>8}  Meta group"]
    lines += [
        f"{row.id:<6}{row.node:<36} {row.host:<20} {row.zone or '-':<16} {row.replicas:>8}  "
        f"{'voter' if row.meta_voter else 'learner'}"
        for row in response.nodes
    ]
    lines += [labeled(WarningText(finding.sentence), lower=True) for finding in placement_findings(response)]
    client.show(lines)


@click.command()
@click.pass_obj
def pause(client: NodetoolClient) -> None:
    """Pause the membership change in progress"""
    response = client(nodetool.PauseChange())
    client.show([f"change {response.change} is paused: running steps will finish, but no new ones will start"])


@click.command()
@click.pass_obj
def resume(client: NodetoolClient) -> None:
    """Resume a paused membership change"""
    response = client(nodetool.ResumeChange())
    client.show([f"change {response.change} has resumed"])


@click.command("force-meta")
@click.option("--accept-loss", is_flag=True, help="Proceed even if committed metadata changes may be permanently lost.")
@click.pass_obj
def force_meta(client: NodetoolClient, accept_loss: bool) -> None:
    """Rebuild the meta group without its dead members; run it on a surviving node"""
    response = client(nodetool.ForceMeta(accept_loss), CHANGE_TIMEOUT_S, forming_exit_code=REFUSED)
    lines = [
        f"the meta group has started generation {response.generation} with the log of node {response.node}, "
        f"which ends with entry {response.last} of term {response.term}",
        f"other members: {', '.join(f'node {node}' for node in response.survivors) or 'none'}",
        f"excluded as dead: {', '.join(f'node {node}' for node in response.left_out)}; "
        "remove or replace each of them now: iotdb remove, iotdb add --replace",
    ]
    client.show(lines)


@click.command("force-group")
@click.argument("group", type=int)
@click.option("--accept-loss", is_flag=True, help="Proceed even if acknowledged writes may be permanently lost.")
@click.pass_obj
def force_group(client: NodetoolClient, group: int, accept_loss: bool) -> None:
    """Force a data group to continue without its dead replicas, which may lose data"""
    response = client(nodetool.ForceGroup(group, accept_loss), CHANGE_TIMEOUT_S, forming_exit_code=REFUSED)
    excluded = ", ".join(f"node {node}" for node in response.left_out)
    lines = [
        f"group {group} starts generation {response.generation} without its replicas on {excluded}",
        "remove or replace these nodes: iotdb remove, iotdb add --replace; if one comes back, run "
        "iotdb nodetool set-replication with the current replication factor to give it replicas again",
    ]
    client.show(lines)


def _started_line(change: int) -> str:
    return f"change {change} has started: iotdb nodetool migration shows its progress" if change else "nothing to do"


COMMANDS = (force_group, force_meta, header, migration, pause, placement, rebalance, resume, set_replication, slot)
