"""Consensus: one replica of a Raft group as a pure function of ticks, messages and proposals.

`RawNode` is the replica; its module says how to drive it. The package does no I/O, reads no clock, and draws random
numbers only from the generator in `Config`. A run of log entries is one `Entries`, made of parallel lists. `LogView` is
what the core needs of a durable log. `encode_message` and `decode_message` give the bytes on the wire.
"""

from iotdb_cluster.raft.config import Config
from iotdb_cluster.raft.fast_path import COMMITTED, HANDLED, NEEDS_READY, NOTICE, REFUSED, UNORDERED
from iotdb_cluster.raft.membership import Configuration
from iotdb_cluster.raft.message import (
    ENTRY_OVERHEAD_BYTES,
    LOCAL_APPEND,
    LOCAL_APPLY,
    NO_ENTRIES,
    Compacted,
    ConfChange,
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeType,
    ConfState,
    Entries,
    EntriesLost,
    EntryType,
    HardState,
    LogView,
    Message,
    MessageType,
    NotInMemory,
    ProposalDropped,
    RaftSnapshot,
    ReadState,
    Role,
    SnapshotNotReady,
    Unavailable,
    UnknownPeer,
    decode_conf_change,
)
from iotdb_cluster.raft.progress import ProgressState
from iotdb_cluster.raft.raw_node import RawNode, Ready
from iotdb_cluster.raft.wire import decode_message, encode_message

__all__ = [
    "COMMITTED",
    "ENTRY_OVERHEAD_BYTES",
    "HANDLED",
    "LOCAL_APPEND",
    "LOCAL_APPLY",
    "NEEDS_READY",
    "NOTICE",
    "NO_ENTRIES",
    "REFUSED",
    "UNORDERED",
    "Compacted",
    "ConfChange",
    "ConfChangeSingle",
    "ConfChangeTransition",
    "ConfChangeType",
    "ConfState",
    "Config",
    "Configuration",
    "Entries",
    "EntriesLost",
    "EntryType",
    "HardState",
    "LogView",
    "Message",
    "MessageType",
    "NotInMemory",
    "ProgressState",
    "ProposalDropped",
    "RaftSnapshot",
    "RawNode",
    "ReadState",
    "Ready",
    "Role",
    "SnapshotNotReady",
    "Unavailable",
    "UnknownPeer",
    "decode_conf_change",
    "decode_message",
    "encode_message",
]
