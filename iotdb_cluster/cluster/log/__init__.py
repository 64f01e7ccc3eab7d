"""The durable log that all Raft groups of a node share, and the node's identity beside it.

`DurableLog.open` recovers it, `view(replica)` is one replica's log as the consensus core reads it, `submit` takes the
records of one Ready. docs/design/durable-log.md has the format and the rules.
"""

from __future__ import annotations

from iotdb_cluster.cluster.log.durable_log import DurableLog, LogFault, LogOptions
from iotdb_cluster.cluster.log.identity import Identity, open_identity, read_identity, set_identifier
from iotdb_cluster.cluster.log.record import Append, Compact, Configuration, Install, Record, Remove, State
from iotdb_cluster.cluster.log.replica_log import ReplicaLog
from iotdb_cluster.cluster.log.room import give_up_room, keep_room
from iotdb_cluster.cluster.log.viewer import describe, fact_line, log_facts
from iotdb_cluster.cluster.log.waiting import submitted
from iotdb_cluster.runtime.world import make_durable_directories, replace_file

__all__ = [
    "Append",
    "Compact",
    "Configuration",
    "DurableLog",
    "Identity",
    "Install",
    "LogFault",
    "LogOptions",
    "Record",
    "Remove",
    "ReplicaLog",
    "State",
    "describe",
    "fact_line",
    "give_up_room",
    "keep_room",
    "log_facts",
    "make_durable_directories",
    "open_identity",
    "read_identity",
    "replace_file",
    "set_identifier",
    "submitted",
]
