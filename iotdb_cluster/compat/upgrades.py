"""The rules for upgrading a cluster that is older than the previous release.

This release cannot write the formats of such a cluster, so it never works together with its nodes. They are all
stopped first. The first upgraded node that registers then raises the cluster level, also if some members stay down.
"""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.meta import MetaState, NodeRecord
from iotdb_cluster.meta.levels import PREVIOUS_LEVEL

PREVIOUS_RELEASE = "0.2.0 (commit 742e3cc2)"


def needs_full_restart(state: MetaState) -> bool:
    """Return whether the cluster is too old for a rolling upgrade to this release."""
    return state.bootstrapped and state.level < PREVIOUS_LEVEL


def possibly_outdated(state: MetaState) -> list[NodeRecord]:
    """Return the members that may run a release that cannot work with this one."""
    if needs_full_restart(state):
        return list(state.nodes)
    return [node for node in state.nodes if node.registered and node.level < state.level]


def rolling_upgrade_refusal(running: Sequence[NodeRecord]) -> str:
    """Return the message for a node that was upgraded while these members of a too old cluster are still running."""
    names = ", ".join(f"node {node.id} ({node.address.name})" for node in running)
    return (
        f"the cluster is too old for a rolling upgrade to this release, and an older release is running on {names}. "
        f"Either stop all nodes and then start them with this release, or first upgrade all nodes to {PREVIOUS_RELEASE}"
    )
