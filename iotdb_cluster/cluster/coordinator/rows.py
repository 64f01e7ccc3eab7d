"""Writes untyped values: converts them to the types of their series, which are inferred for new series."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from iotdb_cluster.cluster.coordinator.auto_creation import AutoCreation
from iotdb_cluster.cluster.coordinator.known import Known, StorageGroupRef, WriteOptions, merged
from iotdb_cluster.cluster.coordinator.parts import out_of_ttl
from iotdb_cluster.cluster.coordinator.writes import Writer
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.columns import Block, ClientType, Column, DataType, Tablet, client_shape
from iotdb_cluster.errors import CallerError, CreationDenied
from iotdb_cluster.outcomes import Outcome, most_severe, outcome_of
from iotdb_cluster.releases import Release
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.schema import (
    CURRENT_LITERALS,
    LEGACY_LITERALS,
    LENIENT_LITERALS,
    Cell,
    Faults,
    Literals,
    Moment,
    rules_for,
)
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.sql.tree.times import moment_of
from iotdb_cluster.world import Pool

CELLS_INLINE_MAX = 20_000  # more are converted on a worker thread


@dataclass(frozen=True, slots=True)
class UntypedRows:
    """Rows of one device, by column. `types` has, for each column, the type that the client declared, if any."""

    device: str
    measurements: tuple[str, ...]
    times: Sequence[int]
    columns: Sequence[Sequence[Cell]]
    options: WriteOptions
    types: tuple[DataType | None, ...] | None = None


@dataclass(frozen=True, slots=True)
class _Converted:
    """The valid values of an insert, and the error of the others."""

    block: Block | None
    error: CallerError | None


class RowsWriter:
    """Converts and writes inserts. Each has its own outcome: an invalid one does not affect the others."""

    def __init__(self, node: NodeContext, creation: AutoCreation, writer: Writer) -> None:
        self._node = node
        self._creation = creation
        self._writer = writer

    async def write(self, inserts: Sequence[UntypedRows], zone: str, deadline: Deadline) -> list[CallerError | None]:
        """Write the inserts in order. Return for each None, or why it was not completely written."""
        errors: list[CallerError | None] = [None] * len(inserts)
        batches: dict[tuple[int, WriteOptions], tuple[StorageGroupRef, dict[int, UntypedRows]]] = {}
        now_ms = self._node.world.clock.wall_ms()
        for index, insert in enumerate(inserts):
            try:
                group = await self._creation.database(insert.device, insert.measurements, insert.options.user, deadline)
                # An expired message must neither decide the type of a new series nor wait for the right to create it.
                if insert.options.lenient and max(insert.times) < (
                    oldest := self._node.oldest_of(now_ms, group)(insert.device)
                ):
                    raise out_of_ttl(max(insert.times), oldest)
                batches.setdefault((group.id, insert.options), (group, {}))[1][index] = insert
            except CallerError as error:
                errors[index] = error
        blocks: dict[int, Block] = {}
        for (_, options), (group, batch) in batches.items():
            for index, converted in (await self._convert(group, batch, options, zone, deadline)).items():
                errors[index] = converted.error
                if converted.block is not None:
                    blocks[index] = converted.block
        for options, indexes in _rounds(inserts, sorted(blocks)):
            ordered = [blocks[index] for index in indexes]
            for failure in await self._writer.insert(ordered, self._node.world.clock.wall_ms(), deadline, options):
                index = indexes[failure.origin]
                errors[index] = most_severe((failure.error, errors[index]))
        return errors

    async def _convert(
        self,
        group: StorageGroupRef,
        batch: Mapping[int, UntypedRows],
        options: WriteOptions,
        zone: str,
        deadline: Deadline,
    ) -> dict[int, _Converted]:
        """Convert inserts of one database, creating the series that they need."""
        try:
            known = await self._resolve(group, list(batch.values()), options, deadline)
        except CallerError as error:
            known = Known(0, {}, {}, refused={insert.device: error for insert in batch.values()})
        converted = await self._read(batch, known, _literals(options), zone)
        # The schema is resolved for the union of all columns, so one insert can cause the refusal of another.
        refused: dict[tuple[str, tuple[str, ...]], dict[int, UntypedRows]] = {}
        for index, insert in batch.items():
            refusal = known.refused.get(insert.device)
            if isinstance(refusal, CreationDenied) or outcome_of(refusal) is Outcome.REJECTED:
                refused.setdefault((insert.device, insert.measurements), {})[index] = insert
        if len(refused) > 1:
            for alike in refused.values():
                converted |= await self._convert(group, alike, options, zone, deadline)
        return converted

    async def _resolve(
        self, group: StorageGroupRef, inserts: Sequence[UntypedRows], options: WriteOptions, deadline: Deadline
    ) -> Known:
        """Return the types of the series. The earliest value of the first insert that has one types a new series."""
        infer, rules = _literals(options).infer, rules_for(options.release, self._node.settings.inference)
        devices: dict[str, dict[str, ClientType | None]] = {}
        untypable: dict[str, dict[str, CallerError]] = {}
        for insert in inserts:
            columns = devices.setdefault(insert.device, {})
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
        known = await self._creation.series(group, devices, options, deadline)
        return replace(known, errors=merged(untypable, known.errors)) if untypable else known

    async def _read(
        self, batch: Mapping[int, UntypedRows], known: Known, literals: Literals, zone: str
    ) -> dict[int, _Converted]:
        def moment(text: str) -> int:
            return moment_of(text, ParseContext(zone_info(zone), 0, self._node.settings.timestamp_precision))

        def read() -> dict[int, _Converted]:
            return {index: _converted(insert, known, literals, moment) for index, insert in batch.items()}

        if sum(len(insert.times) * len(insert.columns) for insert in batch.values()) <= CELLS_INLINE_MAX:
            return read()
        return await self._node.world.workers.run(read, pool=Pool.SHORT)


def _rounds(inserts: Sequence[UntypedRows], indexes: Sequence[int]) -> list[tuple[WriteOptions, list[int]]]:
    """Group inserts with equal options into as few writes as keep the order of each device's inserts."""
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


def _literals(options: WriteOptions) -> Literals:
    if options.release is Release.V0_12:
        return LEGACY_LITERALS
    return LENIENT_LITERALS if options.is_lenient else CURRENT_LITERALS


def _converted(insert: UntypedRows, known: Known, literals: Literals, moment: Moment) -> _Converted:
    if insert.device in known.refused:
        return _Converted(None, known.refused[insert.device])
    columns: dict[str, tuple[ClientType, Column]] = {}
    faults: dict[str, Faults] = {}
    missing: dict[str, CallerError | None] = {}
    for name, cells in zip(insert.measurements, insert.columns, strict=True):
        kind = known.client_type(insert.device, name)
        if kind is None:
            missing[name] = known.errors.get(insert.device, {}).get(name)
            continue
        column, invalid = literals.read(cells, kind, moment)
        if invalid:
            faults[name] = invalid
        if column.valid is None or column.valid.any():
            columns[name] = kind, column
    block = None
    if columns:
        shape = client_shape(tuple(columns), tuple(kind for kind, _ in columns.values()))
        values = [column for _, column in columns.values()]
        block = Tablet(insert.device, shape, np.array(insert.times, np.int64), values)
    return _Converted(block, literals.failure(insert.device, faults, missing) if faults or missing else None)
