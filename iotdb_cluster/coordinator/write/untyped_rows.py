"""Writes untyped values: converts them to the types of their series, which are inferred for new series."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence, Sized
from dataclasses import dataclass, replace
from itertools import chain, groupby, repeat
from typing import NamedTuple, cast

import numpy as np

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.blocks import NULL, Block, Tablet, client_shape, devices_of, times_of
from iotdb_cluster.common.columns import Column, Int64Array, pick
from iotdb_cluster.common.errors import CallerError, CreationDenied
from iotdb_cluster.common.limits import TABLET_COLUMNS_MAX
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.coordinator.schema.auto_creation import AutoCreation
from iotdb_cluster.coordinator.schema.resolved_series import (
    DatabaseRef,
    RetrySeparately,
    SchemaLookup,
    WriteOptions,
    merge_by_device,
)
from iotdb_cluster.coordinator.write.batcher import WriteBatcher, WriteSize
from iotdb_cluster.coordinator.write.cached_types import CELLS_MAX, SingleRows, convert_with_cached_types
from iotdb_cluster.coordinator.write.parts import WriteFailure
from iotdb_cluster.coordinator.write.ttl import OutOfTtl
from iotdb_cluster.coordinator.write.writer import BlockWriter, TypesNotCached
from iotdb_cluster.data.splitting import batch_of, take_rows
from iotdb_cluster.dialects.write_outcomes import WriteOutcome, is_account_limit, most_severe, outcome_of
from iotdb_cluster.rpc.ingest.batches import SMALL_TABLET_ROWS_MAX
from iotdb_cluster.rpc.ingest.layouts import RowGrouping, RowLayout, RowLayoutCache
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.offload import INLINE_CONVERTED_MAX, run_by_cost
from iotdb_cluster.runtime.turns import next_turn
from iotdb_cluster.schema import (
    CURRENT_LITERALS,
    LEGACY_LITERALS,
    LENIENT_LITERALS,
    Cell,
    CellErrors,
    LiteralRules,
    TimeParser,
    rules_for,
)
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.sql.times import time_of

INSERTS_PER_TURN = 200  # with more, other tasks get a turn between the steps of a write
SHARING_INSERTS_MIN = 4  # fewer are faster to convert one by one
SHARED_LOOKUP_MAX = WriteSize(bytes=16_000, blocks=INSERTS_PER_TURN)  # limit for a shared lookup; a cell is 8 bytes


@dataclass(slots=True)
class UntypedRows:
    """Rows of one device, by column. `types` has, for each column, the type that the client declared, if any."""

    device: str
    measurements: tuple[str, ...]
    times: Sequence[int]
    columns: Sequence[Sequence[Cell]]
    options: WriteOptions
    types: tuple[DataType | None, ...] | None = None


class _TypedInsert(NamedTuple):
    """An insert, its number in the request, and the type of each of its series (None: there is no such series)."""

    number: int
    rows: UntypedRows
    kinds: tuple[ClientType | None, ...]
    lookup: SchemaLookup


class _ConvertedInserts(NamedTuple):
    """The valid values of some inserts. `numbers[i]` has the insert of each row of block i, or the only one."""

    blocks: list[Block]
    numbers: list[Int64Array | int]
    errors: dict[int, CallerError]


class UntypedRowsWriter:
    """Converts and writes untyped inserts. Each has its own outcome: an invalid one does not affect the others."""

    def __init__(self, node: NodeContext, creation: AutoCreation, writer: BlockWriter) -> None:
        self._node = node
        self._creation = creation
        self._writer = writer
        self._layouts = RowLayoutCache()
        self._lookups = WriteBatcher(
            node, self._look_up_calls, SHARED_LOOKUP_MAX, lambda _: "a lookup for several calls"
        )

    async def write(self, inserts: Sequence[UntypedRows], zone: str, deadline: Deadline) -> list[CallerError | None]:
        """Write the inserts in order. Return for each its error, or None if it was written completely."""
        rows = _single_rows(inserts)
        if rows and (errors := await self.write_cached(rows, inserts[0].options, inserts.__getitem__, zone, deadline)):
            return errors
        return await self._look_up_and_write(inserts, zone, deadline)

    async def write_cached(
        self,
        rows: SingleRows,
        options: WriteOptions,
        insert_of: Callable[[int], UntypedRows],
        zone: str,
        deadline: Deadline,
    ) -> list[CallerError | None] | None:
        """Write a small call of valid values for cached series. For any other call, write nothing and return None.

        `insert_of` is only called for rows whose cached types turn out to be outdated.
        """
        if not (runs := convert_with_cached_types(rows, self._writer.cache.profiles)):
            return None
        numbers = [first if len(block) == 1 else first + np.arange(len(block)) for first, block in runs.items()]
        errors: list[CallerError | None] = [None] * len(rows.times)
        await self._insert(
            _ConvertedInserts([*runs.values()], [*numbers], {}), options._replace(cached_types=True), errors, deadline
        )
        if any(errors):
            stale = [index for index, error in enumerate(errors) if isinstance(error, TypesNotCached)]
            outcomes = await self._look_up_and_write(list(map(insert_of, stale)), zone, deadline)
            for index, outcome in zip(stale, outcomes, strict=True):
                errors[index] = outcome
        return errors

    async def _look_up_and_write(
        self, inserts: Sequence[UntypedRows], zone: str, deadline: Deadline
    ) -> list[CallerError | None]:
        errors: list[CallerError | None] = [None] * len(inserts)
        batches: dict[tuple[int, WriteOptions], tuple[DatabaseRef, dict[int, UntypedRows]]] = {}
        databases: dict[str, DatabaseRef] = {}
        now_ms = self._node.world.clock.wall_ms()
        for index, insert in enumerate(inserts):
            device, options = insert.device, insert.options
            try:
                database = databases.get(device)
                if database is None:
                    database = databases[device] = await self._creation.ensure_database(
                        device, insert.measurements, options.user, deadline
                    )
                time_ms = self._node.write_time_ms(now_ms, database.id)
                # An expired message must neither decide the type of a new series nor wait for the right to create it.
                if options.lenient and max(insert.times) < (
                    oldest := self._node.valid_from_by_device(time_ms, database)(device)
                ):
                    raise OutOfTtl(max(insert.times), oldest)
                batches.setdefault((database.id, options), (database, {}))[1][index] = insert
            except CallerError as error:
                errors[index] = error
        typed: dict[int, _TypedInsert] = {}
        for (_, options), (database, batch) in batches.items():
            await _yield_if_many(batch)
            load = WriteSize(
                8 * sum([len(insert.times) * len(insert.columns) for insert in batch.values()]), len(batch)
            )
            (shared,) = await self._lookups.submit([((database, options), batch, load)], deadline)
            typed |= shared or await self._look_up_types(database, batch, options, deadline)
        for index, insert, _, lookup in list(typed.values()):
            if insert.device in lookup.refused:
                errors[index] = lookup.refused[insert.device]
                del typed[index]
        for options, indexes in _rounds(inserts, sorted(typed)):
            await _yield_if_many(indexes)
            converted = await self._convert([typed[index] for index in indexes], _literals(options), zone)
            for index, invalid in converted.errors.items():
                errors[index] = invalid
            if converted.blocks:
                await self._insert(converted, options, errors, deadline)
        return errors

    async def _insert(
        self, converted: _ConvertedInserts, options: WriteOptions, errors: list[CallerError | None], deadline: Deadline
    ) -> None:
        """Write the blocks, and add their failures to the `errors` of the inserts."""
        now_ms = self._node.world.clock.wall_ms()
        for failure in await self._writer.insert(batch_of(converted.blocks), now_ms, deadline, options):
            for index, failed in _failed_inserts(converted, failure).items():
                errors[index] = most_severe((failed, errors[index]))

    async def _look_up_calls(
        self, key: tuple[DatabaseRef, WriteOptions], calls: Sequence[Mapping[int, UntypedRows]], deadline: Deadline
    ) -> list[dict[int, _TypedInsert] | None]:
        """Look up the series of one user's concurrent calls together. A call with the result None must retry alone."""
        database, options = key
        if len(calls) == 1:
            return [await self._look_up_types(database, calls[0], options, deadline)]
        inserts = dict(enumerate(chain.from_iterable(batch.values() for batch in calls)))
        typed = map(
            (await self._look_up_types(database, inserts, options._replace(shared=True), deadline)).__getitem__, inserts
        )
        results = [{index: next(typed)._replace(number=index) for index in batch} for batch in calls]
        return [None if any(map(_may_be_refused_for_others, result.values())) else result for result in results]

    async def _look_up_types(
        self, database: DatabaseRef, batch: Mapping[int, UntypedRows], options: WriteOptions, deadline: Deadline
    ) -> dict[int, _TypedInsert]:
        """Look up the series of inserts into one database, creating the missing ones."""
        inserts = list(batch.values())
        lists = dict.fromkeys((insert.device, insert.measurements) for insert in inserts)
        # Inferring types costs more than all the rest, so it is skipped for series that probably exist.
        new = {device for device, names in lists if not self._writer.has_series(device, names)}
        while True:
            try:
                lookup = await self._resolve(database, inserts, new, options, deadline)
            except CallerError as error:
                lookup = SchemaLookup(0, {}, {}, refused={device: error for device, _ in lists})
                return {index: _TypedInsert(index, insert, (), lookup) for index, insert in batch.items()}
            kinds = {(device, names): tuple(map(lookup.client_type, repeat(device), names)) for device, names in lists}
            deleted = {device for (device, _), types in kinds.items() if None in types} - new
            if not deleted:
                break
            new |= deleted
        typed = {
            index: _TypedInsert(index, insert, kinds[insert.device, insert.measurements], lookup)
            for index, insert in batch.items()
        }
        # The schema is resolved for the union of all columns, so one insert can cause the refusal of another.
        refused: dict[tuple[str, tuple[str, ...]], dict[int, UntypedRows]] = {}
        for index, insert in batch.items() if lookup.refused else ():
            refusal = lookup.refused.get(insert.device)
            if refusal is not None and is_account_limit(refusal):  # it does not depend on the columns
                continue
            if isinstance(refusal, CreationDenied) or outcome_of(refusal) is WriteOutcome.REJECTED:
                refused.setdefault((insert.device, insert.measurements), {})[index] = insert
        if len(refused) > 1:
            for same_columns in refused.values():
                typed |= await self._look_up_types(database, same_columns, options, deadline)
        return typed

    async def _resolve(
        self,
        database: DatabaseRef,
        inserts: Sequence[UntypedRows],
        new: Collection[str],
        options: WriteOptions,
        deadline: Deadline,
    ) -> SchemaLookup:
        """Return the types of the series. Those of the `new` devices are created if they are missing.

        The earliest value of the first insert that has one decides the type.
        """
        infer, settings = _literals(options).infer, self._node.settings
        rules = rules_for(options.dialect, settings.inference, settings.exact_infer_types)
        devices: dict[str, dict[str, ClientType | None]] = {}
        untypable: dict[str, dict[str, CallerError]] = {}
        for insert in inserts:
            columns = devices.setdefault(insert.device, {})
            if insert.device not in new:
                columns |= dict.fromkeys(insert.measurements)
                continue
            order = sorted(range(len(insert.times)), key=insert.times.__getitem__)
            for position, (name, cells) in enumerate(zip(insert.measurements, insert.columns, strict=True)):
                if columns.setdefault(name) is not None:
                    continue
                declared = insert.types[position] if insert.types else None
                first = next((cells[row] for row in order if cells[row] is not None), None)
                try:
                    if first is not None:
                        columns[name] = infer(first, rules) if declared is None else ClientType(declared)
                except CallerError as error:
                    untypable.setdefault(insert.device, {})[name] = error
        losses = self._node.meta.state.losses
        lookup = await self._creation.ensure_series(database, devices, options, deadline)
        if new and losses == self._node.meta.state.losses:  # otherwise the series may have been lost since
            self._writer.cache.add_lookup(database, lookup)
        return replace(lookup, errors=merge_by_device(untypable, lookup.errors)) if untypable else lookup

    async def _convert(self, inserts: Sequence[_TypedInsert], literals: LiteralRules, zone: str) -> _ConvertedInserts:
        def parse_time(text: str) -> int:
            return time_of(
                text, ParseContext(zone_info(zone), 0, self._node.settings.timestamp_precision), lenient=True
            )

        def convert() -> _ConvertedInserts:
            converted = _ConvertedInserts([], [], {})
            # Consecutive inserts share blocks; a large one is a block already, and a series named twice needs care.
            for shares, run in groupby(inserts, _can_share_block):
                consecutive = list(run)
                if shares and len(consecutive) >= SHARING_INSERTS_MIN:
                    _convert_together(consecutive, self._layouts, literals, parse_time, converted)
                    continue
                for insert in consecutive:
                    block, error = _convert_one(insert, literals, parse_time)
                    if error is not None:
                        converted.errors[insert.number] = error
                    if block is not None:
                        converted.blocks.append(block)
                        converted.numbers.append(insert.number)
            return converted

        cells = sum([len(insert.rows.times) * len(insert.kinds) for insert in inserts])
        return await run_by_cost(self._node.world.workers, cells / INLINE_CONVERTED_MAX, convert)


def _single_rows(inserts: Sequence[UntypedRows]) -> SingleRows | None:
    """Convert single-row inserts to parallel sequences of devices, measurements, timestamps and values.

    Returns None unless the call is small and all its inserts have one row and the same options.
    """
    if not 0 < sum([len(insert.columns) for insert in inserts]) <= CELLS_MAX:
        return None
    rows = [
        (insert.device, insert.measurements, insert.times[0], [cells[0] for cells in insert.columns])
        for insert in inserts
        if len(insert.times) == 1 and insert.options == inserts[0].options
    ]
    return SingleRows(*zip(*rows, strict=True)) if len(rows) == len(inserts) else None


def _may_be_refused_for_others(insert: _TypedInsert) -> bool:
    refusal = insert.lookup.refused.get(insert.rows.device)
    return isinstance(refusal, RetrySeparately) or outcome_of(refusal) is WriteOutcome.REJECTED


async def _yield_if_many(inserts: Sized) -> None:
    if len(inserts) > INSERTS_PER_TURN:
        await next_turn()


def _failed_inserts(converted: _ConvertedInserts, failure: WriteFailure) -> dict[int, CallerError]:
    """Return the error of each insert that has rows in a failure."""
    numbers, error = converted.numbers[failure.origin], failure.error
    if isinstance(numbers, int):
        return {numbers: error}
    rows = slice(None) if failure.rows is None else failure.rows
    if not isinstance(error, OutOfTtl):
        return dict.fromkeys(numbers[rows].tolist(), error)
    times = times_of(converted.blocks[failure.origin])[rows]
    first_times = dict(zip(numbers[rows][::-1].tolist(), times[::-1].tolist(), strict=True))
    return {number: OutOfTtl(time, error.oldest) for number, time in first_times.items()}


def _rounds(inserts: Sequence[UntypedRows], indexes: Sequence[int]) -> list[tuple[WriteOptions, list[int]]]:
    """Group inserts by their options into the fewest writes that preserve the order for each device."""
    rounds: list[tuple[WriteOptions, list[int]]] = []
    latest: dict[str, int] = {}
    for index in indexes:
        insert = inserts[index]
        number = latest.get(insert.device, 0)
        while number < len(rounds) and rounds[number][0] != insert.options:
            number += 1
        if number == len(rounds):
            rounds.append((insert.options, []))
        rounds[number][1].append(index)
        latest[insert.device] = number
    return rounds


def _literals(options: WriteOptions) -> LiteralRules:
    if not options.dialect.typed_literals:
        return LEGACY_LITERALS
    return LENIENT_LITERALS if options.is_lenient else CURRENT_LITERALS


def _can_share_block(insert: _TypedInsert) -> bool:
    names = insert.rows.measurements
    is_small = len(insert.rows.times) <= SMALL_TABLET_ROWS_MAX and len(names) <= TABLET_COLUMNS_MAX
    return is_small and len(set(names)) == len(names) and insert.kinds.count(None) < len(names)


def _convert_together(
    inserts: Sequence[_TypedInsert],
    cache: RowLayoutCache,
    literals: LiteralRules,
    parse_time: TimeParser,
    converted: _ConvertedInserts,
) -> None:
    """Add the rows of many inserts to `converted`, in a few blocks of many devices."""
    untyped, kinds = [insert.rows for insert in inserts], [insert.kinds for insert in inserts]
    codes = {types: bytes([NULL if kind is None else kind for kind in types]) for types in dict.fromkeys(kinds)}
    layouts = cache.of([insert.measurements for insert in untyped], list(map(codes.__getitem__, kinds)))
    owners = np.arange(len(inserts)).repeat([len(insert.times) for insert in untyped])  # the insert of each row
    times = np.fromiter(chain.from_iterable(insert.times for insert in untyped), np.int64, len(owners))
    devices = pick([insert.device for insert in untyped], owners)
    grouping = RowGrouping(cast(Sequence[RowLayout], pick(layouts, owners)), devices, times)
    numbers = np.array([insert.number for insert in inserts], np.int64)
    failed = {index for index, types in enumerate(kinds) if None in types}
    rows = [row for insert in untyped for row in zip(*insert.columns, strict=True)]
    for part, shape, named, cells in grouping.transpose(rows):
        order = grouping.order[part]
        columns, faults = zip(*map(literals.read, cells, shape.client_types, repeat(parse_time)), strict=True)
        failed.update(owners[order[list(chain.from_iterable(faults))]].tolist())
        block = Tablet(devices_of(grouping.devices[part]), shape, times[order], list(columns))
        if any(column.valid is not None for column in columns):  # a null cell names no series here
            positions = np.arange(len(columns), dtype=np.int16)[:, None] if named is None else named
            block.named = np.where([column.mask() for column in columns], positions, -1)
            kept = np.flatnonzero(block.named.max(axis=0) >= 0)
            if len(kept) < len(order):
                block, order = cast(Tablet, take_rows(block, kept)), order[kept]
        if len(order):
            converted.blocks.append(block)
            converted.numbers.append(numbers[owners[order]])
    for index in failed:
        _, error = _convert_one(inserts[index], literals, parse_time)
        if error is not None:
            converted.errors[inserts[index].number] = error


def _convert_one(
    typed: _TypedInsert, literals: LiteralRules, parse_time: TimeParser
) -> tuple[Tablet | None, CallerError | None]:
    """Convert one insert. Return a tablet with its valid values, and the error for the invalid ones."""
    _, insert, kinds, lookup = typed
    columns: dict[str, tuple[ClientType, Column]] = {}
    faults: dict[str, CellErrors] = {}
    missing: dict[str, CallerError | None] = {}
    for name, cells, kind in zip(insert.measurements, insert.columns, kinds, strict=True):
        if kind is None:
            missing[name] = lookup.errors.get(insert.device, {}).get(name)
            continue
        column, invalid = literals.read(cells, kind, parse_time)
        if invalid:
            faults[name] = invalid
        if column.valid is None or column.valid.any():
            columns[name] = kind, column
    block = None
    if columns:
        shape = client_shape(tuple(columns), tuple(kind for kind, _ in columns.values()))
        values = [column for _, column in columns.values()]
        block = Tablet(insert.device, shape, np.array(insert.times, np.int64), values)
    return block, literals.failure(insert.device, faults, missing) if faults or missing else None
