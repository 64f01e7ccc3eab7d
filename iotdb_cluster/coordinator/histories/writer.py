"""Records changes of attributes in the history of their table, and recognizes the writes that make none."""

from __future__ import annotations

import importlib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import batched
from typing import TYPE_CHECKING

from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import BoolArray
from iotdb_cluster.common.limits import INT64_MIN, MIB
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.access.loads import RecordedLoad
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.tables.attributes import AttributeValues, AttributeWriter, DatedWrite
from iotdb_cluster.coordinator.tables.writer import INLINE_ROWS_MAX
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.runtime.offload import INLINE_ITEMS_MAX, run_by_cost
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.histories.carried import CarriedAttributes, LastValues
from iotdb_cluster.tables.histories.marks import unchanged_since
from iotdb_cluster.tables.layout import attribute_key, history_mark_key, moved_paths

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.histories.dating import Dating

CACHE_BYTES_MAX = 32 * MIB
DEVICE_BYTES = 200  # of a cached device and attribute
DEVICES_PER_STEP = tunable(5_000, tests=(1,))  # whose new values are dated together

type StoredAttributes = dict[str, dict[str, str]]  # by device and key


@dataclass(slots=True)
class _Checked:
    """The times from which the history has the present values, by key and device, at a `version` of the schema."""

    version: str = ""
    since: dict[str, dict[str, int]] = field(default_factory=dict)
    latest: int = INT64_MIN

    def covers(self, carried: CarriedAttributes, values: LastValues, keys: Iterable[str]) -> bool:
        """Return whether rows whose last `values` are the present ones need no entry."""
        for key in keys:
            since = self.since.get(key, {})
            if not values[key].keys() <= since.keys() or carried.varying_devices(key):
                return False
            if carried.times.min() < self.latest:
                first_times = carried.first_times(key)
                if any(first_times[device] < since[device] for device in values[key]):
                    return False
        return True

    def add(self, key: str, since: dict[str, int]) -> None:
        self.since.setdefault(key, {}).update(since)
        self.latest = max([self.latest, *since.values()])


class _Undated:
    """A write that needs no entry. Unless it has had to look up series, it has no `news` for the attributes either."""

    def __init__(self, catalog: SchemaCatalog | None = None, lookup_count: int = 0) -> None:
        self._catalog = catalog
        self._lookup_count = lookup_count

    @property
    def has_news(self) -> bool:
        # A device that was deleted in the meantime has returned without its attributes.
        return self._catalog is None or self._catalog.lookup_count != self._lookup_count

    async def after_rows(self, _stored: BoolArray, _deadline: Deadline) -> None:
        return


class HistoryWriter:
    """Writes the entries of histories. The methods do nothing for a table without one, and raise CallerError."""

    def __init__(self, services: RefreshServices, attributes: AttributeWriter) -> None:
        self._services = services
        self._node = services.node
        self._attributes = attributes
        self._checked = Cache[int, _Checked]("checked_histories", bytes_max=CACHE_BYTES_MAX, grows=True)

    def _recorded_keys(self, table: Table, keys: Iterable[str]) -> list[str]:
        history = self._node.meta.state.tables.history_of(table)
        return [] if history is None else [key for key in map(attribute_key, history.fields) if key in keys]

    async def before_rows(
        self, table: Table, carried: CarriedAttributes, load: RecordedLoad | None, deadline: Deadline, *, replaces: bool
    ) -> DatedWrite:
        """Write the entries for some rows. Unless their write `replaces` values, it sets only missing attributes."""
        if not (keys := self._recorded_keys(table, carried.columns)):
            return _Undated()
        catalog, workers = self._services.catalog, self._node.world.workers
        storage, lookup_count = catalog.table_storage(table.storage_path), catalog.lookup_count
        cost = len(carried.times) / INLINE_ROWS_MAX
        checked = self._checked.get(storage.id) or _Checked()

        def compare() -> tuple[LastValues, bool]:
            values = carried.last_values()
            return values, checked.covers(carried, values, keys)

        values, is_covered = await run_by_cost(workers, cost, compare)
        if is_covered and await self._attributes.are_unchanged(storage, values, checked.version, deadline):
            return _Undated(catalog, lookup_count)

        version, stored = await self._stored(table, {device for key in keys for device in values[key]}, deadline)
        if version != checked.version:
            checked = _Checked(version)
        doubtful, cost = {}, max(cost, len(carried.names) / INLINE_ITEMS_MAX)
        for key in keys:
            since, doubtful[key] = await run_by_cost(workers, cost, _divide, carried, key, values[key], stored)
            checked.add(key, since)
        if version:
            self._checked.put(storage.id, checked, DEVICE_BYTES * sum(map(len, checked.since.values())))
        if not any(doubtful.values()):
            return _Undated()
        dating = await self._dating(
            table, {device for devices in doubtful.values() for device in devices}, stored, load
        )
        await dating.before_rows(carried, doubtful, deadline, replaces=replaces)
        return dating

    async def before_values(self, table: Table, values: AttributeValues, load: RecordedLoad | None = None) -> None:
        """Write the entries for attributes that are about to get these values, which apply from now on."""
        keys = self._recorded_keys(table, values)
        for devices in batched(
            {device: None for key in keys for device in values[key]}, DEVICES_PER_STEP, strict=False
        ):
            deadline = self._node.write_deadline()
            _, stored = await self._stored(table, devices, deadline)
            dating = await self._dating(table, devices, stored, load)
            await dating.before_values({key: values[key] for key in keys}, deadline)

    async def confirm(self, table: Table, changed: Mapping[str, Collection[str]]) -> None:
        """Let the stored attributes apply from now on, after a change of them that has failed or was reverted."""
        keys = self._recorded_keys(table, changed)
        for devices in batched({name: None for key in keys for name in changed[key]}, DEVICES_PER_STEP, strict=False):
            deadline = self._node.write_deadline()
            _, stored = await self._stored(table, devices, deadline)
            values = {key: {name: stored[name].get(key) for name in devices if name in changed[key]} for key in keys}
            await (await self._dating(table, devices, stored, None)).before_values(values, deadline)

    async def after_edit(self, history: Table, edited: Iterable[str]) -> None:
        """Let the attributes apply from now on, after a user has changed the rows of some devices of a history."""
        link = history.history_source
        if link is None or (table := self._node.meta.state.tables.by_id(history.database, link.table_id)) is None:
            return
        keys = list(map(attribute_key, history.fields))
        for paths in batched(edited, DEVICES_PER_STEP, strict=False):
            devices, deadline = (
                moved_paths(paths, history.storage_path, table.storage_path),
                self._node.write_deadline(),
            )
            _, stored = await self._stored(table, devices, deadline)
            # Entries may be loaded before their devices, which then have no attribute that could end them.
            values: AttributeValues = {
                key: {name: stored[name][key] for name in devices if key in stored[name]} for key in keys
            }
            if any(values.values()):
                await (await self._dating(table, devices, stored, None)).before_values(values, deadline)

    async def _stored(self, table: Table, devices: Iterable[str], deadline: Deadline) -> tuple[str, StoredAttributes]:
        """Return the attributes of some devices, after the version of the schema or "" if that has changed."""
        storage = self._services.catalog.table_storage(table.storage_path)
        versions, stored = set[str](), dict[str, dict[str, str]]()
        async for version, page in self._attributes.stored_pages(storage, sorted(devices), deadline):
            versions.add(version)
            stored |= page
        return versions.pop() if len(versions) == 1 else "", stored

    async def _dating(
        self, table: Table, devices: Iterable[str], stored: StoredAttributes, load: RecordedLoad | None
    ) -> Dating:
        await self._services.queries.load()
        await self._node.world.workers.run(importlib.import_module, f"{__package__}.dating", pool=Pool.ENGINE)
        from iotdb_cluster.coordinator.histories.dating import Dating

        return Dating(self._services, self._attributes, table, {name: stored[name] for name in sorted(devices)}, load)


def _divide(
    carried: CarriedAttributes, key: str, values: dict[str, bytes], stored: StoredAttributes
) -> tuple[dict[str, int], set[str]]:
    """Return from when the devices have had these last values, if they have, and the devices that may need entries."""
    since, doubtful = {}, carried.varying_devices(key)
    first_times, mark_key = carried.first_times(key), history_mark_key(int(key))
    for device, value in values.items():
        current, mark = stored[device].get(key), stored[device].get(mark_key)
        if current == value.decode():
            since[device] = unchanged_since(mark, current)
            if first_times[device] < since[device]:
                doubtful.add(device)
        else:  # even a first value needs an entry if the history has outlived an expired device
            doubtful.add(device)
    return since, doubtful
