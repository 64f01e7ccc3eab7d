"""The call that reads the schemas of some databases at a member of their data group."""

from __future__ import annotations

from typing import Any, cast

import msgspec

from iotdb_cluster.cluster.transport.methods import PeerMessage, PeerMethod
from iotdb_cluster.compat.schema_requests import NamedSchemaRequest, named_request
from iotdb_cluster.data.shards import ShardMap
from iotdb_cluster.meta import Features
from iotdb_cluster.query.metadata.schema_reads import SchemaRead, TreeSchemaRead
from iotdb_cluster.tables.schema_reads import TableSchemaRead


class ReadSchema(PeerMessage, frozen=True):
    """A schema read for some databases, each with its id, path, schema slot and slot epoch."""

    group: int
    consistency: str
    databases: list[tuple[int, str, int, int]]
    read: TreeSchemaRead | TableSchemaRead


class SchemaResponse(PeerMessage, frozen=True, omit_defaults=True):
    """The encoded result of a schema read for one database, with its schema epoch and its shards."""

    epoch: int
    partitions: list[int]
    value: msgspec.Raw
    shards: ShardMap | None = None


READ_SCHEMA = PeerMethod("read schema", ReadSchema, list[SchemaResponse], read=True)
NAMED_SCHEMA = PeerMethod("schema", NamedSchemaRequest, list[SchemaResponse], read=True)


def schema_call(
    features: Features, group: int, consistency: str, databases: list[tuple[int, str, int, int]], read: SchemaRead[Any]
) -> tuple[PeerMethod[Any, list[SchemaResponse]], ReadSchema | NamedSchemaRequest]:
    """Return the method and the request for a read, in the form that all members of the cluster understand."""
    if features.typed_schema_reads:
        return READ_SCHEMA, ReadSchema(group, consistency, databases, cast("TreeSchemaRead | TableSchemaRead", read))
    return NAMED_SCHEMA, named_request(group, consistency, databases, read)
