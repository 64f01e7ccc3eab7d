"""The write-ahead log that all Raft groups of a node share, and the node's identity, which is stored next to it.

`DurableLog.open` recovers the log, `view(replica)` returns one replica's part of it for the Raft core, and `submit`
writes the records of one Ready. See docs/design/durable-log.md for the format and the rules.
"""

from __future__ import annotations

from iotdb_cluster.cluster.log.durable_log import DurableLog, LogOptions, submit_and_wait
from iotdb_cluster.cluster.log.evidence_file import peers_file
from iotdb_cluster.cluster.log.identity import (
    Identity,
    MissingDisk,
    advising_on_lost_files,
    lost_files_advice,
    open_identity,
    outdated_advice,
    set_identifier,
)
from iotdb_cluster.cluster.log.record import (
    AppendRecord,
    CompactRecord,
    ConfigurationRecord,
    InstallRecord,
    Record,
    RemoveRecord,
    StateRecord,
)
from iotdb_cluster.cluster.log.recovery import describe_lost_end, verify_segment
from iotdb_cluster.cluster.log.replica_log import ReplicaLog
from iotdb_cluster.cluster.log.segment import segment_numbers
from iotdb_cluster.cluster.log.starts import StartHistory

__all__ = [
    "AppendRecord",
    "CompactRecord",
    "ConfigurationRecord",
    "DurableLog",
    "Identity",
    "InstallRecord",
    "LogOptions",
    "MissingDisk",
    "Record",
    "RemoveRecord",
    "ReplicaLog",
    "StartHistory",
    "StateRecord",
    "advising_on_lost_files",
    "describe_lost_end",
    "lost_files_advice",
    "open_identity",
    "outdated_advice",
    "peers_file",
    "segment_numbers",
    "set_identifier",
    "submit_and_wait",
    "verify_segment",
]
