"""The results of a write's schema lookup, and the check of the write's columns against them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from iotdb_cluster.common.blocks import Block
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.data.correction_entries import RowChange
from iotdb_cluster.dialects import CURRENT_DIALECT, DEFAULT_DIALECT, Dialect
from iotdb_cluster.schema import accepts_type
from iotdb_cluster.schema.text_conversion import becomes_text

_CLIENT_TYPES: dict[int | None, ClientType] = {int(kind): kind for kind in ClientType}
WRITE_FAILED = 507  # the generic code for 1.0+ clients


class RetrySeparately(CallerError):
    """Signals that client calls that were combined into one write must be retried individually.

    The combined write must wait or was refused, perhaps because of only one of the calls.
    """


class DatabaseRef(NamedTuple):
    """A database's id, paths and TTL: the part of its record that statements need."""

    id: int
    path: str
    ttl_ms: int | None
    hashed_path: str = ""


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
    change: RowChange | None = None  # the rows are this step of a correction
    seen: Block | None = None  # the values that the query of that step has seen, if it depends on them
    ignores_ttl: bool = False  # rows that a TTL hides are stored too
    formats_text: bool = False  # the client chose the types, so TEXT and STRING series take the text of any value
    fills: bool = False  # values are stored only in cells that have none
    keeps_values: bool = False  # the `compared` rows also fail if they would change any stored value
    is_undo: bool = False  # the rows pass the hold of an undo, and if it `fills`, each series counts by itself
    confirms: bool = False  # an undo that `fills` also writes the values that are stored already; since level 12
    undo: int = 0  # the id of the record whose undo reverts the rows, or `entries.RESTORED`; since level 12
    sender_of: Callable[[str], str | None] | None = None  # returns the account that writes a device of a table

    @property
    def is_lenient(self) -> bool:
        """True if the checks added after 0.12 are skipped: alignment, series below series, huge timestamps."""
        return self.lenient or not self.dialect.aligned_series

    def accepts(self, series: ClientType, written: ClientType) -> bool:
        """Return whether values of the type `written` can be stored in a series of the type `series`."""
        return (
            accepts_type(series, written, self.dialect)
            or (self.widens and accepts_type(series, written, CURRENT_DIALECT))
            or (self.formats_text and becomes_text(written, series))
        )


@dataclass(frozen=True, slots=True)
class ResolvedColumns:
    """The result of checking a write's columns against the schema: positions of the valid ones, and why others fail."""

    database: DatabaseRef
    epoch: int  # the schema epoch
    kept: tuple[int, ...] | None  # None: all columns
    error: CallerError | None
    names: tuple[str, ...] | None = None  # measurements of the kept columns, if the client used aliases
    casts: tuple[ClientType, ...] | None = None  # the series' types for the kept columns, if some need a cast
    aligned: bool | None = None  # whether the device's series are aligned; None if unknown
    legacy_only: bool = False  # some series have types that clients before 1.0 write in their stored form
    series: frozenset[tuple[str, int]] = frozenset()  # names and types of all series of the device that were looked up
    formats_text: bool = False  # some of the casts are from another type to text

    def is_valid_for(self, options: WriteOptions) -> bool:
        """Return whether a write with these options may use this cached result, perhaps from another client."""
        if options.user is not None and is_table_path(self.database.path):
            return False
        if self.formats_text and not options.formats_text:
            return False
        if options.dialect.extended_types:
            return True
        if self.casts is not None and not (options.widens and ClientType.BLOB not in self.casts):
            return False
        return options.is_lenient or self.aligned is options.aligned


@dataclass(frozen=True, slots=True)
class SchemaLookup:
    """The result of a schema lookup: series types by device and measurement, and why missing ones were not created.

    Devices share the inner maps. Those with the same object in `types` also have equal `names` and `aligned`.
    """

    epoch: int
    types: Mapping[str, Mapping[str, int]]  # codes of `ClientType`
    errors: Mapping[str, Mapping[str, CallerError]]
    aliases: Mapping[str, Mapping[str, str]] = field(default_factory=dict)  # alias -> measurement, by device
    aligned: Mapping[str, bool] = field(default_factory=dict)  # by device that has series
    refused: dict[str, CallerError] = field(default_factory=dict)  # devices whose whole write is refused
    series_paths: frozenset[str] = frozenset()  # devices whose own path names a series

    @classmethod
    def combine(cls, parts: Sequence[SchemaLookup]) -> SchemaLookup:
        """Combine results for different devices, under the lowest epoch."""
        if len(parts) == 1:
            return parts[0]
        return cls(
            min(part.epoch for part in parts),
            _union(part.types for part in parts),
            _union(part.errors for part in parts),
            _union(part.aliases for part in parts),
            _union(part.aligned for part in parts),
            _union(part.refused for part in parts),
            frozenset().union(*(part.series_paths for part in parts)),
        )

    def client_type(self, device: str, name: str) -> ClientType | None:
        """Return the declared type of a series, or None if the series does not exist."""
        return _CLIENT_TYPES.get(self.types.get(device, {}).get(name))

    def with_created(self, created: SchemaLookup) -> SchemaLookup:
        """Return this lookup result extended with the series that were `created` after it."""
        return SchemaLookup(
            min(self.epoch, created.epoch) if any(self.types.values()) else created.epoch,
            merge_by_device(self.types, created.types),
            merge_by_device(self.errors, created.errors),
            merge_by_device(self.aliases, created.aliases),
            {**self.aligned, **created.aligned},
            self.refused,
            self.series_paths,
        )

    def exact(self, database: DatabaseRef, device: str) -> ResolvedColumns:
        """Return the resolution for a write whose columns exactly match the names and types of the device's series."""
        series: Iterable[tuple[str, int]] = self.types.get(device, {}).items()
        if aliases := self.aliases.get(device):
            series = [(name, kind) for name, kind in series if name not in aliases]
        return ResolvedColumns(
            database, self.epoch, None, None, aligned=self.aligned.get(device), series=frozenset(series)
        )

    def resolve(self, exact: ResolvedColumns, device: str, shape: ColumnList, options: WriteOptions) -> ResolvedColumns:
        """Check a write's columns against a device's series, dropping missing series and incompatible types."""
        database = exact.database
        if device in self.refused:
            return ResolvedColumns(database, self.epoch, (), self.refused[device])
        if exact.series.issuperset(zip(shape.measurements, shape.client_types, strict=True)):
            return exact
        dialect, errors = options.dialect, self.errors.get(device, {})
        kept, failed, missing = [], [], []
        casts: dict[int, ClientType] = {}
        reason: CallerError | None = None
        for index, (name, kind) in enumerate(zip(shape.measurements, shape.client_types, strict=True)):
            existing = self.client_type(device, name)
            if existing is None:
                missing.append(f"{device}.{name}")
                reason = reason or errors.get(name)
            elif existing.stored_type is kind.stored_type and is_table_path(database.path):
                # A table's values are already converted to the type of their column. The steps of a correction, and
                # the series that they create, record only how that type is stored.
                kept.append(index)
                casts[index] = kind
            elif options.accepts(existing, kind):
                kept.append(index)
                casts[index] = existing
            else:
                failed.append((name, kind, existing))
        aliases = self.aliases.get(device, {})
        names = None
        if any(shape.measurements[index] in aliases for index in kept):
            # If a series is given by name and by alias, the last column wins.
            columns = {aliases.get(shape.measurements[index], shape.measurements[index]): index for index in kept}
            names, kept = tuple(columns), list(columns.values())
        written = [shape.client_types[index] for index in kept]
        # Clients before 1.0 write the stored representation of DATE, BLOB and the like: that needs no cast.
        raw = [
            not dialect.extended_types and casts[index].stored_type is shape.client_types[index].stored_type
            for index in kept
        ]
        targets = [kind if is_raw else casts[index] for index, kind, is_raw in zip(kept, written, raw, strict=True)]
        cast = None if targets == written else tuple(targets)
        formats = any(map(becomes_text, written, targets))
        if not failed and not missing:
            chosen = None if names is None and cast is None else tuple(kept)
            of_old_clients = targets != [casts[index] for index in kept]
            return ResolvedColumns(
                database,
                self.epoch,
                chosen,
                None,
                names,
                cast,
                self.aligned.get(device),
                of_old_clients,
                formats_text=formats,
            )
        if failed:
            error = _type_mismatch(device, failed, dialect)
        else:
            error = reason or CallerError(Status.TIMESERIES_NOT_EXIST, f"Path [{' '.join(missing)}] does not exist")
        return ResolvedColumns(database, self.epoch, tuple(kept), error, names, cast, formats_text=formats)


def _type_mismatch(device: str, failed: list[tuple[str, ClientType, ClientType]], dialect: Dialect) -> CallerError:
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
        f"{name} type {kind.name}, metadata tree type {existing.stored_type.name}",
    )


def alignment_error(device: str, aligned: bool | None, options: WriteOptions) -> CallerError | None:
    """Return the error for a write whose alignment conflicts with the device's, or None if it is allowed.

    `aligned` is None if the device has no series.
    """
    if aligned is None or aligned is options.aligned or options.is_lenient or not options.dialect.exact_alignment:
        return None
    negation = "" if aligned else "not "
    expected = str(aligned).lower()
    text = f"Timeseries under path [{device}] is {negation}aligned , please set InsertPlan.isAligned() = {expected}"
    return CallerError(Status.METADATA_ERROR, text)


def merge_by_device[T](
    left: Mapping[str, Mapping[str, T]], right: Mapping[str, Mapping[str, T]]
) -> dict[str, Mapping[str, T]]:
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


def _union[T](parts: Iterable[Mapping[str, T]]) -> dict[str, T]:
    union: dict[str, T] = {}
    for part in parts:
        union.update(part)
    return union
