"""Chooses the version of the messages that a cluster offers as an edge, and accepts as a center."""

from __future__ import annotations

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.links.messages import VERSION_1, VERSION_2


def highest_version(node: NodeContext) -> int:
    """Return the highest version that all nodes of this cluster support, since a request can reach any of them."""
    return VERSION_2 if node.meta.state.features.link_messages_2 else VERSION_1
