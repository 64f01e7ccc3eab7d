"""Writes the attributes of devices, but only those that change."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field
from typing import Protocol

from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import BoolArray
from iotdb_cluster.common.limits import KIB, MIB, TABLE_ATTRIBUTE_BYTES_MAX
from iotdb_cluster.coordinator.access.loads import RecordedLoad
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.schema.changes import SchemaChanges
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.data.entries import SetAttributes
from iotdb_cluster.query.metadata.table_listing import split_lines
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.histories.carried import CarriedAttributes
from iotdb_cluster.tables.layout import ROW_MARKER
from iotdb_cluster.tables.scans.schema_reads import ChangedAttributes, NamedTableDevices

CACHE_BYTES_MAX = 64 * MIB
VALUE_BYTES = 100  # estimated overhead of a cached or sent value, besides its text and its device's name
ENTRY_BYTES = 64 * KIB  # about 500 values, which are applied in a few milliseconds
COMPARED_BYTES = 512 * KIB
DEVICES_PER_READ = 2_000

type AttributeValues = dict[str, dict[str, str | None]]  # by attribute key and device


@dataclass(slots=True)
class _CachedAttributes:
    """A table's attribute values at a schema version. Other nodes may change them, so each write checks `version`."""

    version: str = ""
    values: dict[str, dict[str, bytes]] = field(default_factory=dict)
    size: int = 0


def attribute_pieces(values: AttributeValues, size_max: int) -> Iterator[AttributeValues]:
    """Split attribute values by device into pieces of about `size_max` bytes. Yields at least one piece."""
    piece: AttributeValues = {}
    size = 0
    for device in dict.fromkeys(device for by_device in values.values() for device in by_device):
        if size > size_max:
            yield piece
            piece, size = {}, 0
        for key, by_device in values.items():
            if device in by_device:
                value = piece.setdefault(key, {})[device] = by_device[device]
                size += VALUE_BYTES + len(device) + len(value or "")
    yield piece


def _decode(values: Mapping[str, Mapping[str, bytes]]) -> AttributeValues:
    return {
        key: dict(zip(by_device, map(bytes.decode, by_device.values()), strict=True))
        for key, by_device in values.items()
    }


def attributes_too_large() -> Exception:
    return semantic_error(
        f"the attributes of a device would exceed {TABLE_ATTRIBUTE_BYTES_MAX} bytes: store long strings in a field"
    )


class DatedWrite(Protocol):
    """A write whose entries are in its table's history. Unless it `has_news`, its attributes are the stored ones."""

    @property
    def has_news(self) -> bool: ...

    async def after_rows(self, stored: BoolArray, deadline: Deadline, /) -> None: ...


class Histories(Protocol):
    """`HistoryWriter`, which is in a higher layer."""

    async def before_rows(
        self, table: Table, carried: CarriedAttributes, load: RecordedLoad | None, deadline: Deadline, *, replaces: bool
    ) -> DatedWrite: ...

    async def confirm(self, table: Table, changed: Mapping[str, Collection[str]]) -> None: ...

    async def after_edit(self, history: Table, edited: Iterable[str]) -> None: ...


class AttributeWriter:
    """Writes the attributes of devices to the schema slot of their table."""

    replaces_values = True

    def __init__(self, catalog: SchemaCatalog, changes: SchemaChanges) -> None:
        self._catalog = catalog
        self._changes = changes
        self._cache = Cache[int, _CachedAttributes]("table_attributes", bytes_max=CACHE_BYTES_MAX, grows=True)
        self._undo = 0

    def undoable(self, undo: int) -> AttributeWriter:
        """Return a writer whose changes belong to the record with this id."""
        writer = copy(self)
        writer._undo = undo
        return writer

    async def write(self, storage: DatabaseRef, values: dict[str, dict[str, bytes]], deadline: Deadline) -> None:
        """Set the attributes that came with some rows. If none changes, this takes one small read and no log entry."""
        entry = self._cache.get(storage.id) or _CachedAttributes()
        compared = {}
        for key, by_device in values.items():
            cached = entry.values.get(key, {})
            if not by_device.items() <= cached.items():
                compared[key] = {device: value for device, value in by_device.items() if cached.get(device) != value}
        version, changed = await self._compare(storage, _decode(compared), deadline)
        if not version or version != entry.version:
            if sum(map(len, compared.values())) < sum(map(len, values.values())):
                compared = values
                version, changed = await self._compare(storage, _decode(values), deadline)
            entry = _CachedAttributes(version)
        if changed:
            differing = {
                key: {device: by_device[device] for device in changed if device in by_device}
                for key, by_device in values.items()
            }
            await self.store(storage, _decode(differing), deadline)
        elif compared and version:
            for key, by_device in compared.items():
                entry.values.setdefault(key, {}).update(by_device)
                entry.size += (
                    VALUE_BYTES * len(by_device) + sum(map(len, by_device)) + sum(map(len, by_device.values()))
                )
            self._cache.put(storage.id, entry, entry.size)

    async def are_unchanged(
        self, storage: DatabaseRef, values: dict[str, dict[str, bytes]], version: str, deadline: Deadline
    ) -> bool:
        """Return whether the schema still has a version at which `write` has found these values to be stored."""
        entry = self._cache.get(storage.id)
        if entry is None or entry.version != version:
            return False
        is_cached = all(by_device.items() <= entry.values.get(key, {}).items() for key, by_device in values.items())
        return is_cached and (await self._compare(storage, {}, deadline))[0] == version

    async def _compare(
        self, storage: DatabaseRef, values: AttributeValues, deadline: Deadline
    ) -> tuple[str, list[str]]:
        """Compare attribute values with the stored ones.

        Returns the schema's version, or "" if it changed meanwhile, and the devices whose values differ.
        """
        versions, changed = set(), []
        for piece in attribute_pieces(values, COMPARED_BYTES):
            version, devices = await self._changes.read_schema(storage, ChangedAttributes(piece), deadline)
            versions.add(version)
            changed += devices
        return versions.pop() if len(versions) == 1 else "", changed

    async def would_replace(
        self, storage: DatabaseRef, values: dict[str, dict[str, bytes]], deadline: Deadline
    ) -> bool:
        """Return whether `write` would give another value to an attribute that has one."""
        texts = _decode(values)
        _, changed = await self._compare(storage, texts, deadline)
        async for _, stored in self.stored_pages(storage, changed, deadline):
            for device, attributes in stored.items():
                if any(texts.get(key, {}).get(device, value) != value for key, value in attributes.items()):
                    return True
        return False

    async def stored_pages(
        self, storage: DatabaseRef, devices: Sequence[str], deadline: Deadline
    ) -> AsyncIterator[tuple[str, dict[str, dict[str, str]]]]:
        """Yield the attributes of some devices in pages, by device and key, each after the version of the schema."""
        start = 0
        while start < len(devices):
            read = NamedTableDevices(tuple(devices[start : start + DEVICES_PER_READ]), COMPARED_BYTES)
            version, lines, numbers, distinct = await self._changes.read_schema(storage, read, deadline)
            names, attributes = split_lines(lines), list(map(dict, distinct))
            yield version, {name: attributes[numbers[index] if numbers else 0] for index, name in enumerate(names)}
            start += len(names)

    async def store(self, storage: DatabaseRef, values: AttributeValues, deadline: Deadline) -> None:
        """Set attributes of existing devices; None removes one. Devices whose values fit are set even on an error."""
        oversized = False
        for key, by_device in values.items():
            if any(len(value or "") > TABLE_ATTRIBUTE_BYTES_MAX for value in by_device.values()):
                fitting = {
                    name: value for name, value in by_device.items() if len(value or "") <= TABLE_ATTRIBUTE_BYTES_MAX
                }
                values, oversized = {**values, key: fitting}, True
        for piece in filter(None, attribute_pieces(values, ENTRY_BYTES)):
            entry = SetAttributes(ROW_MARKER, piece, self._undo)
            oversized |= bool(await self._catalog.propose_at_schema_slot(storage, entry, deadline))
        if oversized:
            raise attributes_too_large()
