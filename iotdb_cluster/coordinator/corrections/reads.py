"""Runs the query of a correction, and encodes its rows as steps. Importing this module loads Arrow and sqlglot."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import numpy as np

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.blocks import Block, Devices, Shape, Tablet, client_shape
from iotdb_cluster.common.columns import Column, RowBatch
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, MIB
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.table_queries.execution import TableQueries
from iotdb_cluster.coordinator.table_queries.reader import ClusterTableReader
from iotdb_cluster.data.blocks import encoded_bytes
from iotdb_cluster.data.correction_entries import encode_row_step
from iotdb_cluster.data.splitting import take_rows
from iotdb_cluster.rpc.handler import ResultSet, Session
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.table_sql.execute.execution import check_expression_syntax, compile_row_expression
from iotdb_cluster.table_sql.views.differences import group_rows
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.granted_devices import ALL_DEVICES
from iotdb_cluster.tables.layout import devices_of_tags
from iotdb_cluster.tables.rows import stored_shape
from iotdb_cluster.tables.writes.assignments import assigned_values
from iotdb_cluster.tables.writes.changed_cells import abbreviated
from iotdb_cluster.tables.writes.corrections import RowCorrection, TimeSample, select_from

STEP_ROWS_MAX = 32_768
STEP_DEVICES_MAX = 5_000
STEP_BYTES_MAX = MIB  # before compression, unless the step is a single row
ROW_BYTES_MAX = 2 * MIB  # a larger step may not fit in a log entry once it is encoded as text


class _TargetReader(ClusterTableReader):
    """A reader that keeps one definition of the statement's own table, whose privileges the caller checks."""

    def __init__(self, node: NodeContext, session: Session, target: Table, now_ms: int) -> None:
        super().__init__(node, session, now_ms)
        self._target = target

    def table(self, database: str | None, name: str) -> Table:
        is_target = self._stored_scope(database, name) == (self._target.database, self._target.name)
        return self._target if is_target else super().table(database, name)


@dataclass(slots=True)
class ComputedRows:
    """The encoded steps of a correction in one time range.

    If they would be too large, `overflows` is set, and they hold only the first `rows` rows. `times` covers all.
    """

    steps: list[str] = field(default_factory=list)
    rows: int = 0
    size: int = 0
    overflows: bool = False
    times: TimeSample = field(default_factory=TimeSample)


def _count_columns(correction: RowCorrection, times: ParseContext) -> int | None:
    for text in correction.expressions:  # the query's syntax error would quote SQL that the user did not write
        check_expression_syntax(text)
    try:
        values = [compile_row_expression(correction.table, times, text, "a row") for text in correction.expressions]
    except CallerError:
        return None
    return sum(len(value.sql.columns) for value in values)


class CorrectionReads:
    """Runs the queries of one statement at strong consistency. In all of them, now() is `now_ms`."""

    def __init__(self, node: NodeContext, queries: TableQueries, call: StatementCall, now_ms: int) -> None:
        self._node = node
        self._queries = queries
        self._call = call
        self._now_ms = now_ms

    async def _start(self, table: Table, query: str, low: int, high: int, *, confirms: bool) -> ResultSet:
        call = replace(self._call, text=query, fetch_rows=STEP_ROWS_MAX)
        reader_at = partial(_TargetReader, self._node, call.session, table)
        return await self._queries.execute_in_range(call, reader_at, (low, high), self._now_ms, confirms=confirms)

    async def count_columns(self, correction: RowCorrection, times: ParseContext) -> int | None:
        """Count the columns that a correction's expressions name, or return None unless each depends on one row only.

        That excludes subqueries and window functions. It also excludes invalid expressions, which the query reports,
        except that a syntax error is raised here.
        """
        return await self._node.world.workers.run(_count_columns, correction, times, pool=Pool.ENGINE)

    async def count(self, table: Table, where: str | None) -> int:
        result = await self._start(table, select_from(table, "count(*)", where), INT64_MIN, INT64_MAX, confirms=False)
        try:
            batch = await result.fetch(1)
        finally:
            await result.close()
        return 0 if batch is None else int(batch.columns[0].tolist()[0])

    async def compute(self, correction: RowCorrection, low: int, high: int, bytes_max: int) -> ComputedRows:
        """Evaluate a correction for all rows in [low, high], even after its steps have exceeded `bytes_max`."""
        computed = ComputedRows()
        result = await self._start(correction.table, correction.query, low, high, confirms=True)
        try:
            kinds = [ClientType[name] for name in result.header.type_names or ()]
            if len(kinds) != 1 + len(correction.table.tags) + len(correction.assignments) + len(correction.seen_fields):
                raise semantic_error("the new value of a column must be a single expression")
            while (batch := await result.fetch(STEP_ROWS_MAX)) is not None:
                arguments = computed, correction, kinds, batch, bytes_max
                await self._node.world.workers.run(_add_rows, *arguments, pool=Pool.SHORT)
        finally:
            await result.close()
        return computed


def _add_rows(
    computed: ComputedRows, correction: RowCorrection, kinds: Sequence[ClientType], batch: RowBatch, bytes_max: int
) -> None:
    table, first = correction.table, 1 + len(correction.table.tags)
    if correction.granted is not ALL_DEVICES and not len(batch := _granted_rows(correction, batch)):
        return
    times, tags = np.asarray(batch.columns[0].values), batch.columns[1:first]
    fields = [column for column, _ in correction.assignments]
    targets = [*fields, *correction.seen_fields]
    values = [
        assigned_values(column, kind, target, "the expression")
        for column, kind, target in zip(batch.columns[first:], kinds[first:], targets, strict=True)
    ]
    computed.times.add(times)
    computed.overflows = computed.size > bytes_max
    if computed.overflows:
        return
    groups, examples = group_rows(tags, len(times))
    names = devices_of_tags(table.storage_path, [tag[examples] for tag in tags], len(examples)).names
    devices = Devices(names, None if len(names) == 1 else groups.astype(np.int32))
    marker = Column(DataType.BOOLEAN, np.ones(len(times), np.bool_))
    blocks = [Tablet(devices, stored_shape(fields), times, [*values[: len(fields)], marker])]
    if correction.seen_fields:
        seen = list(map(abbreviated, values[len(fields) :]))
        seen.insert(len(correction.tested), marker)
        blocks.append(Tablet(devices, _seen_shape(correction), times, seen))
    for step in divide_step(blocks):
        computed.steps.append(encode_row_step(step))
        computed.size += len(computed.steps[-1])
    computed.rows += len(times)


def _seen_shape(correction: RowCorrection) -> Shape:
    tested, replaced = stored_shape(correction.tested), stored_shape(correction.replaced)
    return client_shape(
        tested.measurements + replaced.measurements[:-1], tested.client_types + replaced.client_types[:-1]
    )


def _granted_rows(correction: RowCorrection, batch: RowBatch) -> RowBatch:
    table = correction.table
    devices = devices_of_tags(table.storage_path, batch.columns[1 : 1 + len(table.tags)], len(batch))
    outside = correction.granted.rows_outside(devices, len(batch))
    return batch if outside is None else batch[np.flatnonzero(~outside)]


def divide_step(blocks: Sequence[Block]) -> Iterator[Sequence[Block]]:
    """Divide blocks with the same rows into pieces that each fit in one step."""
    size, count = sum(map(encoded_bytes, blocks)), len(blocks[0])
    if count > 1 and (size > STEP_BYTES_MAX or len(blocks[0].devices.names) > STEP_DEVICES_MAX):
        for half in (slice(0, count // 2), slice(count // 2, count)):
            yield from divide_step([take_rows(block, half) for block in blocks])
    elif size > ROW_BYTES_MAX:
        raise semantic_error(f"the new values of a row take more than {ROW_BYTES_MAX // MIB} MiB: use INSERT")
    else:
        yield blocks
