"""Checks for the end of a run, after the faults: every group has a leader, and no node leaks resources."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from iotdb_cluster.node import ClusterNode
from tests.simulator.world import Simulation

# Limits for an idle node: a leak exceeds them within one run, but background work does not.
TASKS_MAX: Final = 30  # besides those for its peers
TASKS_PER_PEER_MAX: Final = 20
FILES_MAX: Final = 400
ENDPOINTS_PER_PEER_MAX: Final = 20
CURSORS_MAX: Final = 50  # cursors that a coordinator has abandoned expire only after minutes
ROUND_MS_MAX: Final = 50  # for a read round or a commit on a healthy network


def has_leaders(node: ClusterNode, among: Sequence[ClusterNode]) -> bool:
    """Return whether each of the node's replicas has a known leader, and one of `among` leads each such group."""
    led = {group for other in among for group, _ in other.leading()}
    replicas = node.replicas()
    return bool(replicas) and all(group.leader_node and group.id in led for group in replicas)


def check_no_leaks(simulation: Simulation, name: str, node: ClusterNode, nodes: int) -> None:
    """Raise AssertionError if a node that has been idle for some seconds still holds too many resources."""
    if any(group.read_rounds or group.proposals for group in node.replicas()):  # periodic maintenance has just begun
        simulation.run_until(ROUND_MS_MAX)
    bounds: dict[str, tuple[float, float]] = {
        "tasks": (simulation.task_count(name), TASKS_MAX + TASKS_PER_PEER_MAX * (nodes - 1)),
        "open files": (simulation.nodes[name].disk.open_files, FILES_MAX),
        "connection endpoints": (simulation.network.endpoint_count(name), ENDPOINTS_PER_PEER_MAX * (nodes - 1)),
        "open cursors": (node.maintenance.points.open_cursors, CURSORS_MAX),
        "open requests": (node.context.requests.open, 0),
    }
    for group in node.replicas():
        bounds[f"proposals of group {group.id}"] = (len(group.proposals), 0)
        bounds[f"reads of group {group.id}"] = (len(group.reads_unsent) + len(group.read_rounds), 0)
        bounds[f"waiters of group {group.id}"] = (len(group.apply_waiting), 0)
    leaks = {resource: f"{count:.0f} (at most {limit})" for resource, (count, limit) in bounds.items() if count > limit}
    if leaks:
        raise AssertionError(f"{name} is idle but still has {leaks}")
