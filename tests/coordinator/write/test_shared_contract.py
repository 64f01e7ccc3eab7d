"""The contract of shared batches: a request never changes the outcome or privileges of those it is written with.

The node is simulated, so that the requests of a test arrive in the same turn of its event loop.
"""

from __future__ import annotations

import asyncio
import json
import struct
from collections.abc import Awaitable, Iterator
from itertools import count
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

from iotdb_cluster.cluster.transport.proposals import Proposals
from iotdb_cluster.common.blocks import RowBlock, Tablet, client_shape, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import ENTRY_BYTES_MAX, MIB
from iotdb_cluster.common.mqtt_rules import MqttRule, RuleMessage
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.write.shard_opener import ShardOpener
from iotdb_cluster.dialects.write_outcomes import WriteOutcome, exceeds_limit, most_severe, outcome_of
from iotdb_cluster.rpc.handler import InsertKind, TextRow
from iotdb_cluster.tables.line_protocol.fast_path import LineConverter
from tests.support.line_protocol import rejected_lines, send
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, TAG, SqlSession

NEIGHBOURS = 8
_numbers = count()
Value = float | str


class Records:
    """Thrift records. Every interface writes one value to the field `v` (DOUBLE) or `s` (TEXT) of a device."""

    tables = False

    def __init__(self, trial: Trial) -> None:
        self.trial, self.name = trial, f"shared{next(_numbers)}"
        self.sql = SqlSession(trial, tables=self.tables)
        self.handler = self.sql.service.handler
        self.grant = f"INSERT ON plant.{self.name}" if self.tables else f"WRITE_DATA ON root.{self.name}.**"

    async def write(
        self, device: int, time: int, value: Value, field: str = "v", user: str = "root"
    ) -> CallerError | None:
        try:
            await self.send(SqlSession(self.trial, user=user, tables=self.tables), f"d{device}", time, field, value)
        except CallerError as error:
            return most_severe(error.parts) or error
        return None

    async def send(self, sql: SqlSession, device: str, time: int, field: str, value: Value) -> None:
        await self.handler.insert(sql.session, [self.row(device, time, field, value)], InsertKind.RECORD)

    def row(self, device: str, time: int, field: str, value: Value) -> RowBlock:
        path = f"root.{self.name}.{device}"
        if isinstance(value, str):
            return RowBlock(
                path, shape_of((field,), (DataType.TEXT,)), struct.pack(">qBI", time, 5, len(value)), value.encode()
            )
        return RowBlock(path, shape_of((field,), (DataType.DOUBLE,)), struct.pack(">qBd", time, 4, value))

    def stored(self, time: int) -> list[float]:
        """Return the values of `v`, in the order of the devices."""
        if self.tables:
            rows = self.sql(f"SELECT v FROM {self.name} WHERE time = {time} ORDER BY id")
        else:
            rows = self.sql(f"SELECT v FROM root.{self.name}.* WHERE time = {time}")
        return [value for row in rows for value in row if value is not None]


class Tablets(Records):
    """A write interface that inserts each value as a tablet, as Thrift and REST requests do."""

    async def send(self, sql: SqlSession, device: str, time: int, field: str, value: Value) -> None:
        await self.handler.insert(sql.session, [self.row(device, time, field, value).to_tablet()], InsertKind.TABLET)


class Mqtt(Records):
    async def send(self, sql: SqlSession, device: str, time: int, field: str, value: Value) -> None:
        row = TextRow(f"root.{self.name}.{device}", (field,), [str(value)], time)
        await self.handler.insert_published(sql.session, [row])


class TableTablets(Records):
    tables = True

    async def send(self, sql: SqlSession, device: str, time: int, field: str, value: Value) -> None:
        kind = ClientType.STRING if isinstance(value, str) else ClientType.DOUBLE
        columns = [Column.of(DataType.TEXT, [device]), Column.of(kind.stored_type, [value])]
        tablet = Tablet(self.name, client_shape(("id", field), (ClientType.STRING, kind)), np.array([time]), columns)
        await self.handler.insert_table(sql.session, tablet, bytes([TAG, FIELD]))


class Lines(Records):
    tables = True

    async def send(self, sql: SqlSession, device: str, time: int, field: str, value: Value) -> None:
        literal = f'"{value}"' if isinstance(value, str) else value
        await self.handler.insert_lines(
            sql.session, "plant", f"{self.name},id={device} {field}={literal} {time}".encode(), 10**6
        )


class MqttRules(Records):
    tables = True

    def __init__(self, trial: Trial) -> None:
        super().__init__(trial)
        self.sql(f"CREATE TABLE IF NOT EXISTS {self.name} (id TAG, v DOUBLE)")  # only a declared type rejects texts

    async def send(self, sql: SqlSession, device: str, time: int, field: str, value: Value) -> None:
        rule = MqttRule(self.name, "{id}", "plant", self.name, "ts", "ms")
        payload = json.dumps({"ts": time, field: value}).encode()
        await self.handler.insert_by_rules(sql.session, [RuleMessage(rule, device, payload)])


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(
        1, nodes=1, replication=1, partition_interval_ms=10**6, log_segment_bytes=MIB, log_bytes_max=16 * MIB
    ) as trial:
        SqlSession(trial)("CREATE DATABASE plant")
        SqlSession(trial)("CREATE USER sender 'contract-1'")
        yield trial


@pytest.fixture(params=[Records, Tablets, Mqtt, TableTablets, Lines, MqttRules])
def interface(trial: Trial, request: pytest.FixtureRequest) -> Records:
    interface: Records = request.param(trial)
    assert trial.run(interface.write(0, 0, "text", "s")) is None
    assert trial.run(interface.write(0, 0, 0.5)) is None
    return interface


def together(trial: Trial, *requests: Awaitable[object]) -> list:
    async def run() -> list:
        return await asyncio.gather(*requests)

    return list(trial.run(run()))


def among_neighbours(interface: Records, time: int, *requests: Awaitable[object]) -> list:
    """Return the outcomes of requests that arrive among valid ones, which must be stored and planned together."""
    first, *others = [interface.write(device, time, device + 0.5) for device in range(NEIGHBOURS)]
    with patch.object(ShardOpener, "locate", autospec=True, side_effect=ShardOpener.locate) as locate:
        outcomes = together(interface.trial, first, *requests, *others)
    assert [outcomes[0], *outcomes[1 + len(requests) :]] == [None] * NEIGHBOURS
    assert interface.stored(time) == [device + 0.5 for device in range(NEIGHBOURS)]
    assert locate.call_count <= 4 + len(requests)
    return outcomes[1 : 1 + len(requests)]


def test_new_series_share_a_lookup_and_known_ones_need_none(interface: Records) -> None:
    for time, lookups_max in (1, 2), (2, 0):
        with patch.object(SchemaCatalog, "look_up", autospec=True, side_effect=SchemaCatalog.look_up) as look_up:
            among_neighbours(interface, time)
        assert look_up.call_count <= lookups_max


def test_malformed_and_oversized_requests_do_not_fail_the_rest_of_their_batch(interface: Records) -> None:
    for time in 1, 2:  # the neighbours' series are new, then known
        requests = interface.write(0, 9, "text"), interface.write(0, 9, "x" * ENTRY_BYTES_MAX, "s")
        malformed, oversized = among_neighbours(interface, time, *requests)
        assert outcome_of(malformed) is WriteOutcome.REJECTED
        assert exceeds_limit(oversized)
    assert interface.stored(9) == []


def test_a_request_has_only_the_privileges_of_its_user(interface: Records) -> None:
    interface.sql(f"GRANT {interface.grant} TO USER sender")
    requests = interface.write(0, 8, 1.0, "new", user="sender"), interface.write(0, 9, 2.0, user="sender")
    creating, allowed = among_neighbours(interface, 1, *requests)
    assert (creating.code, allowed) == (Status.NO_PERMISSION, None)
    interface.sql(f"REVOKE {interface.grant} FROM USER sender")
    (revoked,) = among_neighbours(interface, 2, interface.write(0, 9, 3.0, user="sender"))
    assert revoked.code is Status.NO_PERMISSION
    assert (interface.stored(8), interface.stored(9)) == ([], [2.0])


def test_a_cancelled_request_does_not_cancel_others(interface: Records) -> None:
    async def cancelled(after_s: float) -> bool:
        try:
            async with asyncio.timeout(after_s):
                await interface.write(0, 99, 1.0)
        except TimeoutError:
            return True
        return False

    # While it is queued, and at later and later steps of its batch, until it is too late.
    for time in count(1):
        if among_neighbours(interface, time, cancelled((2**time - 2) / 20_000)) == [False]:
            break
    assert time > 2


@pytest.mark.parametrize("kind", [Records, Tablets, Mqtt])
def test_batched_row_gets_the_same_error_as_an_unbatched_row(trial: Trial, kind: type[Records]) -> None:
    interface = kind(trial)
    interface.sql(f"CREATE TIMESERIES root.{interface.name}.d9.v BOOLEAN")
    (error,) = among_neighbours(interface, 1, interface.write(9, 1, 0.5))
    alone = trial.run(interface.write(9, 1, 0.5))
    assert (error.code, error.message) == (alone.code, alone.message)


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("kind", [Records, Mqtt])
def test_a_stuck_delete_delays_only_writes_to_its_series(trial: Trial, kind: type[Records], exists: bool) -> None:
    interface = kind(trial)
    assert trial.run(interface.write(9, 0, 0.5)) is None
    interface.sql(f"CREATE TIMESERIES root.{interface.name}.d3.{'v' if exists else 'other'} DOUBLE")

    resumed, propose = asyncio.Event(), Proposals.propose_when_ready  # as used by the steps of a delete

    async def stalled(*arguments: Any) -> object:
        await resumed.wait()
        return await propose(*arguments)

    async def write() -> list[CallerError | None]:
        with patch.object(Proposals, "propose_when_ready", stalled):
            delete = asyncio.ensure_future(interface.sql.rows(f"DELETE TIMESERIES root.{interface.name}.d3.*"))
            await asyncio.sleep(0.1)
            writes = [asyncio.ensure_future(interface.write(device, 1, device + 0.5)) for device in range(NEIGHBOURS)]
            _, waiting = await asyncio.wait(writes, timeout=0.5)
        resumed.set()
        await delete
        assert waiting == {writes[3]}
        return await asyncio.gather(*writes)

    assert trial.run(write()) == [None] * NEIGHBOURS
    assert interface.stored(1) == [device + 0.5 for device in range(NEIGHBOURS)]


def test_mqtt_rows_for_cached_series_keep_their_values_and_per_row_errors(trial: Trial) -> None:
    interface = Mqtt(trial)
    path, sql = f"root.{interface.name}", interface.sql

    def publish(time: int, last: str) -> None:
        rows = [TextRow(f"{path}.a{i}", ("s", "v", "t"), ["é" * i, f"{i}.5", f"x{i}"], time) for i in (1, 2)]
        rows += [TextRow(f"{path}.b{i}", ("v", "w"), [str(i), value], time) for i, value in enumerate(["-7", last])]
        trial.run(interface.handler.insert_published(sql.session, rows))

    for time, last in enumerate(["8", "8.0", "0.8e1"]):
        publish(time, last)
        assert sql(f"SELECT s, t, v, w FROM {path}.* WHERE time = {time}") == [
            ("é", "éé", "x1", "x2", 1.5, 2.5, 0, 1, -7, 8)
        ]
    with pytest.raises(CallerError) as failure:
        publish(9, "1-1")
    assert [error is None for error in failure.value.parts] == [True, True, True, False]
    assert interface.stored(9) == [1.5, 2.5, 0, 1]


def test_untyped_values_get_the_type_of_a_recreated_series(trial: Trial) -> None:
    interface = Mqtt(trial)
    assert trial.run(interface.write(0, 0, "text")) is None
    assert trial.run(interface.write(0, 0, 0.5, "other")) is None
    interface.sql(f"DELETE TIMESERIES root.{interface.name}.d0.v")
    assert trial.run(interface.write(0, 1, 0.5)) is None
    assert interface.stored(1) == [0.5]


def test_batched_line_protocol_requests_have_independent_line_numbers_and_quoting(trial: Trial) -> None:
    assert send(trial, 1, 'a,id=0 v=0,s="" 0\nb,id=0 v=0 0') == []
    bodies = [
        "a,id=1 v=1 0",
        'b,id=2 v=2 0\na,id=2 s="open',
        'closed" 0\n\na,id=3 v=3 0\nb v=x',
        "b,id=4 v=4 0\na v=t 0",
    ]
    assert together(trial, *(rejected_lines(SqlSession(trial), body) for body in bodies)) == [[], [2], [1, 4], [2]]
    assert [SqlSession(trial)(f"SELECT sum(v) FROM {table}") for table in "ab"] == [[(4,)], [(6,)]]


def test_truncated_timestamps_collide_within_and_across_batches(trial: Trial) -> None:
    sql, senders = SqlSession(trial), range(1, 6)
    assert send(trial, 1, "\n".join(f"fine,id={device} v=0 1" for device in (0, *senders))) == []
    for time_ms in 1, 2, 3:
        time = time_ms * 10**6
        bodies = [f"fine,id={number} v=0 {time}\nfine,id=0 v={number} {time + number}" for number in senders]
        for _ in range(2):  # a repetition has the same outcome
            requests = (rejected_lines(sql, body) for body in ["fine,id=0 v=0 1", *bodies])
            assert together(trial, *requests) == [[], [], [2], [2], [2], [2]]
        if time_ms == 2:
            sql("FLUSH")
            assert send(trial, 1, bodies[1]) == [2]
    assert sql("SELECT count(*), sum(v) FROM fine WHERE time > 0") == [(18, 3)]


def test_joined_single_line_requests_do_not_overwrite_each_other(trial: Trial) -> None:
    sql = SqlSession(trial)
    assert send(trial, 1, "single,id=0 v=0 1") == []
    # The parser and the writer each pass one request on without waiting. The others are joined.
    bodies = ["single,id=0 v=0 1"] * 2 + [f"single,id=0 v={number} {10**6 + number}" for number in (1, 2, 3)]
    assert together(trial, *(rejected_lines(sql, body) for body in bodies)) == [[], [], [], [1], [1]]
    assert sql("SELECT v FROM single WHERE time > 0") == [(1,)]


def test_timestamp_collisions_in_a_batch_are_reported_to_the_right_request(trial: Trial) -> None:
    sql, devices = SqlSession(trial), range(12)
    assert send(trial, 1, "\n".join(f"parsed,id={device} v=0 1" for device in devices)) == []
    lines = [f"parsed,id={device} v=1 {2 if device in (4, 9, 11) else 1}" for device in devices]
    requests = (rejected_lines(sql, "\n".join(lines[first : first + 3])) for first in devices[::3])
    trial.simulation.run_until(1_000)  # an idle node starts the first request alone, and combines those that wait
    with patch.object(LineConverter, "convert", autospec=True, side_effect=LineConverter.convert) as convert:
        assert together(trial, rejected_lines(sql, "parsed,id=0 v=2 3000000"), *requests) == [[], [], [2], [], [1, 3]]
    assert [len(call.args[1]) for call in convert.call_args_list] == [1, 12]
    assert sql("SELECT id FROM parsed WHERE v = 0 ORDER BY id") == [("11",), ("4",), ("9",)]
