"""The calls that ask a coordinator whether the results of its statements have reached their clients."""

from __future__ import annotations

from enum import Enum

from iotdb_cluster.cluster.transport.methods import PeerMessage, PeerMethod
from iotdb_cluster.data.receipt_entries import BatchProgress


class ResultFate(Enum):
    """What has become of a statement's result."""

    RECEIVED = "received"
    PENDING = "pending"  # the client is still connected, so it has not resent the statement
    LOST = "lost"
    UNKNOWN = "unknown"  # the coordinator has restarted, or no longer remembers the statement


class TraceResults(PeerMessage, frozen=True):
    """A request about the receipts with these tokens, on behalf of an equal statement that arrived `age_ms` ago."""

    tokens: list[int]
    age_ms: float


class TraceBatches(PeerMessage, frozen=True):
    """A request about the batches with this key, on behalf of an equal one that arrived `age_ms` ago."""

    key: str
    age_ms: float


class TracedBatch(PeerMessage, frozen=True):
    """How far an attempt to execute a batch has come, and what has become of its response."""

    progress: BatchProgress
    fate: ResultFate
    is_running: bool


TRACE_BATCHES = PeerMethod("trace batches", TraceBatches, list[TracedBatch], read=True)
TRACE_RESULTS = PeerMethod("trace results", TraceResults, list[ResultFate], read=True)
