"""Calls between nodes: connections, deadlines, finding a group's leader, and proposals that are safe to retry."""

from __future__ import annotations

from iotdb_cluster.cluster.transport import messages
from iotdb_cluster.cluster.transport.calls import Calls, Deadline
from iotdb_cluster.cluster.transport.census_messages import (
    DELETIONS,
    EMPTY_SHARDS,
    LIVE_DEVICES,
    LIVE_HASHES,
    DevicePage,
    FindLiveDevices,
    LastDeletions,
    ShardsRequest,
)
from iotdb_cluster.cluster.transport.failures import failure_of
from iotdb_cluster.cluster.transport.leaders import Leaders
from iotdb_cluster.cluster.transport.methods import PeerMethod, RequestT, ResponseT, encode_body
from iotdb_cluster.cluster.transport.pacing import Pacer
from iotdb_cluster.cluster.transport.peers import NodePeers
from iotdb_cluster.cluster.transport.proposals import (
    GROUP_PREFIX,
    BlocksByShard,
    Outcomes,
    Proposals,
    ProposedEntry,
    RetryStep,
    step_after,
)
from iotdb_cluster.cluster.transport.request_ids import RequestIds
from iotdb_cluster.cluster.transport.schema_messages import (
    NAMED_SCHEMA,
    READ_SCHEMA,
    ReadSchema,
    SchemaResponse,
    schema_call,
)
from iotdb_cluster.cluster.transport.shard_messages import (
    DIGEST_PAGE,
    INSERT_COMPARED,
    SHARD_DEVICES,
    SHARD_SURVEY,
    DatabaseRequest,
    DigestPage,
    ReadDigestPage,
    ShardRequest,
    ShardSurvey,
)
from iotdb_cluster.cluster.transport.wait_report import Waits

__all__ = [
    "DELETIONS",
    "DIGEST_PAGE",
    "EMPTY_SHARDS",
    "GROUP_PREFIX",
    "INSERT_COMPARED",
    "LIVE_DEVICES",
    "LIVE_HASHES",
    "NAMED_SCHEMA",
    "READ_SCHEMA",
    "SHARD_DEVICES",
    "SHARD_SURVEY",
    "BlocksByShard",
    "Calls",
    "DatabaseRequest",
    "Deadline",
    "DevicePage",
    "DigestPage",
    "FindLiveDevices",
    "LastDeletions",
    "Leaders",
    "NodePeers",
    "Outcomes",
    "Pacer",
    "PeerMethod",
    "Proposals",
    "ProposedEntry",
    "ReadDigestPage",
    "ReadSchema",
    "RequestIds",
    "RequestT",
    "ResponseT",
    "RetryStep",
    "SchemaResponse",
    "ShardRequest",
    "ShardSurvey",
    "ShardsRequest",
    "Waits",
    "encode_body",
    "failure_of",
    "messages",
    "schema_call",
    "step_after",
]
