"""The state machine of the meta group: members, groups, slot owners, databases, TTLs, users.

`MetaState` is the state machine, and `commands` builds the payloads of its entries.
"""

from __future__ import annotations

from iotdb_cluster.meta import commands, portable
from iotdb_cluster.meta.changes import UNDER_WAY
from iotdb_cluster.meta.cluster import META_VOTERS_MAX, refused
from iotdb_cluster.meta.continuous import ContinuousQuery
from iotdb_cluster.meta.lengths import UNIT_KEY, counts_ms, marked
from iotdb_cluster.meta.levels import ALL_FEATURES, LEVEL, Features
from iotdb_cluster.meta.records import META_GROUP, Group, Move, Node, NodeAddress, NodeState, Role, StorageGroup
from iotdb_cluster.meta.state import MetaState
from iotdb_cluster.meta.ttls import TtlRules
from iotdb_cluster.meta.view import cluster_view

__all__ = [
    "ALL_FEATURES",
    "LEVEL",
    "META_GROUP",
    "META_VOTERS_MAX",
    "UNDER_WAY",
    "UNIT_KEY",
    "ContinuousQuery",
    "Features",
    "Group",
    "MetaState",
    "Move",
    "Node",
    "NodeAddress",
    "NodeState",
    "Role",
    "StorageGroup",
    "TtlRules",
    "cluster_view",
    "commands",
    "counts_ms",
    "marked",
    "portable",
    "refused",
]
