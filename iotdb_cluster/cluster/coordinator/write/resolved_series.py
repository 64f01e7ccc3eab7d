"""The results of a write's schema lookup, and the check of the write's columns against them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, TypeVar

from iotdb_cluster.common.columns import ClientType
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.dialects import CURRENT_DIALECT, DEFAULT_DIALECT, Dialect
from iotdb_cluster.schema import takes

T = TypeVar("T")
_CLIENT_TYPES: dict[int | None, ClientType] = {int(kind): kind for kind in ClientType}
OTHER_ALIGNMENT, WRITE_FAILED = 609, 507  # codes for 1.0+ clients; 507 is the generic one


class RetryAlone(CallerError):
    """Signals that a combined write must wait or was refused, perhaps due to one call, so each must retry by itself."""


class StorageGroupRef(NamedTuple):
    """A database's id, path and TTL: the part of its record that statements need."""

    id: int
    path: str
    ttl_ms: int | None


class ColumnList(NamedTuple):
    """The columns that a row names, in its order. It is much cheaper to create than a `Shape`."""

    measurements: tuple[str, ...] = ()
    client_types: tuple[ClientType, ...] = ()


class WriteOptions(NamedTuple):
    """How a write is interpreted. The default is for the cluster's own writes, such as a restore."""

    dialect: Dialect = DEFAULT_DIALECT
    aligned: bool = False  # the client declares the device's series as aligned
    user: str | None = None  # must be allowed to create missing series; None: no check, and tables are writable
    widens: bool = False  # accept a narrower numeric type as for 1.0+ clients, whatever the dialect
    lenient: bool = False
    compared: bool = False  # rows have remainders, and fail if they would overwrite a value of another timestamp
    cached_types: bool = False  # the rows' types are from the series cache, so they fail if it no longer has them
    shared: bool = False  # the rows are from several calls, so they fail with `RetrySeparately` instead of waiting

    @property
    def is_lenient(self) -> bool:
        """True if the checks added after 0.12 are skipped: alignment, series below series, huge timestamps."""
        return self.lenient or not self.dialect.aligned_series


@dataclass(frozen=True, slots=True)
class Resolved:
    """The result of checking a write's columns against the schema: positions of the valid ones, and why others fail."""

    group: StorageGroupRef
    epoch: int  # the schema epoch
    kept: tuple[int, ...] | None  # None: all columns
    error: CallerError | None
    names: tuple[str, ...] | None = None  # measurements of the kept columns, if the client used aliases
    casts: tuple[ClientType, ...] | None = None  # the series' types for the kept columns, if some need a cast
    aligned: bool | None = None  # whether the device's series are aligned; None if unknown
    of_old_clients: bool = False  # some series have types that clients before 1.0 write in their stored form
    series: frozenset[tuple[str, int]] = frozenset()  # names and types of all series of the device that were looked up

    def holds_for(self, options: WriteOptions) -> bool:
        """Return whether a write with these options may use this cached result, perhaps from another client."""
        if options.user is not None and is_table_path(self.group.path):
            return False
        if options.dialect.extended_types:
            return True
        if self.casts is not None and not (options.widens and ClientType.BLOB not in self.casts):
            return False
        return options.is_lenient or self.aligned is options.aligned


@dataclass(frozen=True, slots=True)
class Known:
    """The result of a schema lookup: series types by device and measurement, and why missing ones were not created.

    Devices share the inner maps. Those with the same object in `types` also have equal `names` and `aligned`.
    """

    epoch: int
    types: Mapping[str, Mapping[str, int]]  # codes of `ClientType`
    errors: Mapping[str, Mapping[str, CallerError]]
    names: Mapping[str, Mapping[str, str]] = field(default_factory=dict)  # alias -> measurement, by device
    aligned: Mapping[str, bool] = field(default_factory=dict)  # by device that has series
    refused: dict[str, CallerError] = field(default_factory=dict)  # devices whose whole write is refused
    series_paths: frozenset[str] = frozenset()  # devices whose own path names a series

    @classmethod
    def combined(cls, parts: Sequence[Known]) -> Known:
        """Combine results for different devices, under the lowest epoch."""
        if len(parts) == 1:
            return parts[0]
        return cls(
            min(part.epoch for part in parts),
            _union(part.types for part in parts),
            _union(part.errors for part in parts),
            _union(part.names for part in parts),
            _union(part.aligned for part in parts),
            _union(part.refused for part in parts),
            frozenset().union(*(part.series_paths for part in parts)),
        )

    def client_type(self, device: str, name: str) -> ClientType | None:
        """Return the declared type of a series, or None if the series does not exist."""
        return _CLIENT_TYPES.get(self.types.get(device, {}).get(name))

    def joined(self, created: Known) -> Known:
        """Return this lookup result extended with the series that were `created` after it."""
        return Known(
            min(self.epoch, created.epoch) if any(self.types.values()) else created.epoch,
            merged(self.types, created.types),
            merged(self.errors, created.errors),
            merged(self.names, created.names),
            {**self.aligned, **created.aligned},
            self.refused,
            self.series_paths,
        )

    def exact(self, group: StorageGroupRef, device: str) -> Resolved:
        """Return the resolution for a write whose columns exactly match the names and types of the device's series."""
        series: Iterable[tuple[str, int]] = self.types.get(device, {}).items()
        if aliases := self.names.get(device):
            series = [(name, kind) for name, kind in series if name not in aliases]
        return Resolved(group, self.epoch, None, None, aligned=self.aligned.get(device), series=frozenset(series))

    def resolve(self, exact: Resolved, device: str, shape: ColumnList, options: WriteOptions) -> Resolved:
        """Check a write's columns against a device's series, dropping missing series and incompatible types."""
        group = exact.group
        if device in self.refused:
            return Resolved(group, self.epoch, (), self.refused[device])
        if exact.series.issuperset(zip(shape.measurements, shape.client_types, strict=True)):
            return exact
        dialect, errors = options.dialect, self.errors.get(device, {})
        kept, failed, missing = [], [], []
        casts: dict[int, ClientType] = {}
        reason: CallerError | None = None
        for at, (name, kind) in enumerate(zip(shape.measurements, shape.client_types, strict=True)):
            existing = self.client_type(device, name)
            if existing is None:
                missing.append(f"{device}.{name}")
                reason = reason or errors.get(name)
            elif takes(existing, kind, dialect) or (options.widens and takes(existing, kind, CURRENT_DIALECT)):
                kept.append(at)
                casts[at] = existing
            else:
                failed.append((name, kind, existing))
        aliases = self.names.get(device, {})
        names = None
        if any(shape.measurements[at] in aliases for at in kept):
            # If a series is given by name and by alias, the last column wins.
            columns = {aliases.get(shape.measurements[at], shape.measurements[at]): at for at in kept}
            names, kept = tuple(columns), list(columns.values())
        written = [shape.client_types[at] for at in kept]
        # Clients before 1.0 write the stored representation of DATE, BLOB and the like: that needs no cast.
        raw = [not dialect.extended_types and casts[at].kept is shape.client_types[at].kept for at in kept]
        targets = [kind if is_raw else casts[at] for at, kind, is_raw in zip(kept, written, raw, strict=True)]
        cast = None if targets == written else tuple(targets)
        if not failed and not missing:
            chosen = None if names is None and cast is None else tuple(kept)
            of_old_clients = targets != [casts[at] for at in kept]
            return Resolved(group, self.epoch, chosen, None, names, cast, self.aligned.get(device), of_old_clients)
        if failed:
            error = _other_type(device, failed, dialect)
        else:
            error = reason or CallerError(Status.TIMESERIES_NOT_EXIST, f"Path [{' '.join(missing)}] does not exist")
        return Resolved(group, self.epoch, tuple(kept), error, names, cast)


def _other_type(device: str, failed: list[tuple[str, ClientType, ClientType]], dialect: Dialect) -> CallerError:
    names = ", ".join(name for name, _, _ in failed)
    if dialect.extended_types:
        causes = ", ".join(
            f"data type of {device}.{name} is not consistent, "
            f"registered type {existing.name}, inserting type {kind.name}"
            for name, kind, existing in failed
        )
        return CallerError(Status.STORAGE_ENGINE_ERROR, f"Fail to insert measurements [{names}] caused by [{causes}]")
    name, kind, existing = failed[0]
    return CallerError(
        Status.STORAGE_ENGINE_ERROR,
        f"failed to insert measurements [{names}] caused by DataType mismatch, Insert measurement "
        f"{name} type {kind.name}, metadata tree type {existing.kept.name}",
    )


def misaligned(device: str, aligned: bool | None, options: WriteOptions, complete: bool) -> CallerError | None:
    """Return the error for a write whose alignment conflicts with the device's, or None if it is allowed.

    `aligned` is None if the device has no series. `complete` is true if all series of the write exist.
    """
    if aligned is None or aligned is options.aligned or options.is_lenient:
        return None
    word = "" if aligned else "not "
    if options.dialect.exact_alignment:
        wanted = str(aligned).lower()
        text = f"Timeseries under path [{device}] is {word}aligned , please set InsertPlan.isAligned() = {wanted}"
        return CallerError(Status.METADATA_ERROR, text)
    if complete:
        return None
    text = f"Timeseries under this device is {word}aligned, please use createTimeseries or change device. "
    return CallerError(Status.METADATA_ERROR, f"{text}(Path: {device})", detailed_code=OTHER_ALIGNMENT)


def merged(left: Mapping[str, Mapping[str, T]], right: Mapping[str, Mapping[str, T]]) -> dict[str, Mapping[str, T]]:
    """Merge maps by device and measurement. Devices that share both inner maps share the result."""
    result = dict(left)
    unions: dict[tuple[int, int], Mapping[str, T]] = {}
    for device, added in right.items():
        existing = left.get(device)
        key = id(existing), id(added)
        if key not in unions:
            unions[key] = {**(existing or {}), **added}
        result[device] = unions[key]
    return result


def _union(parts: Iterable[Mapping[str, T]]) -> dict[str, T]:
    union: dict[str, T] = {}
    for part in parts:
        union.update(part)
    return union
