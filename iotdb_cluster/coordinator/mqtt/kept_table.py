"""Reads and writes the table of kept MQTT messages, with the administrator's privileges."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from datetime import UTC
from functools import partial
from typing import Any, NamedTuple

import msgspec
import numpy as np
import zstandard

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.blocks import Tablet, devices_of
from iotdb_cluster.common.columns import Column, RowBatch
from iotdb_cluster.common.kept_messages import KeptContent
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, MIB
from iotdb_cluster.common.postgres.quoting import quote_string
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.coordinator.access.internal_sessions import administrator_session
from iotdb_cluster.coordinator.corrections.device_statements import DeviceStatements
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.table_queries.execution import TableQueries
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.dialects.write_outcomes import most_severe
from iotdb_cluster.meta.kept_table import KEPT_TABLE
from iotdb_cluster.rpc.handler import ResultSet
from iotdb_cluster.runtime.offload import INLINE_ITEMS_MAX, run_by_cost
from iotdb_cluster.runtime.turns import next_turn, paced
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.tables import changes
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.layout import device_of_tags
from iotdb_cluster.tables.rows import stored_shape

MESSAGES_PER_TIME = 32  # further messages of a node get the next timestamp
FETCH_ROWS = 1_000
PAGE_BYTES = tunable(MIB, tests=(1, 2_000))  # a replay records its progress after this much
PLANNED_TIMES_MAX = tunable(50_000, tests=(3,))  # one query finds the pages among this many timestamps
WAITING = "bytes > 0"
SUPERSEDED = "bytes < 0"
_PAYLOAD_PREFIX = "payload-"  # of the tag `sequence`, if a row has only a payload, which no replay can store
ONLY_PAYLOAD = f"sequence LIKE '{_PAYLOAD_PREFIX}%'"
SUPERSEDED_DAYS = 30  # superseded rows can be read for at least this long
AFTER_DROP = "create the user again and run REPLAY MQTT MESSAGES FOR USER with its name, or discard its messages"
_WAITING_OR_SUPERSEDED = "bytes <> 0"
_SCOPE = ObjectName(KEPT_TABLE.database, KEPT_TABLE.name)


class MessageKey(NamedTuple):
    """The time and tags of a kept message. Keys ascend in the order of arrival."""

    time: int
    writer: str
    sequence: str


class KeptMessage(NamedTuple):
    """A waiting message, as a replay needs it."""

    key: MessageKey
    user: str
    account: str
    topic: str
    error: str
    content: KeptContent


class WaitingTopic(NamedTuple):
    """The waiting messages of one topic. The last four fields describe the latest."""

    topic: str
    messages: int
    last_time: int
    sender: str
    error: str
    sample: str


def encode_content(content: KeptContent) -> tuple[bytes, int]:
    """Return the cell for the column `content`, and its size without compression."""
    encoded = msgspec.msgpack.encode(content)
    return base64.b64encode(zstandard.compress(encoded, 1)), len(encoded)


def decode_content(cell: str) -> KeptContent:
    return msgspec.msgpack.decode(zstandard.decompress(base64.b64decode(cell)), type=KeptContent)


@dataclass(eq=False, repr=False)
class KeptTable:
    """The table of kept messages. It is created for the first one. Conditions are SQL, and reads are linearizable."""

    _node: NodeContext
    _writes: WriteService
    _queries: TableQueries
    _devices: DeviceStatements
    _next_query_id: Callable[[], int]

    def __post_init__(self) -> None:
        self._creating = asyncio.Lock()
        self._last_position = 0  # of the latest key: its time, multiplied by `MESSAGES_PER_TIME`, plus its sequence

    @property
    def exists(self) -> bool:
        return self._node.meta.state.table_storage(KEPT_TABLE.storage_path) is not None and (
            self._node.meta.state.tables.get(*_SCOPE) is not None
        )

    def time_of(self, wall_ms: int) -> int:
        return from_ms(wall_ms, self._node.settings.timestamp_precision)

    def new_key(self, *, only_payload: bool = False) -> MessageKey:
        node = self._node
        now = self.time_of(node.world.clock.wall_ms())
        self._last_position = max(self._last_position + 1, now * MESSAGES_PER_TIME)
        time, sequence = divmod(self._last_position, MESSAGES_PER_TIME)
        prefix = _PAYLOAD_PREFIX if only_payload else ""
        return MessageKey(time, f"{node.id}-{node.requests.start}", f"{prefix}{sequence:02}")

    async def write(self, rows: dict[MessageKey, dict[str, Any]]) -> None:
        """Set the same fields, given by name, in each of these rows. Raises CallerError unless all are durable."""
        node = self._node
        if not rows:
            return
        deadline = node.write_deadline()
        if not self.exists:
            async with self._creating:
                if not self.exists:
                    await change_catalog(node, changes.CreateKeptTable(KEPT_TABLE.database), deadline)
                    await node.meta.barrier(deadline)
        tablet = await run_by_cost(node.world.workers, len(rows) / INLINE_ITEMS_MAX, _tablet, rows)
        failures = await self._writes.write_table_rows([tablet], deadline, compared=False)
        if (error := most_severe(failure.error for failure in failures)) is not None:
            raise error

    async def select(
        self, columns: str, condition: str, clauses: str = "", *, among: str = WAITING
    ) -> list[Sequence[Any]]:
        """Query the rows that meet a condition, by default among the waiting messages."""
        if not self.exists:
            return []
        await self._queries.load()
        from iotdb_cluster.coordinator.table_queries.reader import ClusterTableReader

        call = self._call(f"SELECT {columns} FROM {KEPT_TABLE.name} WHERE {among} AND {condition} {clauses}")
        reader_at = partial(ClusterTableReader, self._node, call.session)
        return await _all_rows(await self._queries.execute_in_range(call, reader_at, (INT64_MIN, INT64_MAX)))

    async def topics(self, count_max: int) -> list[WaitingTopic]:
        """Return the topics with the latest waiting messages, the most recent first.

        A bare payload describes its topic only if no message does that a replay can store: rules are built from those.
        """
        shown_time = f"coalesce(max(CASE WHEN NOT ({ONLY_PAYLOAD}) THEN time END), max(time))"
        clauses = f"GROUP BY topic ORDER BY 3 DESC, 1 LIMIT {count_max}"
        if not (totals := await self.select(f"topic, count(*), max(time), {shown_time}", "true", clauses)):
            return []
        times = ", ".join(str(time) for *_, time in totals)
        columns = f"topic, time, user_name || ' at ' || address, error, sample, {ONLY_PAYLOAD}"
        rows = await self.select(columns, f"time IN ({times})", "ORDER BY 6 DESC, time, writer, sequence")
        latest = {row[0]: row[1:-1] for row in rows}
        return [WaitingTopic(topic, count, *latest[topic]) for topic, count, *_ in totals if topic in latest]

    async def count_payloads(self, condition: str) -> int:
        """Return the number of waiting messages that meet a condition, and that no replay can store."""
        return sum(row[0] for row in await self.select("count(*)", f"{condition} AND {ONLY_PAYLOAD}"))

    async def pages(self, condition: str) -> AsyncIterator[list[KeptMessage]]:
        """Yield the waiting messages that meet a condition and that a replay may store, newest first."""
        condition = f"{condition} AND NOT ({ONLY_PAYLOAD})"
        remaining = condition
        clauses = f"GROUP BY time ORDER BY time DESC LIMIT {PLANNED_TIMES_MAX}"
        while sizes := await self.select("time, sum(bytes)", remaining, clauses):
            high = sizes[0][0]
            oldest = sizes[-1][0]
            page_bytes = 0
            async for time, size in paced(sizes):
                page_bytes += size
                if page_bytes >= PAGE_BYTES or time == oldest:
                    columns = "time, writer, sequence, user_name, account, topic, error, content"
                    rows = await self.select(columns, f"{condition} AND time BETWEEN {time} AND {high}")
                    yield await self._node.world.workers.run(_messages, rows, pool=Pool.LONG)
                    high = time - 1
                    page_bytes = 0
            remaining = f"{condition} AND time < {oldest}"

    async def discard(self, condition: str) -> int:
        """Delete the waiting messages and superseded rows that meet a condition, and return their number."""
        return await self._delete(f"{_WAITING_OR_SUPERSEDED} AND {condition}") if self.exists else 0

    async def clean_up(self) -> None:
        """Delete replayed messages, old superseded rows, and the devices that can never have a message again."""
        if not self.exists:
            return
        expiry = self.time_of(self._node.world.clock.wall_ms() - SUPERSEDED_DAYS * DAY_MS)
        # The size is null if a replay has updated a discarded message.
        await self._delete(f"bytes = 0 OR bytes IS NULL OR ({SUPERSEDED} AND time < {expiry})")

        # A writer is registered before it has a device, so after the barrier none of those listed is unknown.
        devices = await _all_rows(await self._devices.show(self._call("SHOW"), st.ShowTableDevices(_SCOPE, None)))
        await self._node.meta.barrier(self._node.write_deadline())
        ended = {device[0] for device in devices} - {f"{node.id}-{node.start}" for node in self._node.meta.state.nodes}
        in_use = await self.select("DISTINCT writer", "true", among=_WAITING_OR_SUPERSEDED) if ended else []
        if empty := ended - {row[0] for row in in_use}:
            statement = st.DeleteDevices(_SCOPE, f"writer IN ({', '.join(map(quote_string, sorted(empty)))})")
            await self._devices.delete_devices(self._call("DELETE DEVICES"), statement, self._context())

    async def _delete(self, condition: str) -> int:
        call = self._call(f"DELETE FROM {KEPT_TABLE.name} WHERE {condition}")
        completion = await self._devices.delete(call, st.Delete(_SCOPE, condition), self._context())
        return completion.counts["deleted"] if completion is not None and completion.counts else 0

    def _context(self) -> ParseContext:
        return ParseContext(UTC, self._node.world.clock.wall_ms(), self._node.settings.timestamp_precision)

    def _call(self, text: str) -> StatementCall:
        session = administrator_session(self._node, "kept MQTT messages", database=_SCOPE.database)
        return StatementCall(session, text, UTC, FETCH_ROWS, 0, self._next_query_id())


def _tablet(rows: dict[MessageKey, dict[str, Any]]) -> Tablet:
    fields = [KEPT_TABLE.by_name[name] for name in next(iter(rows.values()))]
    columns = [Column.of(field.type.stored_type, [row[field.name] for row in rows.values()]) for field in fields]
    columns.append(Column(DataType.BOOLEAN, np.ones(len(rows), np.bool_)))
    devices = [device_of_tags(KEPT_TABLE.storage_path, (key.writer.encode(), key.sequence.encode())) for key in rows]
    return Tablet(devices_of(devices), stored_shape(fields), np.array([key.time for key in rows], np.int64), columns)


def _messages(rows: list[Sequence[Any]]) -> list[KeptMessage]:
    return [
        KeptMessage(MessageKey(*key), user, account, topic, error, decode_content(content))
        for *key, user, account, topic, error, content in sorted(map(tuple, rows), reverse=True)
    ]


async def _all_rows(result: ResultSet) -> list[Sequence[Any]]:
    rows: list[Sequence[Any]] = []
    try:
        while (batch := await result.fetch(FETCH_ROWS)) is not None:
            rows += _rows_of(batch)
            await next_turn()
    finally:
        await result.close()
    return rows


def _rows_of(batch: RowBatch) -> list[Sequence[Any]]:
    columns = [
        map(bytes.decode, column.tolist()) if column.type is DataType.TEXT else column.tolist()
        for column in batch.columns
    ]
    return list(zip(*columns, strict=True))
