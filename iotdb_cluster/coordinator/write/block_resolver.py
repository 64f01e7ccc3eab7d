"""Resolves the rows of a call against the schema, and splits its blocks by database and by column conversion."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, islice, pairwise

import numpy as np

from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.blocks import Block, Shape, client_shape, device_numbers, times_of
from iotdb_cluster.common.columns import Int64Array, factorize, pick
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.schema.auto_creation import BATCH_WEIGHT_MAX, AutoCreation
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.schema.resolved_series import ColumnList, ResolvedColumns, WriteOptions
from iotdb_cluster.coordinator.write.series_cache import DeviceProfile, SeriesCache, ShapeFit
from iotdb_cluster.data.splitting import RowSelection, take_columns, take_rows
from iotdb_cluster.rpc.ingest.row_order import group_rows
from iotdb_cluster.runtime.turns import TurnBudget
from iotdb_cluster.schema.text_conversion import converted_column

# The rows of a block for one database: the converted block, their indexes in the original, and their resolution.
type RoutedRows = tuple[Block, RowSelection, ResolvedColumns]
_UNKNOWN = -1
_CACHE_BATCH_DEVICES = 200  # devices cached in one step; each may need a new profile


@dataclass(slots=True)
class BlockResolution:
    """The schema resolution of a block by row: `results[labels[i]]` for row i, with the block's column numbers."""

    results: list[ResolvedColumns | CallerError]
    labels: Int64Array
    by_device: bool = True  # whether all rows of a device have the same result

    @property
    def formats_text(self) -> bool:
        return any(isinstance(result, ResolvedColumns) and result.formats_text for result in self.results)

    def errors(self) -> list[tuple[RowSelection, CallerError]]:
        """Return the rows that fail, in some or all of their columns, and why."""
        errors = [result.error if isinstance(result, ResolvedColumns) else result for result in self.results]
        if not any(errors):
            return []
        order, bounds = group_rows(self.labels)
        return [
            (order[start:stop] if len(bounds) > 1 else None, error)
            for start, stop in bounds
            if (error := errors[self.labels[order[start]]]) is not None
        ]

    def routes(self, block: Block) -> list[RoutedRows]:
        """Split a block by target database and column conversion, dropping the rows that have nothing to write."""
        numbers: dict[object, int] = {}
        targets: list[ResolvedColumns | None] = []
        table = []
        for result in self.results:
            target = result if isinstance(result, ResolvedColumns) and result.kept != () else None
            key = target and (target.database.id, target.kept, target.names, target.casts)
            table.append(number := numbers.setdefault(key, len(targets)))
            if number == len(targets):
                targets.append(target)
            elif target is not None and (other := targets[number]) is not None and target.epoch < other.epoch:
                targets[number] = target
        if len(targets) == 1:
            return [] if targets[0] is None else [(convert_block(block, targets[0]), None, targets[0])]
        labels = self.labels if len(targets) == len(table) else np.array(table)[self.labels]
        if self.by_device:
            order, bounds = group_rows(labels)
        else:
            order, bounds = group_rows(labels, device_numbers(block)[1], times_of(block))
        if len(bounds) > 1:
            block = take_rows(block, order)
        routes: list[RoutedRows] = []
        for start, stop in bounds:
            if (target := targets[labels[order[start]]]) is not None:
                rows = convert_block(take_rows(block, slice(start, stop)), target)
                routes.append((_without_unnamed(rows), order[start:stop] if len(bounds) > 1 else None, target))
        return routes


class BlockResolver:
    """Resolves the columns of blocks from the series cache, and at the schema slots on a cache miss."""

    def __init__(self, catalog: SchemaCatalog, creation: AutoCreation) -> None:
        self._catalog = catalog
        self._creation = creation
        self.cache = SeriesCache()

    def resolve_cached(self, block: Block, options: WriteOptions) -> ResolvedColumns | BlockResolution:
        """Resolve a block from the cache. Return one result for all rows, or one by row that may need `complete`."""
        profiles = list(map(self.cache.profiles.get, block.devices.names))
        if profiles.count(profiles[0]) == len(profiles):
            fit = self._fit(profiles[0], block.shape, options)
            if fit is not None and fit.unknown is None:
                return fit.resolved
            fits, labels = [fit], np.zeros(len(block) or 1, np.int64)  # an empty tablet still creates its series
        else:
            distinct, labels = factorize(profiles)
            fits = [self._fit(profile, block.shape, options) for profile in distinct]
            labels = block.devices.per_row(labels, len(block))
        if all(fit is not None and fit.unknown is None for fit in fits):
            return BlockResolution([fit.resolved for fit in fits if fit is not None], labels)
        width = len(block.shape)
        masks = [b"\1" * width if fit is None else fit.unknown or bytes(width) for fit in fits]
        unknown = np.frombuffer(b"".join(masks), np.bool_).reshape(-1, width)
        if block.named is None:
            misses = unknown.any(axis=1).take(labels)
        else:
            cells = unknown.take(labels, axis=0) & (block.named.T >= 0)
            if all(fits) and not np.count_nonzero(cells):
                return BlockResolution([fit.resolved for fit in fits if fit is not None], labels)
            misses = np.logical_or.reduce(cells, axis=1)
        used = np.flatnonzero(np.bincount(labels[~misses]))
        results: list[ResolvedColumns | CallerError] = [fit.resolved for fit in pick(fits, used) if fit is not None]
        return BlockResolution(results, np.where(misses, _UNKNOWN, used.searchsorted(labels)), not misses.any())

    def _fit(self, profile: DeviceProfile | None, shape: Shape, options: WriteOptions) -> ShapeFit | None:
        if profile is None:
            return None
        fit = self.cache.fit(profile, shape)
        return (
            fit if fit.resolved.is_valid_for(options) and self._catalog.current(profile.database) is not None else None
        )

    async def complete(
        self, blocks: Sequence[tuple[Block, BlockResolution]], options: WriteOptions, deadline: Deadline
    ) -> None:
        """Resolve the rows that the cache lacked, with exactly the columns that each named. Creates missing series."""
        pending: list[_UnknownRows] = []
        turn = TurnBudget(BATCH_WEIGHT_MAX)
        for block, resolution in blocks:
            if len(rows := np.flatnonzero(resolution.labels == _UNKNOWN)):
                pending.append(unknown := _UnknownRows(block, resolution, rows))
                for weight in unknown.build_requests():
                    await turn.spend(weight)
        requests = list(chain.from_iterable(unknown.requests for unknown in pending))
        responses = iter(await self._creation.resolve(requests, options, deadline))
        for unknown in pending:
            for weight in unknown.store(list(islice(responses, len(unknown.requests))), self.cache):
                await turn.spend(weight)


class _UnknownRows:
    """The rows of a block that missed the series cache, as one lookup request per column list.

    A block can have hundreds of lists, so arrays are only built for all of them together. The methods yield the amount
    of work that they have done, which lets the caller pause.
    """

    def __init__(self, block: Block, resolution: BlockResolution, rows: Int64Array) -> None:
        self._shape, self._resolution, self._rows = block.shape, resolution, rows
        self._lists, labels = _column_lists(block, rows)
        # `_devices` has the distinct devices of one list after another, and `_index` the position of each row in it.
        if len(names := block.devices.names) == 1:
            pairs, self._index = np.arange(len(self._lists)), labels
        else:
            names, numbers = device_numbers(block)
            pairs, self._index = np.unique(labels * len(names) + numbers[rows], return_inverse=True)
        self._devices = pick(names, pairs % len(names))
        self._edges = pairs.searchsorted(np.arange(len(self._lists) + 1) * len(names)).tolist()
        self.requests: list[tuple[ColumnList, Sequence[str]]] = []

    def build_requests(self) -> Iterator[int]:
        names, types = self._shape.measurements, self._shape.client_types
        for columns, (start, stop) in zip(self._lists, pairwise(self._edges), strict=True):
            indexes = range(len(names)) if columns is None else columns
            named = ColumnList(tuple([names[index] for index in indexes]), tuple([types[index] for index in indexes]))
            self.requests.append((named, self._devices[start:stop]))
            yield stop - start + len(indexes)

    def store(self, responses: Sequence[list[ResolvedColumns | CallerError]], cache: SeriesCache) -> Iterator[int]:
        """Add the response to each request to the block's resolution and to the cache."""
        results, labels = self._resolution.results, list[int]()
        exact: dict[str, ResolvedColumns | CallerError] = {}  # these results do not depend on the column list
        for (named, devices), columns, response in zip(self.requests, self._lists, responses, strict=True):
            numbers, is_exact = {}, True
            for identity, result in dict(zip(map(id, response), response, strict=True)).items():
                numbers[identity] = len(results)
                results.append(_renumber_columns(result, named, columns))
                is_exact &= isinstance(result, ResolvedColumns) and bool(result.series)
            labels += map(numbers.__getitem__, map(id, response))
            if is_exact:
                exact.update(zip(devices, response, strict=True))
            else:
                cache.add(named, devices, response)
            if len(exact) >= _CACHE_BATCH_DEVICES or len(labels) == len(self._devices):
                cache.add(ColumnList(), list(exact), list(exact.values()))
                exact.clear()
            yield len(devices) + len(named.measurements)
        self._resolution.labels[self._rows] = np.array(labels)[self._index]


def named_columns(block: Block, rows: Int64Array) -> Iterator[tuple[list[int] | None, Int64Array]]:
    """Group rows by the columns that they name. Yield each column list, or None for all columns, with its rows."""
    if block.named is None:
        yield None, rows
        return
    lists, labels = _column_lists(block, rows)
    order, bounds = group_rows(labels)
    for columns, (start, stop) in zip(lists, bounds, strict=True):
        yield columns, rows[order[start:stop]]


def _column_lists(block: Block, rows: Int64Array) -> tuple[list[list[int] | None], Int64Array]:
    """Return the distinct lists of columns that these rows named (None: all), and the index of each row's list."""
    if block.named is None:
        return [None], np.zeros(len(rows), np.int64)
    positions = np.ascontiguousarray(block.named[:, rows].T)
    distinct, labels = factorize(positions.view(f"V{positions[0].nbytes}").ravel().tolist())
    examples = np.frombuffer(b"".join(distinct), positions.dtype).reshape(len(distinct), -1)
    ordered, lacking = examples.argsort(axis=1).tolist(), (examples < 0).sum(axis=1).tolist()
    return [columns[skipped:] for columns, skipped in zip(ordered, lacking, strict=True)], labels


def _renumber_columns(
    result: ResolvedColumns | CallerError, shape: ColumnList, columns: Sequence[int] | None
) -> ResolvedColumns | CallerError:
    """Translate a result's kept columns from positions in `shape` to positions in the block, given by `columns`."""
    if not isinstance(result, ResolvedColumns):
        return result
    kept, casts = result.kept, result.casts
    if result.names is None and len(set(shape.measurements)) < len(shape.measurements):
        # Clients before 1.0 may name a series twice. The last column wins; a log entry cannot have both.
        kept = tuple(range(len(shape.measurements))) if kept is None else kept
        last = {shape.measurements[column]: index for index, column in enumerate(kept)}.values()
        kept, casts = tuple([kept[index] for index in last]), casts and tuple([casts[index] for index in last])
    if kept is not None and columns is not None:
        kept = tuple([columns[column] for column in kept])
    return result if kept is result.kept else replace(result, kept=kept, casts=casts)


def routes_of(block: Block, result: ResolvedColumns | BlockResolution) -> list[RoutedRows]:
    """Split and convert a block. Raises CallerError if a value cannot be converted to text."""
    if isinstance(result, ResolvedColumns):
        return [(convert_block(block, result), None, result)]
    return result.routes(block)


def convert_block(block: Block, resolved: ResolvedColumns) -> Block:
    """Return the block with the columns that the schema accepts, under the names and types of their series."""
    if resolved.kept is None:
        return block
    tablet = take_columns(block, resolved.kept)
    if resolved.casts is not None:
        conversions = zip(tablet.columns, tablet.shape.client_types, resolved.casts, strict=True)
        tablet.columns = [converted_column(*conversion) for conversion in conversions]
    # The declared types stay, because a refused part is resolved again.
    tablet.shape = client_shape(
        resolved.names or tablet.shape.measurements, resolved.casts or tablet.shape.client_types
    )
    return tablet


def _without_unnamed(block: Block) -> Block:
    if block.named is None:
        return block
    used = np.flatnonzero(block.named.max(axis=1) >= 0).tolist()
    return block if len(used) == len(block.shape) else take_columns(block, used)
