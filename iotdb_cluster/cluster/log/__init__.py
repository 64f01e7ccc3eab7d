"""The durable log that all Raft groups of a node share, and the node's identity beside it.

`DurableLog.open` recovers it, `view(replica)` is one replica's log as the consensus core reads it, `submit` takes the
records of one Ready. docs/design/durable-log.md has the format and the rules.
"""

from __future__ import annotations

from iotdb_cluster.cluster.log.durable_log import DurableLog
from iotdb_cluster.cluster.log.identity import Identity, set_identifier
from iotdb_cluster.cluster.log.record import Append, Compact, Configuration, Install, Record, Remove, State
from iotdb_cluster.cluster.log.replica_log import ReplicaLog
from iotdb_cluster.cluster.log.waiting import submitted

__all__ = [
    "Append",
    "Compact",
    "Configuration",
    "DurableLog",
    "Identity",
    "Install",
    "Record",
    "Remove",
    "ReplicaLog",
    "State",
    "set_identifier",
    "submitted",
]
