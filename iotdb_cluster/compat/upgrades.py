"""The rules for upgrading a cluster that is older than the previous release.

This release cannot write the formats of such a cluster, so it never works together with its nodes. They are all
stopped first. The first upgraded node that registers then raises the cluster level, also if some members stay down.
"""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.meta import MetaState, NodeRecord
from iotdb_cluster.meta.levels import LEVEL, PREVIOUS_LEVEL

PREVIOUS_RELEASE = "0.9.0"


def needs_full_restart(state: MetaState) -> bool:
    """Return whether the cluster is too old for a rolling upgrade to this release."""
    return state.bootstrapped and state.level < PREVIOUS_LEVEL


def possibly_outdated(state: MetaState) -> list[NodeRecord]:
    """Return the members that may run a release that cannot work with this one."""
    if needs_full_restart(state):
        return list(state.nodes)
    return [node for node in state.nodes if node.registered and node.level < state.level]


def with_highest_level(*states: MetaState) -> MetaState:
    """Return the first of the states that has the highest cluster level."""
    return max(states, key=lambda state: state.level)


def is_outdated(reported_level: int, state: MetaState) -> bool:
    """Return whether a member's release is too old to work with this node. Releases before 0.5.0 report level 0."""
    return reported_level < (LEVEL if state.level < PREVIOUS_LEVEL else state.level)


def rolling_upgrade_refusal(running: Sequence[NodeRecord], state: MetaState) -> str:
    """Return the message for a node that was upgraded while these members of a too old cluster are still running."""
    behind = [node for node in state.nodes if node.level < PREVIOUS_LEVEL]
    return (
        f"the cluster is too old for a rolling upgrade to this release, and an older release is running on "
        f"{_names(running)}. The cluster is at level {state.level}, because release {PREVIOUS_RELEASE} has not been "
        f"started on {_names(behind)}. Either stop all nodes and then start them with this release, or start this node "
        f"with its former release again and first upgrade all nodes to {PREVIOUS_RELEASE}, removing dead ones"
    )


def _names(nodes: Sequence[NodeRecord]) -> str:
    return ", ".join(f"node {node.id} ({node.address.name})" for node in nodes)
