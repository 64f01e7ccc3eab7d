"""Caches which columns each device is known to accept, so that steady inserts need no schema lookup.

Devices with the same columns share one `DeviceProfile`, so a device costs one dict entry whatever shapes it is written
with. A stale entry is harmless: the data group refuses rows that were resolved before a series was deleted.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import filterfalse, islice
from typing import NamedTuple
from weakref import WeakValueDictionary

from iotdb_cluster.common.blocks import Shape
from iotdb_cluster.common.cache import Cache, mark_essential, register
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import SERIES_CACHE_MAX
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.schema.resolved_series import (
    ColumnList,
    DatabaseRef,
    ResolvedColumns,
    SchemaLookup,
)
from iotdb_cluster.schema.text_conversion import becomes_text

CACHE_NAME = "series"
mark_essential(CACHE_NAME)  # an evicted device costs a schema lookup at its next row
DEVICES_MAX = 1_000_000  # the oldest are evicted
NAME_CHARS_MAX = 64 << 20  # total length of all cached device names
_DEVICE_BYTES = 100  # estimated memory per device, besides its name
DATABASES_MAX = 10_000
FITS_MAX = 50_000  # results of `DeviceProfile.fit` in all profiles together
_EVICTION_BATCH = 4_096
type _Column = tuple[str, ClientType]
type _Conversions = frozenset[tuple[_Column, _Column]]


class ShapeFit(NamedTuple):
    """The result of matching a shape to a profile. `resolved` is valid for rows that name no `unknown` column."""

    resolved: ResolvedColumns
    unknown: bytes | None  # a boolean for each column


@dataclass(eq=False)
class DeviceProfile:
    """The cached schema of a device: the (name, type) columns that it accepts in writes.

    `conversions` has the target series of the columns that use an alias or need their type converted.
    """

    database: DatabaseRef
    epoch: int
    aligned: bool | None
    columns: frozenset[tuple[str, int]]
    conversions: _Conversions
    fits: dict[Shape, ShapeFit] = field(default_factory=dict)

    @cached_property
    def measurements(self) -> frozenset[str]:
        return frozenset(name for name, _ in self.columns)

    @cached_property
    def types(self) -> dict[str, int]:
        """The types of the series that have been written or looked up under their own names."""
        return dict(self.columns.difference(written for written, _ in self.conversions))

    def fit(self, shape: Shape) -> ShapeFit:
        """Match the columns of a shape to the columns that this profile accepts."""
        written = list(zip(shape.measurements, shape.client_types, strict=True))
        unknown = None if self.columns.issuperset(written) else bytes([key not in self.columns for key in written])
        names, types = shape.measurements, shape.client_types
        if self.conversions:
            names, types = zip(*map(dict(self.conversions).get, written, written), strict=True)
        if len(set(names)) < len(names):  # which of the two columns wins depends on the row
            unknown = b"\1" * len(names)
        aliased, cast = names != shape.measurements, types != shape.client_types
        kept = tuple(range(len(names))) if aliased or cast else None
        resolved = ResolvedColumns(
            self.database,
            self.epoch,
            kept,
            None,
            names if aliased else None,
            types if cast else None,
            self.aligned,
            formats_text=cast and any(map(becomes_text, shape.client_types, types)),
        )
        return ShapeFit(resolved, unknown)


class SeriesCache:
    """A cache of the columns that each device accepts. Callers may read `profiles`, but must not modify it."""

    def __init__(self) -> None:
        self.profiles: dict[str, DeviceProfile] = {}
        self._shared: WeakValueDictionary[tuple[object, ...], DeviceProfile] = WeakValueDictionary()
        self._columns = 0  # total over all profiles, including some that are no longer in use
        self._fits = 0
        self._chars = 0
        self._epochs = Cache[int, int]("schema_epochs", entries_max=DATABASES_MAX)  # the newest one by database
        self._unswept = 0  # devices at the front that may have been removed from their schemas
        self._added = 0  # devices added since the last sweep
        self._counters = register(CACHE_NAME, self)

    def __len__(self) -> int:
        return len(self.profiles)

    @property
    def bytes(self) -> int:
        return _DEVICE_BYTES * len(self) + self._chars

    def fit(self, profile: DeviceProfile, shape: Shape) -> ShapeFit:
        """Match a shape to a device profile, and cache the result in the profile."""
        fit = profile.fits.get(shape)
        if fit is None:
            self._fits += 1 + len(shape) // 16
            if self._fits > FITS_MAX:
                self._fits = 0
                for other in self._shared.values():
                    other.fits.clear()
            fit = profile.fits[shape] = profile.fit(shape)
        return fit

    def add(self, shape: ColumnList, devices: Sequence[str], results: Sequence[ResolvedColumns | CallerError]) -> None:
        """Cache the result of each device. Errors are not cached: the schema may change before the next call."""
        keys = list(zip(map(self.profiles.get, devices), map(id, results), strict=True))
        distinct = dict(zip(keys, results, strict=True))
        merged = {key: self._merge_profile(key[0], shape, result) for key, result in distinct.items()}
        self._put({device: profile for device, key in zip(devices, keys, strict=True) if (profile := merged[key])})
        self._sweep(filter(None, merged.values()), len(devices))
        while len(self.profiles) > DEVICES_MAX or self._chars > NAME_CHARS_MAX:
            self._evict_oldest(max(0, len(self.profiles) - DEVICES_MAX) + _EVICTION_BATCH)
        if self._columns > 2 * SERIES_CACHE_MAX:
            self._columns = sum(len(profile.columns) for profile in self._shared.values())
            if self._columns > SERIES_CACHE_MAX:
                self.clear()

    def add_lookup(self, database: DatabaseRef, lookup: SchemaLookup) -> None:
        """Cache all series that a look-up has found or created."""
        devices = [device for device, types in lookup.types.items() if types and device not in lookup.refused]
        schemas = [id(lookup.types[device]) for device in devices]
        examples = dict(zip(schemas, devices, strict=True))
        results = {schema: lookup.exact(database, device) for schema, device in examples.items()}
        self.add(ColumnList(), devices, list(map(results.__getitem__, schemas)))

    def _sweep(self, profiles: Iterable[DeviceProfile], added: int) -> None:
        """Evict a batch of cached devices whose schema epoch is outdated, so that deleted devices leave the cache.

        The sweep advances faster than new devices are added.
        """
        for profile in profiles:
            if profile.epoch > (self._epochs.peek(profile.database.id) or 0):
                self._epochs.put(profile.database.id, profile.epoch)
                self._unswept = len(self.profiles)
        self._added = self._added + added if self._unswept > 0 else 0
        if 2 * self._added < _EVICTION_BATCH:
            return
        oldest = dict(islice(self.profiles.items(), min(2 * self._added, self._unswept)))
        self._unswept, self._added = self._unswept - 2 * self._added, 0
        current = {item for item in set(oldest.values()) if item.epoch >= (self._epochs.peek(item.database.id) or 0)}
        self.evict(oldest)
        self._put({device: profile for device, profile in oldest.items() if profile in current})

    def _put(self, profiles: Mapping[str, DeviceProfile]) -> None:
        self._chars += sum(map(len, filterfalse(self.profiles.__contains__, profiles)))
        self.profiles.update(profiles)

    def _merge_profile(
        self, old: DeviceProfile | None, shape: ColumnList, result: ResolvedColumns | CallerError
    ) -> DeviceProfile | None:
        if not isinstance(result, ResolvedColumns) or result.error is not None or result.legacy_only:
            return None
        written = list(zip(shape.measurements, shape.client_types, strict=True))
        conversions: dict[_Column, _Column] = {}
        if result.kept is not None:
            written = [written[column] for column in result.kept]
            names, types = zip(*written, strict=True)
            stored = zip(result.names or names, result.casts or types, strict=True)
            conversions = {key: target for key, target in zip(written, stored, strict=True) if key != target}
        columns = result.series or frozenset(written)
        if old is not None and old.database.id == result.database.id and old.epoch == result.epoch:
            conversions |= {key: target for key, target in old.conversions if key not in columns}
            columns |= old.columns
        fields = result.database, result.epoch, result.aligned, columns, frozenset(conversions.items())
        profile = self._shared.get(fields)
        if profile is None:
            profile = self._shared[fields] = DeviceProfile(*fields)
            self._columns += len(columns)
        return profile

    def evict(self, devices: Iterable[str]) -> None:
        for device in devices:
            if self.profiles.pop(device, None) is not None:
                self._chars -= len(device)

    def _evict_oldest(self, count: int) -> None:
        oldest = list(islice(self.profiles, count))
        self._counters.evictions += len(oldest)
        self.evict(oldest)

    def shrink(self, _bytes_max: int, /) -> None:
        self._evict_oldest(_EVICTION_BATCH)

    def clear(self) -> None:
        self.profiles.clear()
        self._epochs.clear()
        self._columns = self._fits = self._chars = 0
