"""The nodetool commands for slot ownership, slot moves, replication, rebalancing and forced recovery."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import click

from iotdb_cluster.cli.client.admin_client import Asker
from iotdb_cluster.common.limits import MIB

LONG_S = 60.0
POLL_S = 0.3
NOTHING_MOVES = "No slots are in the state of data migration, users can change membership."


def _runs(runs: Sequence[Sequence[int]]) -> str:
    return ", ".join(str(first) if first == last else f"{first}-{last}" for first, last in runs)


@click.command()
@click.option("--wait", is_flag=True, help="Show progress until the membership change completes.")
@click.pass_obj
def migration(asker: Asker, wait: bool) -> None:
    """Print the membership change in progress and the slots being moved"""
    answer = asker("migration")
    said: list[str] = []
    while wait and answer.get("change"):
        now = [f"{answer['slots_left']} slots left", *answer["waiting"][:3]]
        if now != said:
            said = now
            click.echo("; ".join(now), err=True)
        time.sleep(POLL_S)
        answer = asker("migration")
    asker.show(answer, [] if answer.get("forming") else _migration_lines(answer))


def _migration_lines(answer: dict[str, Any]) -> list[str]:
    change = answer["change"]
    if change is None:
        return [NOTHING_MOVES, *map(_loss_line, answer["losses"])]
    lines = [f"Some slots are in the state of data migration: {answer['slots_left']} are left."]
    paused = ", paused" if change["paused"] else ""
    lines.append(f"Change {change['id']}: {change['kind']} of node {change['node']}{paused}; replicas: "
                 f"{answer['replication']}")  # fmt: skip
    lines.append(f"{'Slot num':<20}  {'Data Group':>30}")
    lines += [f"{move['count']:<20}->{move['giver']:>14} to {move['receiver']:<12}" for move in answer["moves"]]
    for move in answer["moves"]:
        lines.append(f"move {move['move']}: slots {_runs(move['slots'])}{_how_far(move)}")
    lines += [f"pending: {step}" for step in answer["steps"]]
    lines += [f"waiting: {text}" for text in answer["waiting"]]
    return [*lines, *map(_loss_line, answer["losses"])]


def _loss_line(loss: Sequence[Any]) -> str:
    at, node, groups, slots = loss
    if not groups:
        return f"accepted loss (entry {at}): node {node} was started with --accept-loss; its groups had {slots} slots"
    if node:
        return (
            f"accepted loss (entry {at}): {slots} slots whose only replica was on dead node {node} were recreated empty"
        )
    return f"accepted loss (entry {at}): group {groups[0]} continues without its majority; it had {slots} slots"


def _how_far(move: dict[str, Any]) -> str:
    """Format the progress of a slot move, or return "" if the receiving group's leader has reported none."""
    if "phase" not in move:
        return ""
    parts = [f"; {move['phase']}"]
    if move["bytes_total"]:
        parts.append(f"{move['bytes_done'] / MIB:.1f} of {move['bytes_total'] / MIB:.1f} MiB")
    if move["bytes_per_s"]:
        parts.append(f"{move['bytes_per_s'] / MIB:.1f} MiB/s")
    if move["left_s"] is not None:
        parts.append(f"{move['left_s']:.0f} s left")
    if move["waits_for"]:
        parts.append(f"waiting: {move['waits_for']}")
    return ", ".join(parts)


@click.command()
@click.pass_obj
def slot(asker: Asker) -> None:
    """Print the slots of each data group"""
    answer = asker("host", all=True)
    lines = [f"{'Raft group':<50}  {'Slot Number':>20}"]
    for (members, slots), number in zip(answer.get("groups", []), answer.get("ids", []), strict=True):
        text = f"({', '.join(members)}),id={number}"
        lines.append(f"{text:<50}->{slots:>20}")
    asker.show(answer, lines)


@click.command()
@click.option("-id", "--raftid", "group", type=int, default=0, help="Node ID (default: the connected node).")
@click.pass_obj
def header(asker: Asker, group: int) -> None:
    """Print information about the data group that a node heads"""
    answer = asker("header", group=group)
    if not answer.get("forming") and not answer.get("known"):
        asker.show(answer, [f"There is no data group headed by node {answer['group']}."])
        return
    lines = [f"{'Node Identifier':<20}  {'Node':>30}"]
    for node, text, leads in answer.get("nodes", []):
        lines.append(f"{node:<20d}->{text:>30} ({'LEADER' if leads else 'FOLLOWER'})")
    asker.show(answer, lines)


@click.command("set-replication")
@click.argument("number", type=int)
@click.pass_obj
def set_replication(asker: Asker, number: int) -> None:
    """Change the replication factor"""
    _begun(asker, asker("set-replication", timeout_s=LONG_S, replication=number))


@click.command()
@click.option("--dry-run", is_flag=True, help="Show the plan without applying it.")
@click.option("--by", type=click.Choice(["slots", "bytes", "points"]), default="slots", show_default=True)
@click.pass_obj
def rebalance(asker: Asker, dry_run: bool, by: str) -> None:
    """Balance the slots, and spread replicas over zones and hosts"""
    answer = asker("rebalance", timeout_s=LONG_S, by=by, dry_run=dry_run)
    if asker.as_json or answer.get("forming"):
        asker.show(answer, [])
        return
    for move in answer["moves"]:
        click.echo(f"{move['slots']} slots from group {move['giver']} to group {move['receiver']}")
    if dry_run:
        for step in answer["steps"] or ["nothing to do"]:
            click.echo(f"pending: {step}")
        return
    for repair in answer.get("repairs", ()):
        click.echo(repair)
    _begun(asker, answer)


@click.command()
@click.pass_obj
def pause(asker: Asker) -> None:
    """Pause the membership change in progress"""
    answer = asker("pause")
    asker.show(
        answer, [f"change {answer.get('change')} is paused: running steps will finish, but no new ones will start"]
    )


@click.command()
@click.pass_obj
def resume(asker: Asker) -> None:
    """Resume a paused membership change"""
    answer = asker("resume")
    asker.show(answer, [f"change {answer.get('change')} has resumed"])


@click.command("force-meta")
@click.option("--accept-loss", is_flag=True, help="Proceed even if committed metadata changes may be permanently lost.")
@click.pass_obj
def force_meta(asker: Asker, accept_loss: bool) -> None:
    """Rebuild the meta group without its dead members; run it on a surviving node"""
    answer = asker("force-meta", timeout_s=LONG_S, accept_loss=accept_loss)
    lines = [
        f"the meta group has started generation {answer['generation']} with the log of node {answer['node']}, which "
        f"ends with entry {answer['last']} of term {answer['term']}",
        f"other members: {', '.join(f'node {node}' for node in answer['survivors']) or 'none'}",
        f"excluded as dead: {', '.join(f'node {node}' for node in answer['left_out'])}; remove or replace each of them "
        "now: remove-node.sh, add-node.sh --replace",
    ]
    asker.show(answer, lines)


@click.command("force-group")
@click.argument("group", type=int)
@click.option("--accept-loss", is_flag=True, help="Proceed even if acknowledged writes may be permanently lost.")
@click.pass_obj
def force_group(asker: Asker, group: int, accept_loss: bool) -> None:
    """Force a data group to continue without its dead replicas, which may lose data"""
    answer = asker("force-group", timeout_s=LONG_S, group=group, accept_loss=accept_loss)
    left_out = ", ".join(f"node {node}" for node in answer["left_out"])
    lines = [
        f"group {group} starts generation {answer['generation']} without its replicas on {left_out}",
        "remove or replace these nodes: remove-node.sh, add-node.sh --replace; if one comes back, run set-replication "
        "with the current replication factor to give it replicas again",
    ]
    asker.show(answer, lines)


def _begun(asker: Asker, answer: dict[str, Any]) -> None:
    if not answer.get("change"):
        asker.show(answer, ["nothing to do"])
    else:
        asker.show(answer, [f"change {answer['change']} has started: nodetool.sh migration shows its progress"])


COMMANDS = (force_group, force_meta, header, migration, pause, rebalance, resume, set_replication, slot)
