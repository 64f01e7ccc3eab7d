"""The write-ahead log that all Raft groups of a node share, and the node's identity, which is stored next to it.

`DurableLog.open` recovers the log, `view(replica)` returns one replica's part of it for the Raft core, and `submit`
writes the records of one Ready. See docs/design/durable-log.md for the format and the rules.
"""

from __future__ import annotations

from iotdb_cluster.cluster.log.durable_log import DurableLog, submit_and_wait
from iotdb_cluster.cluster.log.identity import Identity, set_identifier
from iotdb_cluster.cluster.log.record import (
    AppendRecord,
    CompactRecord,
    ConfigurationRecord,
    InstallRecord,
    Record,
    RemoveRecord,
    StateRecord,
)
from iotdb_cluster.cluster.log.replica_log import ReplicaLog

__all__ = [
    "AppendRecord",
    "CompactRecord",
    "ConfigurationRecord",
    "DurableLog",
    "Identity",
    "InstallRecord",
    "Record",
    "RemoveRecord",
    "ReplicaLog",
    "StateRecord",
    "set_identifier",
    "submit_and_wait",
]
