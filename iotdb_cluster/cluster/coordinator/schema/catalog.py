"""Looks up databases and slot owners in the local meta replica, and series at the owners of their schema slots."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

from iotdb_cluster.cluster.coordinator.schema.set_requests import (
    SET_SERIES_PER_ENTRY,
    Creation,
    entries_of,
    known_after,
    known_of,
)
from iotdb_cluster.cluster.coordinator.write.resolved_series import Known, StorageGroupRef
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, ProposedEntry, messages
from iotdb_cluster.common.errors import CallerError, Moved, Status
from iotdb_cluster.common.packing import typed
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.data.bodies import Body
from iotdb_cluster.data.entries import EnsureSets, Header, encode
from iotdb_cluster.data.set_lookups import SetLookup
from iotdb_cluster.meta import StorageGroup, commands
from iotdb_cluster.query.requests import SeriesInfo
from iotdb_cluster.schema import (
    Glob,
    PathPattern,
    Series,
    split_path,
    storage_group_for,
)

T = TypeVar("T")


class Place(NamedTuple):
    """A slot, its epoch and the data group that owns it, according to this node's replica of the meta state."""

    slot: int
    epoch: int
    group: int


class Catalog:
    """Looks up and creates databases and series, and finds the data groups that own their slots."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node

    # --- locations ----------------------------------------------------------------------------------------------------

    def place(self, group: StorageGroupRef, partition: int) -> Place:
        """Return the slot location of bucket 0 of a time partition."""
        return self.place_of(self._node.meta.state.slot_map.slot_of(group.path, partition))

    def schema_place(self, group: StorageGroupRef) -> Place:
        return self.place_of(self._node.meta.state.slot_map.schema_slot_of(group.path))

    def place_of(self, slot: int) -> Place:
        owner, epoch = self._node.meta.state.owner_of_slot(slot)
        return Place(slot, epoch, owner.id)

    # --- databases ----------------------------------------------------------------------------------------------------

    def current(self, group: StorageGroupRef) -> StorageGroupRef | None:
        """Return a reference to the database with its current TTL, or None if it is dropped or being dropped."""
        found = self._node.meta.state.storage_group(group.id)
        if found is None or found.dropping:
            return None
        return group if found.ttl_ms == group.ttl_ms else reference(found)

    def touched(self, *patterns: PathPattern | Glob) -> list[StorageGroupRef]:
        """Return the databases in which any of the patterns can match, sorted by path."""
        found: dict[int, StorageGroup] = {}
        for pattern in patterns:
            for touched in self._node.meta.state.storage_groups_touched(pattern):
                found.setdefault(touched.id, touched)
        return [reference(one) for one in sorted(found.values(), key=lambda one: one.path)]

    def at_or_below(self, prefix: str) -> list[StorageGroup]:
        """Return the databases that a 0.12 pattern matches, sorted by path."""
        return self._node.meta.state.storage_groups(PathPattern.parse(prefix))

    def info(self, group: StorageGroupRef, series: Series, visible_from: int) -> SeriesInfo:
        """Describe a series for the query engine. `visible_from` is the oldest timestamp that its TTL retains."""
        return SeriesInfo(
            series.path,
            series.measurement,
            series.type,
            group.path,
            group.id,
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
    def version(self) -> int:
        """The version of the slot table in this node's meta replica; see `wait_for_newer_slots`."""
        return self._node.meta.state.members_changed

    async def moved(self, seen: int, deadline: Deadline) -> None:
        """Wait a limited time for this node's slot table to become newer than version `seen`."""
        await self._node.meta.moved(seen, deadline)

    async def following(self, attempt: Callable[[], Awaitable[T]], deadline: Deadline) -> T:
        """Run `attempt`, and retry it whenever a slot has moved. It must look up slot locations on every call."""
        while True:
            seen = self.version
            try:
                return await attempt()
            except Moved:
                if deadline.passed:
                    raise
            await self.moved(seen, deadline)

    async def refresh(self, deadline: Deadline) -> None:
        """Bring this node's replica of meta up to date."""
        await self._node.meta.barrier(deadline)

    def table_storage(self, path: str) -> StorageGroupRef:
        """Return the hidden database that stores the table containing `path`."""
        group = self._node.meta.state.table_storage(path)
        if group is None or group.dropping:
            raise CallerError(Status.STORAGE_GROUP_NOT_READY, "the table was dropped or is being restored: try again")
        return reference(group)

    async def storage_group(self, device: str, deadline: Deadline, *, hidden: bool = False) -> StorageGroupRef:
        """Return a device's database, creating it if allowed. With `hidden`, the device may belong to a table."""
        if hidden and is_table_path(device):
            return self.table_storage(device)
        found = self._node.meta.state.storage_group_of(device)
        if found is None:
            await self._node.meta.barrier(deadline)
            found = self._node.meta.state.storage_group_of(device)
        if found is None:
            if not self._node.settings.auto_create_schema:
                raise CallerError(Status.METADATA_ERROR, f"Storage group is not set for current seriesPath: [{device}]")
            path = storage_group_for(split_path(device), self._node.settings.storage_group_level)
            try:
                await self._node.meta.propose(lambda request: commands.create_storage_group(request, path), deadline)
            except CallerError as error:
                if error.code != Status.PATH_ALREADY_EXIST:
                    raise
                await self._node.meta.barrier(deadline)
            found = self._node.meta.state.storage_group_of(device)
            if found is None:
                raise CallerError(
                    Status.STORAGE_GROUP_NOT_READY, f"the storage group of {device} was deleted concurrently, try again"
                )
        return reference(found)

    # --- series -------------------------------------------------------------------------------------------------------

    async def look_up(
        self, group: StorageGroupRef, devices: Mapping[str, Iterable[str]], deadline: Deadline, *, waits: bool = True
    ) -> Known:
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
            place = self.schema_place(group)
            request = messages.LookUpSets(place.group, group.id, place.slot, place.epoch, requests, waits)
            return await self._node.ask_leader(place.group, messages.LOOK_UP_SETS, request, deadline)

        return known_of(await self.following(look_up, deadline), requests)

    async def ensure(
        self, group: StorageGroupRef, creations: Iterable[Creation], deadline: Deadline, *, waits: bool = True
    ) -> Known:
        """Create the series that do not exist yet, and return the resulting types.

        All paths must be legal, and a device must occur only once.
        """
        known = Known(0, {}, {})
        for entry in entries_of(creations, SET_SERIES_PER_ENTRY):
            known = known.joined(known_after(await self.ensure_entry(group, entry, deadline, waits=waits), entry))
        return known

    async def ensure_entry(
        self, group: StorageGroupRef, entry: Sequence[Creation], deadline: Deadline, *, waits: bool = True
    ) -> SetLookup:
        """Propose one log entry that creates missing series. `entry` must come from `split_into_entries`."""
        return typed(
            await self.at_schema_slot(group, EnsureSets.of(group.path, entry), deadline, waits=waits), SetLookup
        )

    async def at_schema_slot(
        self, group: StorageGroupRef, body: Body, deadline: Deadline, *, waits: bool = True
    ) -> Any:
        """Propose an entry at a database's schema slot and return its result.

        Without `waits`, this may raise `Retiring` or `NotReady`.
        """

        async def propose() -> Any:
            place = self.schema_place(group)
            wanted = ProposedEntry(
                lambda request: encode(Header(request, group.id, place.slot, place.epoch), body), divisible=not waits
            )
            return await self._node.proposals.propose_once(lambda: place.group, wanted, deadline)

        return await self.following(propose, deadline)  # `Moved` is final for a request id


def reference(group: StorageGroup) -> StorageGroupRef:
    """Return a reference to a database. Raises 317 if the database is being dropped."""
    if group.dropping:
        raise CallerError(
            Status.STORAGE_GROUP_NOT_READY,
            f"storage group {group.path} is being deleted, try again when the deletion is complete",
        )
    return StorageGroupRef(group.id, group.path, group.ttl_ms)
