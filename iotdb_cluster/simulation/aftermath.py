"""Checks for the end of a run, after the faults: every group has a leader, and no node leaks resources."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from iotdb_cluster.cluster.node import Node
from iotdb_cluster.simulation.world import Simulation

# Limits for an idle node: a leak exceeds them within one run, but background work does not.
TASKS_MAX: Final = 30  # besides those for its peers
TASKS_PER_PEER_MAX: Final = 20
FILES_MAX: Final = 400
ENDS_PER_PEER_MAX: Final = 20
CURSORS_MAX: Final = 50  # cursors that a coordinator has abandoned expire only after minutes


def has_leaders(node: Node, among: Sequence[Node]) -> bool:
    """Return whether each of the node's replicas has a known leader, and one of `among` leads each such group."""
    led = {group for other in among for group, _ in other.leading()}
    replicas = node.replicas()
    return bool(replicas) and all(group.leader_node and group.id in led for group in replicas)


def check_nothing_is_left(simulation: Simulation, name: str, node: Node, nodes: int) -> None:
    """Raise AssertionError if a node that has been idle for some seconds still holds too many resources."""
    bounds: dict[str, tuple[float, float]] = {
        "tasks": (simulation.tasks_of(name), TASKS_MAX + TASKS_PER_PEER_MAX * (nodes - 1)),
        "open files": (simulation.nodes[name].disk.open_files, FILES_MAX),
        "ends of connections": (simulation.network.ends_of(name), ENDS_PER_PEER_MAX * (nodes - 1)),
        "open cursors": (node.maintenance.points.open_cursors, CURSORS_MAX),
        "open requests": (node.context.requests.open, 0),
    }
    for group in node.replicas():
        bounds[f"proposals of group {group.id}"] = (len(group.proposals), 0)
        bounds[f"reads of group {group.id}"] = (len(group.reads_unsent) + len(group.read_rounds), 0)
        bounds[f"waiters of group {group.id}"] = (len(group.apply_waiting), 0)
    left = {what: f"{count:.0f} (at most {limit})" for what, (count, limit) in bounds.items() if count > limit}
    if left:
        raise AssertionError(f"{name} is at rest and still has {left}")
