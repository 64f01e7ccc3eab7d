"""Looks up databases and slot owners in the local meta replica, and series at the owners of their schema slots."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, ProposedEntry, messages
from iotdb_cluster.common.errors import CallerError, Moved, Status
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef, SchemaLookup
from iotdb_cluster.coordinator.schema.set_requests import (
    SET_SERIES_PER_ENTRY,
    SetCreation,
    expand_lookup,
    lookup_after_creation,
    split_into_entries,
)
from iotdb_cluster.data.bodies import EntryBody
from iotdb_cluster.data.entries import EnsureSets, EntryHeader, encode
from iotdb_cluster.data.schema_outcomes import SetLookup
from iotdb_cluster.meta import DatabaseRecord, commands
from iotdb_cluster.query.requests import SeriesInfo
from iotdb_cluster.schema import Glob, PathPattern, Series, database_for, split_path


class SlotLocation(NamedTuple):
    """A slot, its epoch and the data group that owns it, according to this node's replica of the meta state."""

    slot: int
    epoch: int
    group: int


class SchemaCatalog:
    """Looks up and creates databases and series, and finds the data groups that own their slots."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self.lookup_count = 0  # of the look-ups and creations of series that have ended

    # --- locations ----------------------------------------------------------------------------------------------------

    def partition_location(self, database: DatabaseRef, partition: int) -> SlotLocation:
        """Return the slot location of bucket 0 of a time partition."""
        return self.location_of(self._node.meta.state.slot_map.slot_of(database.path, partition))

    def schema_location(self, database: DatabaseRef) -> SlotLocation:
        return self.location_of(self._node.meta.state.slot_map.schema_slot_of(database.path))

    def location_of(self, slot: int) -> SlotLocation:
        owner, epoch = self._node.meta.state.owner_of_slot(slot)
        return SlotLocation(slot, epoch, owner.id)

    # --- databases ----------------------------------------------------------------------------------------------------

    def current(self, database: DatabaseRef) -> DatabaseRef | None:
        """Return a reference to the database with its current TTL, or None if it is dropped or being dropped."""
        record = self._node.meta.state.database(database.id)
        if record is None or record.dropping or record.is_set_aside:
            return None
        return database if record.ttl_ms == database.ttl_ms else database_ref(record)

    def databases_touched(self, *patterns: PathPattern | Glob) -> list[DatabaseRef]:
        """Return the databases in which any of the patterns can match, sorted by path."""
        by_id: dict[int, DatabaseRecord] = {}
        for pattern in patterns:
            for touched in self._node.meta.state.databases_touched(pattern):
                by_id.setdefault(touched.id, touched)
        return [database_ref(record) for record in sorted(by_id.values(), key=lambda record: record.path)]

    def series_info(self, database: DatabaseRef, series: Series, visible_from: int) -> SeriesInfo:
        """Describe a series for the query engine. `visible_from` is the oldest timestamp that its TTL retains."""
        return SeriesInfo(
            series.path,
            series.measurement,
            series.type,
            database.path,
            database.id,
            series.encoding,
            series.compressor,
            series.alias,
            series.decimals(self._node.settings.float_precision),
            visible_from,
            tuple(series.tags.items()),
            tuple(series.attributes.items()),
            series.hidden,
        )

    @property
    def slots_version(self) -> int:
        """The version of the slot table in this node's meta replica; see `wait_for_newer_slots`."""
        return self._node.meta.state.members_changed

    async def wait_for_newer_slots(self, seen: int, deadline: Deadline) -> None:
        """Wait a limited time for this node's slot table to become newer than version `seen`."""
        await self._node.meta.wait_for_slot_table(seen, deadline)

    async def retry_on_move[T](self, attempt: Callable[[], Awaitable[T]], deadline: Deadline) -> T:
        """Run `attempt`, and retry it whenever a slot has moved. It must look up slot locations on every call."""
        while True:
            seen = self.slots_version
            try:
                return await attempt()
            except Moved:
                if deadline.passed:
                    raise
            await self.wait_for_newer_slots(seen, deadline)

    async def refresh(self, deadline: Deadline) -> None:
        """Bring this node's replica of meta up to date."""
        await self._node.meta.barrier(deadline)

    def table_storage(self, path: str) -> DatabaseRef:
        """Return the hidden database that stores the table containing `path`."""
        database = self._node.meta.state.table_storage(path)
        if database is None or database.dropping:
            raise CallerError(Status.STORAGE_GROUP_NOT_READY, "the table was dropped or is being restored: try again")
        return database_ref(database)

    async def ensure_database(self, device: str, deadline: Deadline, *, hidden: bool = False) -> DatabaseRef:
        """Return a device's database, creating it if allowed. With `hidden`, the device may belong to a table."""
        if hidden and is_table_path(device):
            return self.table_storage(device)
        record = self._node.meta.state.live_database_of(device)
        if record is None:  # another node may have acknowledged the creation or the drop
            await self._node.meta.barrier(deadline)
            record = self._node.meta.state.database_of(device)
        if record is None:
            if not self._node.settings.auto_create_schema:
                raise CallerError(Status.METADATA_ERROR, f"Storage group is not set for current seriesPath: [{device}]")
            path = database_for(split_path(device), self._node.settings.storage_group_level)
            try:
                await self._node.meta.propose(commands.CreateDatabase(path), deadline)
            except CallerError as error:
                if error.code != Status.PATH_ALREADY_EXIST:
                    raise
                await self._node.meta.barrier(deadline)
            record = self._node.meta.state.database_of(device)
            if record is None:
                raise CallerError(
                    Status.STORAGE_GROUP_NOT_READY, f"the storage group of {device} was deleted concurrently, try again"
                )
        return database_ref(record)

    # --- series -------------------------------------------------------------------------------------------------------

    async def look_up(
        self, database: DatabaseRef, devices: Mapping[str, Iterable[str]], deadline: Deadline, *, waits: bool = True
    ) -> SchemaLookup:
        """Return the types of the requested measurements that exist, and the alignment of their devices.

        Devices with the same measurements should share one object for them. If one of the series is being deleted, the
        call waits for that if `waits` is set, and otherwise raises `Retiring`.
        """
        by_names: dict[int, tuple[list[str], list[str]]] = {}
        for device, names in devices.items():
            if id(names) not in by_names:
                by_names[id(names)] = list(names), []
            by_names[id(names)][1].append(device)
        requests = list(by_names.values())

        async def look_up() -> SetLookup:
            location = self.schema_location(database)
            request = messages.LookUpSets(location.group, database.id, location.slot, location.epoch, requests, waits)
            return await self._node.send_to_leader(location.group, messages.LOOK_UP_SETS, request, deadline)

        found = await self.retry_on_move(look_up, deadline)
        self.lookup_count += 1
        return expand_lookup(found, requests)

    async def ensure(
        self, database: DatabaseRef, creations: Iterable[SetCreation], deadline: Deadline, *, waits: bool = True
    ) -> SchemaLookup:
        """Create the series that do not exist yet, and return the resulting types.

        All paths must be legal, and a device must occur only once.
        """
        lookup = SchemaLookup(0, {}, {})
        for entry in split_into_entries(creations, SET_SERIES_PER_ENTRY):
            lookup = lookup.with_created(
                lookup_after_creation(await self.ensure_entry(database, entry, deadline, waits=waits), entry)
            )
        return lookup

    async def ensure_entry(
        self, database: DatabaseRef, entry: Sequence[SetCreation], deadline: Deadline, *, waits: bool = True
    ) -> SetLookup:
        """Propose one log entry that creates missing series. `entry` must come from `split_into_entries`."""
        found = await self.propose_at_schema_slot(database, EnsureSets.of(database.path, entry), deadline, waits=waits)
        self.lookup_count += 1
        return found

    async def propose_at_schema_slot[Outcome](
        self, database: DatabaseRef, body: EntryBody[Outcome], deadline: Deadline, *, waits: bool = True
    ) -> Outcome:
        """Propose an entry at a database's schema slot and return its result.

        Without `waits`, this may raise `Retiring` or `NotReady`.
        """

        async def propose() -> Any:
            location = self.schema_location(database)
            entry = ProposedEntry(
                lambda request: encode(EntryHeader(request, database.id, location.slot, location.epoch), body),
                divisible=not waits,
            )
            return await self._node.proposals.propose_once(lambda: location.group, entry, deadline)

        return body.read_outcome(await self.retry_on_move(propose, deadline))  # `Moved` is final for a request id


def database_ref(database: DatabaseRecord) -> DatabaseRef:
    """Return a reference to a database. Raises 317 if the database is being dropped."""
    if database.dropping:
        raise CallerError(
            Status.STORAGE_GROUP_NOT_READY,
            f"storage group {database.path} is being deleted, try again when the deletion is complete",
        )
    return DatabaseRef(database.id, database.path, database.ttl_ms, database.hashed_path)
