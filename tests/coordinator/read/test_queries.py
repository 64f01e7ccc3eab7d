"""Timeouts and cancellation of queries and cursors. Resources are never released while a worker uses them."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.auth import AuthState, Privilege
from iotdb_cluster.cluster.serving import PointServing
from iotdb_cluster.cluster.transport import Deadline, PeerMethod, messages
from iotdb_cluster.common.columns import Column, RowBatch
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import CURSOR_IDLE_MS_MAX
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.coordinator.read.active_query import ActiveQuery
from iotdb_cluster.coordinator.read.group_reader import InlineSteps
from iotdb_cluster.coordinator.read.queries import QueryExecutor, QueryStepRunner
from iotdb_cluster.dialects import V0_12
from iotdb_cluster.query import codec
from iotdb_cluster.query.budget import MemoryAccount, NodeBudget
from iotdb_cluster.query.devices.series_reads import scan_parts, state_parts
from iotdb_cluster.query.requests import (
    Latest,
    MatchSeries,
    OpenScan,
    Pull,
    Request,
    RunningQuery,
    SeriesInfo,
    Steps,
)
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.sql import ParseContext, parse
from tests.simulator.loop import VirtualLoop
from tests.simulator.world import SimulatedWorkers
from tests.support.raft_drivers import context_of, run_virtual, world_of


class SlowWorkers(SimulatedWorkers):
    """Simulated workers whose tasks each take `seconds`. `running` counts the unfinished tasks."""

    def __init__(self, seconds: float) -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        super().__init__(loop, random.Random(1), (seconds * 1000, seconds * 1000))
        self.running = 0

    async def run(self, work: Callable[..., Any], *args: Any, pool: Pool = Pool.UPKEEP) -> Any:
        self.running += 1

        def ended() -> Any:
            self.running -= 1
            return work(*args)

        return await super().run(ended, pool=pool)


def slow_world(seconds: float) -> tuple[Any, SlowWorkers]:
    world = world_of(1)
    workers = SlowWorkers(seconds)
    return SimpleNamespace(clock=world.clock, random=world.random, files=world.files, workers=workers), workers


# --- cursors ----------------------------------------------------------------------------------------------------------


LIMIT_MS = 1_000
LIMITS = SimpleNamespace(query_memory_bytes=1 << 28, node_query_memory_bytes=1 << 29)


class Reader:
    """A fake shard reader that yields one point per batch and records how many workers run when it is closed."""

    def __init__(self, workers: SlowWorkers, batches: int) -> None:
        self.workers = workers
        self.batches = batches
        self.workers_at_close: list[int] = []

    def read_device(self, *_: object, **__: object) -> Iterator[RowBatch]:
        for time in range(self.batches):
            yield RowBatch(np.array([time], np.int64), [Column.of(DataType.INT64, [time])])

    def close(self) -> None:
        self.workers_at_close.append(self.workers.running)


class Serving:
    """A `PointServing` over one fake shard, with methods that send it requests."""

    def __init__(self, seconds: float, batches: int = 3) -> None:
        world, self.workers = slow_world(seconds)
        self.reader = Reader(self.workers, batches)
        data = SimpleNamespace(readers=self._readers)
        self.node = context_of(
            world,
            driver=SimpleNamespace(groups={7: SimpleNamespace(id=7)}),
            machines={7: SimpleNamespace(data=data)},
            settings=SimpleNamespace(read_lag_max=None, **vars(LIMITS)),
            query_budget=NodeBudget(),
        )
        self.points = PointServing(self.node)

    def _readers(self, _database: int, _shards: object, _epoch: int, pins: ExitStack) -> dict[int, Reader]:
        pins.callback(self.reader.close)
        return {0: self.reader}

    async def send[RequestT, ResponseT](self, method: PeerMethod[RequestT, ResponseT], request: RequestT) -> ResponseT:
        return await self.node.send(self.node.id, method, request, LIMIT_MS)

    async def read[ResponseT](
        self,
        method: PeerMethod[messages.ReadPoints, ResponseT],
        request: Request,
        client: str = "127.0.0.1:50000",
        coordinator: int = 0,
    ) -> ResponseT:
        message = messages.ReadPoints(
            group=7,
            consistency="weak",
            database_id=1,
            schema_epoch=1,
            shards=[(0, 1, 1)],
            interval=100,
            client=client,
            coordinator=coordinator,
            buffers=[codec.encode_request(request)],
        )
        return await self.send(method, message)

    async def open_cursor(self, client: str = "127.0.0.1:50000", coordinator: int = 0) -> messages.CursorId:
        scan = OpenScan(scan_parts([series("root.sg.d1.s1")]), ((0, 99),), batch_rows=10)
        return await self.read(messages.SCAN_OPEN, scan, client, coordinator)


@pytest.mark.parametrize("how", ["cancelled", "closed", "both"])
def test_a_cursor_that_ends_while_a_worker_reads_stays_pinned_until_the_worker_is_done(how: str) -> None:
    async def main() -> None:
        serving = Serving(1.0)
        cursor = await serving.open_cursor()
        pull = asyncio.create_task(serving.send(messages.SCAN_PULL, cursor))
        await asyncio.sleep(0.1)
        if how != "closed":
            pull.cancel()
        if how != "cancelled":
            await serving.send(messages.SCAN_CLOSE, messages.CursorIds([cursor.cursor]))
        await asyncio.sleep(0.1)
        assert serving.workers.running == 1
        assert not serving.reader.workers_at_close
        assert serving.points.open_cursors == (how == "cancelled")
        await asyncio.gather(pull, return_exceptions=True)
        assert serving.points.open_cursors == 0
        assert serving.reader.workers_at_close == [0]
        with pytest.raises(CallerError, match="run the query again"):
            await serving.send(messages.SCAN_PULL, cursor)

    run_virtual(main)


def test_exhausted_cursor_closes_its_reader_once() -> None:
    async def main() -> None:
        serving = Serving(0.001)
        cursor = await serving.open_cursor()
        for _ in range(2):  # the small batches come together, and then the end
            assert serving.points.open_cursors == 1
            await serving.send(messages.SCAN_PULL, cursor)
        assert serving.points.open_cursors == 0
        assert serving.reader.workers_at_close == [0]

    run_virtual(main)


@pytest.mark.parametrize(("opener", "other"), [(2, 3), (2, 0), (0, 2)])  # nodes of 0.5.0 send 0
def test_only_the_node_that_opened_a_cursor_can_pull_or_close_it(opener: int, other: int) -> None:
    async def main() -> None:
        serving = Serving(0.001)
        cursor = (await serving.open_cursor(coordinator=opener)).cursor
        with pytest.raises(CallerError, match="run the query again"):
            await serving.send(messages.SCAN_PULL, messages.CursorId(cursor, other))
        await serving.send(messages.SCAN_CLOSE, messages.CursorIds([cursor], other))
        response = await serving.send(messages.SCAN_PULL, messages.CursorId(cursor, opener))
        (rows,) = codec.decode_response(Pull((0,)), response)
        assert rows.times.tolist() == [0, 1, 2]
        await serving.send(messages.SCAN_CLOSE, messages.CursorIds([cursor], opener))
        assert serving.points.open_cursors == 0

    run_virtual(main)


def test_idle_cursor_expires_while_an_older_cursor_is_busy() -> None:
    async def main() -> None:
        serving = Serving(2 * CURSOR_IDLE_MS_MAX / 1000)
        busy, idle = await serving.open_cursor(), await serving.open_cursor()
        pull = asyncio.create_task(serving.send(messages.SCAN_PULL, busy))
        await asyncio.sleep(CURSOR_IDLE_MS_MAX / 1000 + 1)
        serving.points.expire()
        assert serving.points.open_cursors == 1
        assert serving.reader.workers_at_close == [1], "that of the idle one, while the other is read"
        with pytest.raises(CallerError, match="idle too long"):
            await serving.send(messages.SCAN_PULL, idle)
        await pull
        assert serving.points.open_cursors == 1

    run_virtual(main, limit_s=2_000)


def test_idle_cursors_end_early_while_query_memory_is_scarce() -> None:
    async def main() -> None:
        serving = Serving(0.001)
        await serving.open_cursor()
        await asyncio.sleep(10)
        serving.points.expire()
        assert serving.points.open_cursors == 1
        for _ in range(2):
            MemoryAccount(serving.node.query_budget, LIMITS).change(LIMITS.query_memory_bytes * 3 // 4, "other queries")
        serving.points.expire()
        assert serving.points.open_cursors == 0

    run_virtual(main)


def test_cursor_limit_evicts_cursors_of_the_client_with_the_most_open_results(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("iotdb_cluster.cluster.serving.points.CURSORS_MAX", 10)

    async def main() -> None:
        serving = Serving(0.001)
        reader = await serving.open_cursor("reader")
        leaky = [await serving.open_cursor("leaky") for _ in range(30)]
        assert serving.points.open_cursors == 10
        await serving.send(messages.SCAN_PULL, reader)
        await serving.send(messages.SCAN_PULL, leaky[-9])
        with pytest.raises(CallerError, match="left too many results open"):
            await serving.send(messages.SCAN_PULL, leaky[-10])

    run_virtual(main)


def test_cancelled_aggregation_keeps_its_reader_open_until_the_worker_finishes() -> None:
    async def main() -> None:
        serving = Serving(1.0)
        reading = serving.read(
            messages.POINTS, Latest(state_parts([series("root.sg.d1.s1")]))
        )  # fails, because the fake reader has no latest values
        task = asyncio.create_task(reading)
        await asyncio.sleep(0.1)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        assert serving.reader.workers_at_close == [0]

    run_virtual(main)


# --- the runner -------------------------------------------------------------------------------------------------------


def series(path: str) -> SeriesInfo:
    return SeriesInfo(path, path.rpartition(".")[2], DataType.INT64, "root.sg", 1)


class FakeReads:
    def __init__(self, auth: AuthState | None = None, known: tuple[str, ...] = ()) -> None:
        self.auth = auth or AuthState()
        self.known = known
        self.inline_steps = InlineSteps()
        self.node: Any = None

    def extend(self, deadline: Deadline) -> None:
        """Ignore the new deadline."""

    async def execute(self, request: Any) -> Any:
        if isinstance(request, MatchSeries):
            return [[series(path) for path in self.known]]
        await asyncio.sleep(0.001)
        return [None]


def runner(
    world: Any, reads: FakeReads, text: str = "select s1 from root.sg.d1", user: str = "root"
) -> QueryStepRunner:
    reads.node = SimpleNamespace(world=world)
    statement = parse(text, ParseContext())
    entry = ActiveQuery(RunningQuery(0, 1, text), Session(1, user, "UTC", "client", V0_12))
    return QueryStepRunner(world, reads, entry, statement, Deadline(world, 500), MemoryAccount(NodeBudget(), LIMITS))  # type: ignore[arg-type]


def test_a_time_out_waits_for_the_worker_before_it_closes_the_generator() -> None:
    async def main() -> None:
        world, workers = slow_world(2.0)
        closed: list[int] = []

        def steps() -> Steps[int]:
            try:
                yield Pull((1,))
                return 1
            finally:
                closed.append(workers.running)

        with pytest.raises(CallerError) as caught:
            await runner(world, FakeReads()).run(steps())
        assert caught.value.code == Status.TIME_OUT
        assert closed == [0]

    run_virtual(main)


def test_cancelled_query_waits_for_its_worker_before_closing() -> None:
    async def main() -> None:
        world, workers = slow_world(0.3)
        closed: list[int] = []

        def steps() -> Steps[int]:
            try:
                yield Pull((1,))
                yield Pull((1,))
                return 1
            finally:
                closed.append(workers.running)

        task = asyncio.create_task(runner(world, FakeReads()).run(steps()))
        await asyncio.sleep(0.1)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert closed == [0]

    run_virtual(main)


def reader_of(*paths: str) -> AuthState:
    auth = AuthState()
    auth.create_user("user", "hash")
    for path in paths:
        auth.grant_user("user", [Privilege.READ_TIMESERIES], path)
    return auth


def read_steps(*read: str) -> Steps[str]:
    yield MatchSeries(("root.sg.d1",))
    if read:
        yield OpenScan(scan_parts(list(map(series, read))), ((0, 9),), batch_rows=10)
    return "done"


@pytest.mark.parametrize(
    ("text", "read", "allowed"),
    [
        ("select s1 from root.sg.d1", ["root.sg.d1.s1"], False),
        ("select s1 from root.sg.d1 align by device", ["root.sg.d1.s1"], True),
        ("select s1 from root.sg.d1 align by device", ["root.sg.d1.s1", "root.sg.d1.s2"], False),
        ("  show timeseries root.sg.d1", [], True),
        ("count timeseries root.sg.d1", [], True),
    ],
)
def test_query_can_read_only_series_granted_to_the_user(text: str, read: list[str], allowed: bool) -> None:
    async def main() -> None:
        world, _ = slow_world(0.001)
        matched = ("root.sg.d1.s1",) if "by device" in text else ("root.sg.d1.s1", "root.sg.d1.s2")
        reads = FakeReads(reader_of("root.sg.d1.s1"), matched)
        running = runner(world, reads, text, "user").run(read_steps(*read))
        if allowed:
            assert await running == "done"
            return
        with pytest.raises(CallerError) as caught:
            await running
        assert caught.value.code == Status.NO_PERMISSION

    run_virtual(main)


def test_a_killed_query_ends_at_its_next_step() -> None:
    async def main() -> None:
        world, _ = slow_world(0.001)
        node = context_of(world, settings=None, query_latencies=None)
        queries = QueryExecutor(world, SimpleNamespace(node=node, catalog=None))  # type: ignore[arg-type]
        entry = ActiveQuery(RunningQuery(0, 7, "q"), Session(1, "root", "UTC", "client", V0_12))
        queries._running[7] = entry
        assert queries.kill(8) == 0
        assert queries.kill(None) == 1
        statement = parse("select s1 from root.sg.d1", ParseContext())
        step_runner = QueryStepRunner(
            world, FakeReads(), entry, statement, Deadline(world, 500), MemoryAccount(NodeBudget(), LIMITS)
        )  # type: ignore[arg-type]
        with pytest.raises(CallerError, match="killed"):
            await step_runner.run(read_steps("root.sg.d1.s1"))

    run_virtual(main)
