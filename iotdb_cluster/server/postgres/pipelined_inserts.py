"""Executes the repetitions of a prepared INSERT that a client has sent without waiting, as `executemany` does.

They are only inspected until all their rows are in the transaction. After any failure, their messages are therefore
still there to be served one by one, which alone decides on errors.
"""

from __future__ import annotations

import asyncio
import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.postgres.inserts import TextValue
from iotdb_cluster.common.postgres.types import TYPES_BY_OID
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.server.postgres import messages
from iotdb_cluster.server.postgres.channel import ClientChannel
from iotdb_cluster.server.postgres.commands import ExpressionCell, InsertCell, InsertRows, ParameterCell
from iotdb_cluster.server.postgres.errors import not_supported
from iotdb_cluster.server.postgres.executor import SessionExecutor
from iotdb_cluster.server.postgres.formats.bind_columns import BindColumns
from iotdb_cluster.server.postgres.inserts import CELL_BYTES, CONVERSION_FACTOR, SLICE_BYTES, Rows
from iotdb_cluster.server.postgres.portals import Portal, PreparedStatement
from iotdb_cluster.server.postgres.resources import SessionResources

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.table_queries.postgres_writer import TableBatch, WriteTarget

ROWS_MIN = tunable(4, tests=(1, 1_000_000))  # fewer are cheaper one by one
REPETITIONS_MAX = 1_000  # in one run
STATEMENT_CHARS_MAX = 16_384  # few longer ones fit into the input buffer
PAUSE_MS, PAUSES_MAX = 2, 20  # for a client that is still sending; a read for each row would cost more than the row
_EXECUTE = re.compile(rb"(D\0\0\0\x06P\0)?E\0\0\0\x09\0....", re.DOTALL)  # of the unnamed portal


@dataclass(slots=True)
class _Run:
    """Consecutive repetitions in the first `size` bytes of the input.

    Each has the start of its values, the end of its Bind message, its index in `kinds`, and whether it has a Describe.
    Drivers prepare a statement for each combination of types, so there is a row of `kinds` for each distinct head of a
    Bind message. See `BindColumns`.
    """

    size: int = 0
    repetitions: list[tuple[int, int, int, bool]] = field(default_factory=list)
    heads: dict[bytes, int] = field(default_factory=dict)
    kinds: list[Int64Array] = field(default_factory=list)


class PipelinedInserts:
    """The pipelined INSERT statements of a session."""

    def __init__(self, channel: ClientChannel, resources: SessionResources, executor: SessionExecutor) -> None:
        self._channel = channel
        self._resources = resources
        self._executor = executor
        self._failed_until = 0  # the position in the client's stream at which the last failed run ends

    async def repeat(self, statement: PreparedStatement, command: InsertRows) -> int:
        """Serve the repetitions of a statement that the unnamed portal has just executed. Return their number."""
        channel, rows, spool = self._channel, command.source, self._executor.transaction.rows
        data = channel.peek()
        position = channel.received_bytes - len(data)
        if position < self._failed_until or not (isinstance(rows, list) and _has_columns(rows, statement)):
            return 0
        run = _Run()
        for _ in range(PAUSES_MAX):
            is_open = self._extend(run, data, statement)
            if len(run.repetitions) * len(rows) < ROWS_MIN:
                return 0
            if not (is_open and await channel.await_more(PAUSE_MS)):
                break
            data = channel.peek()
        portal = self._executor.bind(statement, (), [])
        counts = dict(spool.counts)
        try:
            async with asyncio.timeout(portal.environment.timeout_ms / 1000 or None):
                await self._add(run, data, portal, command, rows)
        except CallerError, TimeoutError:  # the repetition that is at fault reports it
            self._failed_until = position + run.size
            spool.truncate(counts)
            return 0
        complete = messages.command_complete(f"INSERT 0 {len(rows)}")
        responses = messages.BIND_COMPLETE + complete, messages.BIND_COMPLETE + messages.NO_DATA + complete
        channel.skip(run.size)
        channel.send(b"".join([responses[repetition[3]] for repetition in run.repetitions]))
        return len(run.repetitions)

    def _extend(self, run: _Run, data: bytes, statement: PreparedStatement) -> bool:
        """Add the complete repetitions that follow to a run, and return whether more input could continue it."""
        for _ in range(len(run.repetitions), min(REPETITIONS_MAX, SLICE_BYTES // len(statement.text))):
            start = run.size
            if not data.startswith(b"B", start):
                return start == len(data)
            end = start + 1 + int.from_bytes(data[start + 1 : start + 5])
            if (execute := _EXECUTE.match(data, end)) is None:
                return end >= len(data)
            formats = data.find(0, start + 6) + 3
            values = formats + 2 * int.from_bytes(data[formats - 2 : formats]) + 2
            if not start < values < end:
                return False
            if (head := data[start + 5 : values]) not in run.heads:
                if (kinds := self._kinds(head, statement)) is None:
                    return False
                run.heads[head] = len(run.kinds)
                run.kinds.append(kinds)
            run.repetitions.append((values, end, run.heads[head], execute.lastindex == 1))
            run.size = execute.end()
        return False

    def _kinds(self, head: bytes, executed: PreparedStatement) -> Int64Array | None:
        """Return the kinds of a Bind message's values, if it binds the same INSERT to the unnamed portal."""
        try:
            with messages.FieldReader(head) as fields:
                portal, statement = fields.string(), self._executor.objects.statement(fields.string())
                formats = messages.expand_formats(fields.formats(), fields.uint16(), "parameters")
        except CallerError:  # reported when the message is served
            return None
        if portal or (statement.text, statement.command) != (executed.text, executed.command):
            return None
        if not len(formats) == len(statement.parameters) == len(executed.parameters):
            return None
        kinds: Int64Array = 2 * np.array([kind.oid for kind in statement.parameters]) + formats
        return kinds

    async def _add(self, run: _Run, data: bytes, portal: Portal, command: InsertRows, rows: Rows) -> None:
        writes = self._executor.writes
        await writes.require_writable("INSERT")
        target = await writes.target(command.target, len(rows[0]), portal.environment)
        size = run.size + len(run.repetitions) * (len(portal.statement.text) + CELL_BYTES * len(rows) * len(rows[0]))
        with self._resources.messages.reserve(CONVERSION_FACTOR * size):
            batch = await self._resources.decode(size, lambda: _convert(run, data, rows, target))
        await writes.add(batch)


def _has_columns(rows: Rows, statement: PreparedStatement) -> bool:
    """Return whether each column of VALUES has one constant, or parameters with one cast, and each is used once."""

    def form(cell: InsertCell) -> object:
        return cell.cast if isinstance(cell, ParameterCell) else cell

    if len(statement.text) > STATEMENT_CHARS_MAX:
        return False
    numbers = sorted(cell.number for row in rows for cell in row if isinstance(cell, ParameterCell))
    return (
        bool(numbers)
        and numbers == list(range(1, len(statement.parameters) + 1))
        and not any(isinstance(cell, ExpressionCell) for cell in rows[0])
        and all(list(map(form, row)) == list(map(form, rows[0])) for row in rows[1:])
    )


def _convert(run: _Run, data: bytes, rows: Rows, target: WriteTarget) -> TableBatch:
    starts, ends, heads, _ = np.array(run.repetitions).T
    kinds = np.array(run.kinds)
    values = BindColumns(data, starts, ends, kinds[heads])
    columns: list[tuple[pa.Array, str] | list[TextValue]] = []
    for cells, kind in zip(zip(*rows, strict=True), target.types, strict=True):
        if isinstance(first := cells[0], TextValue):
            columns.append([first] * (len(starts) * len(rows)))
            continue
        indexes = [cell.number - 1 for cell in cells]
        oids = set((kinds[:, indexes] // 2).ravel().tolist()) if first.cast else ()
        if not all(target.can_cast(TYPES_BY_OID[oid].name, first.cast) for oid in oids):
            raise not_supported("a cast that needs a query")
        columns.append(values.column(indexes, first.cast, kind.name))
    return target.from_columns(columns, 1)
