"""The state machine of the meta group: members, groups, slot owners, databases, TTLs, users.

`MetaState` is the state machine, and `commands` defines its log entries.
"""

from __future__ import annotations

from iotdb_cluster.meta import commands, portable
from iotdb_cluster.meta.changes import CHANGE_IN_PROGRESS
from iotdb_cluster.meta.cluster import META_VOTERS_MAX, command_error
from iotdb_cluster.meta.continuous import ContinuousQuery
from iotdb_cluster.meta.levels import ALL_FEATURES, LEVEL, Features
from iotdb_cluster.meta.records import (
    META_GROUP,
    DatabaseRecord,
    GroupRecord,
    Move,
    NodeAddress,
    NodeRecord,
    NodeState,
    ReplicaRole,
)
from iotdb_cluster.meta.state import MetaState
from iotdb_cluster.meta.time_units import UNIT_KEY, has_legacy_time_units, mark_ttl_active
from iotdb_cluster.meta.ttls import TtlRules
from iotdb_cluster.meta.view import cluster_view

__all__ = [
    "ALL_FEATURES",
    "CHANGE_IN_PROGRESS",
    "LEVEL",
    "META_GROUP",
    "META_VOTERS_MAX",
    "UNIT_KEY",
    "ContinuousQuery",
    "DatabaseRecord",
    "Features",
    "GroupRecord",
    "MetaState",
    "Move",
    "NodeAddress",
    "NodeRecord",
    "NodeState",
    "ReplicaRole",
    "TtlRules",
    "cluster_view",
    "command_error",
    "commands",
    "has_legacy_time_units",
    "mark_ttl_active",
    "portable",
]
