"""The call that reads the schemas of some databases at a member of their data group."""

from __future__ import annotations

from typing import Any, cast

import msgspec

from iotdb_cluster.cluster.transport.messages import ConfirmedIndex
from iotdb_cluster.cluster.transport.methods import PeerMessage, PeerMethod
from iotdb_cluster.data.shards import ShardMap
from iotdb_cluster.query.metadata.schema_reads import SchemaRead, TreeSchemaRead
from iotdb_cluster.tables.scans.schema_reads import TableSchemaRead


class ReadSchema(PeerMessage, frozen=True, omit_defaults=True):
    """A schema read for some databases, each with its id, path, schema slot and slot epoch."""

    group: int
    consistency: str
    databases: list[tuple[int, str, int, int]]
    read: TreeSchemaRead | TableSchemaRead
    confirmed: ConfirmedIndex | None = None

    @classmethod
    def of(
        cls,
        group: int,
        consistency: str,
        databases: list[tuple[int, str, int, int]],
        read: SchemaRead[Any],
        confirmed: ConfirmedIndex | None = None,
    ) -> ReadSchema:
        """Return the request for any schema read. The field has a union type only because decoding needs one."""
        return cls(group, consistency, databases, cast("TreeSchemaRead | TableSchemaRead", read), confirmed)


class SchemaResponse(PeerMessage, frozen=True, omit_defaults=True):
    """The encoded result of a schema read for one database, with its schema epoch and its shards."""

    epoch: int
    partitions: list[int]
    value: msgspec.Raw
    shards: ShardMap | None = None


READ_SCHEMA = PeerMethod("read schema", ReadSchema, list[SchemaResponse], read=True)
