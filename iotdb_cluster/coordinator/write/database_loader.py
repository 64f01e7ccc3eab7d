"""Writes restored series and points into one database."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.common.shard_keys import key_bucket, key_partition
from iotdb_cluster.coordinator.access.privileges import PrivilegeChecker
from iotdb_cluster.coordinator.schema.auto_creation import AutoCreation
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog, database_ref
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.schema.series_creation import create_declared
from iotdb_cluster.coordinator.schema.set_requests import SET_SERIES_PER_ENTRY, SetCreation, split_into_entries
from iotdb_cluster.coordinator.write.shard_layouts import ShardLayouts
from iotdb_cluster.coordinator.write.writer import BlockWriter
from iotdb_cluster.data.correction_entries import PartialCorrection, RestoreCorrection
from iotdb_cluster.data.entries import EntryHeader, ListPartition, OpenShard
from iotdb_cluster.data.schema_outcomes import ShardListing
from iotdb_cluster.data.splitting import batch_of
from iotdb_cluster.meta import DatabaseRecord
from iotdb_cluster.partition.buckets import UNDIVIDED, BucketLayout, FirstDevices, first_devices_of
from iotdb_cluster.schema import SeriesSpec

STEP_MS = 60_000  # timeout of one request
REJECTED_PAUSE_MS = 500  # delay before retrying an insert that was rejected for lack of memory or disk space
ATTEMPTS_MAX = 120


class ShardPlacement(NamedTuple):
    """What the schema slot has decided about a listed shard."""

    slot: int
    opening: OpenShard
    layout: BucketLayout
    first_devices: FirstDevices


class _SingleDatabaseCatalog(SchemaCatalog):
    """A catalog that resolves every device to one database, which may be staged, and never creates another."""

    def __init__(self, node: NodeContext, database: DatabaseRecord, check_attempt: Callable[[], object]) -> None:
        super().__init__(node)
        self._database = database
        self._check_attempt = check_attempt

    def target(self) -> DatabaseRef:
        """Return the database. Raises CallerError if it was dropped, or the restore may no longer write."""
        self._check_attempt()
        record = self._node.meta.state.database(self._database.id)
        if record is None or record.dropping:
            text = "a database was dropped while it was being restored"
            raise CallerError(Status.QUERY_PROCESS_ERROR, text)
        return database_ref(record)

    async def ensure_database(self, device: str, deadline: Deadline, *, hidden: bool = False) -> DatabaseRef:
        del device, deadline, hidden
        return self.target()


class DatabaseLoader:
    """A writer for one database. It has its own caches, so that clients cannot reach a staged database through them."""

    def __init__(self, node: NodeContext, database: DatabaseRecord, check_attempt: Callable[[], object]) -> None:
        self._node = node
        self._catalog = catalog = _SingleDatabaseCatalog(node, database, check_attempt)
        self._writer = BlockWriter(node, catalog, AutoCreation(node, catalog, PrivilegeChecker(node.meta)))
        self._layouts = ShardLayouts(node)

    def target(self) -> DatabaseRef:
        """Return the database. Raises CallerError if it was dropped, or the restore may no longer write."""
        return self._catalog.target()

    async def list_shard(self, key: int, layout: BucketLayout, first_devices: bytes) -> ShardPlacement | None:
        """List a shard without opening it, and enroll devices. Return None if its partition has another layout."""
        database = self.target()
        partition = key_partition(key)
        slot = self._catalog.partition_location(database, partition).slot
        hashes = tuple(np.frombuffer(first_devices, "<i4").tolist()) if layout != UNDIVIDED else ()
        listing = await self._list(partition, 0, ListPartition(slot, *layout, hashes, exempt=True))
        if (listing.buckets, listing.fill) != layout or key_bucket(key) >= layout.buckets:
            return None
        enrolled = first_devices_of(bytes.fromhex(listing.first_devices))
        if key_bucket(key):
            self._layouts.record(database, partition, listing)
            proposal = ListPartition(self._layouts.proposed_slot(database, key))
            listing = await self._list(key, listing.generation or 0, proposal)
        opening = OpenShard.of(listing)
        return ShardPlacement(slot if listing.slot is None else listing.slot, opening, layout, enrolled)

    async def _list(self, key: int, generation: int, body: ListPartition) -> ShardListing:
        database = self.target()
        schema = self._catalog.schema_location(database)
        header = EntryHeader(NO_REQUEST, database.id, schema.slot, schema.epoch, 0, key, generation)
        return await self._node.proposals.propose_body(schema.group, header, body, self._node.deadline(STEP_MS))

    async def create_sets(self, creations: Sequence[SetCreation]) -> None:
        """Give devices the measurements that they do not have yet."""
        for entry in split_into_entries(creations, SET_SERIES_PER_ENTRY):
            await self._catalog.ensure_entry(self.target(), entry, self._node.deadline(STEP_MS))

    async def create_series(self, specs: Sequence[SeriesSpec]) -> None:
        """Create the series that do not exist yet."""
        for error in await create_declared(self._catalog, self._catalog.target(), specs, self._node.deadline(STEP_MS)):
            if error is not None and error.code not in (Status.PATH_ALREADY_EXIST, Status.ALIAS_ALREADY_EXIST):
                raise error

    async def record_correction(self, correction: PartialCorrection) -> None:
        """Record that the table has only a part of a correction's changes."""
        body = RestoreCorrection(correction.source, correction.remaining_from)
        await self._catalog.propose_at_schema_slot(self._catalog.target(), body, self._node.deadline(STEP_MS))

    async def insert(self, tablets: Sequence[Tablet]) -> None:
        """Insert rows, retrying while the cluster is overloaded."""
        for attempt in range(1, ATTEMPTS_MAX + 1):
            self._catalog.target()
            now_ms = self._node.world.clock.wall_ms()
            failures = await self._writer.insert(batch_of(tablets), now_ms, self._node.deadline(STEP_MS))
            if not failures:
                return
            error = failures[0].error
            if error.code not in (Status.WRITE_PROCESS_REJECT, Status.TIME_OUT) or attempt == ATTEMPTS_MAX:
                raise error
            await asyncio.sleep(REJECTED_PAUSE_MS / 1000)
