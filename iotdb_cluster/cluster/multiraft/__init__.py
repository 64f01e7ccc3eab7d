"""Drives all Raft groups of a node together: ticks, heartbeats, log writes, outgoing messages and applying entries."""

from __future__ import annotations

from iotdb_cluster.cluster.multiraft.driver import RaftDriver
from iotdb_cluster.cluster.multiraft.group import ApplyOutcome, RaftGroup, StateMachine
from iotdb_cluster.cluster.multiraft.outbox import Channel, PeerOutbox, read_batch
from iotdb_cluster.cluster.multiraft.reads import PROMISE_TICKS_LOST

__all__ = [
    "PROMISE_TICKS_LOST",
    "ApplyOutcome",
    "Channel",
    "PeerOutbox",
    "RaftDriver",
    "RaftGroup",
    "StateMachine",
    "read_batch",
]
