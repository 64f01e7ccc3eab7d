"""Calls between nodes: connections, deadlines, finding a group's leader, and proposals that are safe to retry."""

from __future__ import annotations

from iotdb_cluster.cluster.transport import messages
from iotdb_cluster.cluster.transport.calls import Calls, Deadline, Waits
from iotdb_cluster.cluster.transport.comparison_messages import (
    CONFIRM_SHARDS,
    COUNT_CURRENT_POINTS,
    REPLICA_EMPTY_SHARDS,
    REPLICA_LIVE_HASHES,
    ConfirmShards,
    CountPoints,
    PointCounts,
    ReplicaCensus,
)
from iotdb_cluster.cluster.transport.copy_messages import COPY_ROOM, STALLED_COPIES
from iotdb_cluster.cluster.transport.failures import failure_of
from iotdb_cluster.cluster.transport.introductions import ANY_MEMBER, INCARNATIONS_MAX, Introduction, wrong_peer_error
from iotdb_cluster.cluster.transport.leaders import Leaders
from iotdb_cluster.cluster.transport.methods import PeerMethod, encode_body
from iotdb_cluster.cluster.transport.pacing import Pacer
from iotdb_cluster.cluster.transport.peers import NodePeers
from iotdb_cluster.cluster.transport.proposals import (
    GROUP_PREFIX,
    BlocksByShard,
    Outcomes,
    Proposals,
    ProposedEntry,
    RequestIds,
    RetryStep,
    step_after,
)
from iotdb_cluster.cluster.transport.receipt_messages import (
    TRACE_BATCHES,
    TRACE_RESULTS,
    ResultFate,
    TraceBatches,
    TracedBatch,
    TraceResults,
)
from iotdb_cluster.cluster.transport.refresh_messages import (
    AWAIT_REFRESH,
    CHECK_TRACKERS,
    DERIVED_TABLE_STATUS,
    READ_TRACKER,
    AwaitRefresh,
    CheckTrackers,
    DerivedTableStatus,
    ReadTracker,
    RefreshFailure,
    RefreshOutcome,
    TrackerResponse,
    UnjudgedDevices,
)
from iotdb_cluster.cluster.transport.restore_messages import (
    RESTORED_SHARDS,
    STAGE_SHARD,
    RestoredShard,
    RestoredShardsRequest,
    StageShard,
)
from iotdb_cluster.cluster.transport.salvage_messages import OFFER_REMAINS, RemainsOffer, ShardRemains
from iotdb_cluster.cluster.transport.schema_messages import (
    READ_SCHEMA,
    ReadSchema,
    SchemaResponse,
)
from iotdb_cluster.cluster.transport.snapshot_messages import (
    SNAPSHOT_MATCH,
    SNAPSHOT_PARTIAL_OFFER,
    MatchedShards,
    MatchShards,
    OfferedShard,
    PartialOffer,
)
from iotdb_cluster.cluster.transport.tracker_messages import (
    AWAIT_BUFFER,
    READ_BUFFER,
    READ_LINK_TRACKERS,
    AwaitBuffer,
    EncodedRows,
    GroupPending,
    ReadBuffer,
    ReadLinkTrackers,
)

__all__ = [
    "ANY_MEMBER",
    "AWAIT_BUFFER",
    "AWAIT_REFRESH",
    "CHECK_TRACKERS",
    "CONFIRM_SHARDS",
    "COPY_ROOM",
    "COUNT_CURRENT_POINTS",
    "DERIVED_TABLE_STATUS",
    "GROUP_PREFIX",
    "INCARNATIONS_MAX",
    "OFFER_REMAINS",
    "READ_BUFFER",
    "READ_LINK_TRACKERS",
    "READ_SCHEMA",
    "READ_TRACKER",
    "REPLICA_EMPTY_SHARDS",
    "REPLICA_LIVE_HASHES",
    "RESTORED_SHARDS",
    "SNAPSHOT_MATCH",
    "SNAPSHOT_PARTIAL_OFFER",
    "STAGE_SHARD",
    "STALLED_COPIES",
    "TRACE_BATCHES",
    "TRACE_RESULTS",
    "AwaitBuffer",
    "AwaitRefresh",
    "BlocksByShard",
    "Calls",
    "CheckTrackers",
    "ConfirmShards",
    "CountPoints",
    "Deadline",
    "DerivedTableStatus",
    "EncodedRows",
    "GroupPending",
    "Introduction",
    "Leaders",
    "MatchShards",
    "MatchedShards",
    "NodePeers",
    "OfferedShard",
    "Outcomes",
    "Pacer",
    "PartialOffer",
    "PeerMethod",
    "PointCounts",
    "Proposals",
    "ProposedEntry",
    "ReadBuffer",
    "ReadLinkTrackers",
    "ReadSchema",
    "ReadTracker",
    "RefreshFailure",
    "RefreshOutcome",
    "RemainsOffer",
    "ReplicaCensus",
    "RequestIds",
    "RestoredShard",
    "RestoredShardsRequest",
    "ResultFate",
    "RetryStep",
    "SchemaResponse",
    "ShardRemains",
    "StageShard",
    "TraceBatches",
    "TraceResults",
    "TracedBatch",
    "TrackerResponse",
    "UnjudgedDevices",
    "Waits",
    "encode_body",
    "failure_of",
    "messages",
    "step_after",
    "wrong_peer_error",
]
