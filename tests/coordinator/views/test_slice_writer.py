"""What one slice writes, deletes and reports, at the bounds of frozen and expired windows."""

from collections import Counter
from collections.abc import Iterator
from itertools import product
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.coordinator.table_queries.reader import ClusterTableReader
from iotdb_cluster.coordinator.tables.view_binding import bind_derived_table
from iotdb_cluster.coordinator.views import slices
from iotdb_cluster.coordinator.views.reads import RollupReads
from iotdb_cluster.coordinator.views.services import RefreshSuperseded
from iotdb_cluster.coordinator.views.slices import ReadTimeout, SliceOutcome, SliceWriter
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.meta import commands
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS
from iotdb_cluster.tables import changes
from tests.coordinator.views.support import CREATE_HOURLY, HOUR, WEEK, create_meters, insert, start_of_next_hour, stored
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.support.stub_nodes import sleep_ms


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    """A node whose leader does not refresh by itself."""
    with Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK) as node:
        node.nodes[1].coordinator.link_services.refreshing.scheduler.sources.clear()
        create_meters(node)
        yield node


@pytest.fixture(autouse=True)
def read_unfilled_views(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ClusterTableReader, "reads_unfilled_views", True)


class View:
    """The view `hourly` of two meters with a reading in each of the last three hours. It has no rows at first."""

    def __init__(self, trial: Trial, ttl: str = "'INF'") -> None:
        self.trial, self.sql = trial, SqlSession(trial)
        self.start = start_of_next_hour(trial) - 3 * HOUR
        self.sql("DROP MATERIALIZED VIEW IF EXISTS hourly")
        self.sql("DELETE FROM meters")
        self.sql(CREATE_HOURLY.replace(" AS ", f" WITH (TTL={ttl}) AS ", 1))
        trial.send_command(1, "erase-expired")  # a new TTL has a grace period, during which no row is rejected
        self.rows = [(self.start + hour * HOUR, meter, 1.0) for hour, meter in product(range(3), "ab")]
        insert(self.sql, self.rows)
        self.counters = Counter[str]()
        self.table = trial.state().tables.get("plant", "hourly")
        services = trial.nodes[1].coordinator.link_services.refreshing
        self.writer = SliceWriter(services, bind_derived_table(trial.state(), self.table), self.counters)

    def freeze(self, offset: int) -> None:
        change = changes.RecordExpiry("plant", self.table.id, (((), self.start + offset),))
        self.trial.decide(commands.ChangeTables.of(change))

    def refresh(self, first: int = 0, stop: int = 3) -> SliceOutcome:
        bounds = self.start + first * HOUR, self.start + stop * HOUR - 1
        return self.trial.run(self.writer.refresh(*bounds, ALL_GROUPS, recurs=True), 10 * 60_000)


@pytest.mark.parametrize(("offset", "frozen"), [(0, 0), (1, 1), (HOUR, 1), (2 * HOUR, 2), (2 * HOUR + 1, 3)])
def test_frozen_windows_keep_their_rows_and_the_others_follow_the_source(
    trial: Trial, offset: int, frozen: int
) -> None:
    view = View(trial)
    assert view.refresh()[:2] == (view.start, True)
    assert (stored(view.sql), view.counters) == (view.rows, {"computed": 6, "written": 6})
    view.freeze(offset)
    view.sql("DELETE FROM meters WHERE meter = 'a'")
    view.sql("UPDATE meters SET kw = 2")
    assert view.refresh()[:2] == (view.start + frozen * HOUR, frozen < 3)
    changed = [(time, meter, 2.0) for time, meter, _ in view.rows[2 * frozen :] if meter == "b"]
    assert (stored(view.sql), view.counters["written"]) == (view.rows[: 2 * frozen] + changed, 6 + len(changed))


def test_a_slice_has_rows_until_both_the_source_and_the_view_have_none(trial: Trial) -> None:
    view = View(trial)
    view.refresh(1, 2)
    assert stored(view.sql) == view.rows[2:4]
    view.sql("DELETE FROM meters")
    assert [view.refresh().has_rows for _ in range(2)] == [True, False]
    assert stored(view.sql) == []


def test_rows_that_expire_before_their_write_are_not_reported_as_stored(trial: Trial) -> None:
    view, write = View(trial, "4h"), WriteService.write_table_rows

    async def write_late(*arguments: object, **options: object) -> object:
        trial.simulation.nodes["node1"].clock.jump(HOUR)
        return await write(*arguments, **options)

    with patch.object(WriteService, "write_table_rows", write_late):
        assert view.start < view.refresh().valid_from <= view.start + HOUR
    assert stored(view.sql) == view.rows[2:]


@pytest.mark.parametrize("duration_ms", [0, 2 * slices.SLICE_MS])
@pytest.mark.parametrize("bytes_max", [1, slices.SLICE_BYTES])
def test_the_load_is_the_larger_of_time_and_memory(trial: Trial, duration_ms: int, bytes_max: int) -> None:
    view, read = View(trial), RollupReads.stored_rows

    async def read_slowly(*arguments: object) -> object:
        await sleep_ms(duration_ms)
        return await read(*arguments)

    with patch.object(RollupReads, "stored_rows", read_slowly), patch.object(slices, "SLICE_BYTES", bytes_max):
        load = view.refresh().load
    assert load > 100 if bytes_max == 1 else load == pytest.approx(duration_ms / slices.SLICE_MS, abs=0.05)
    assert view.writer.busy_ms == pytest.approx(duration_ms, abs=250)


@pytest.mark.parametrize("code", [Status.TIME_OUT, Status.NO_LEADER])
@pytest.mark.parametrize("extra_ms", [-100, 100])
def test_only_a_long_read_that_times_out_asks_for_smaller_slices(trial: Trial, code: Status, extra_ms: int) -> None:
    view = View(trial)

    async def fail(*_: object) -> None:
        await sleep_ms(slices.SLOW_SLICE_MS + extra_ms)
        raise CallerError(code, "planted")

    with patch.object(RollupReads, "stored_rows", fail), pytest.raises(CallerError, match="planted") as failure:
        view.refresh()
    assert isinstance(failure.value, ReadTimeout) == (code is Status.TIME_OUT and extra_ms > 0)


@pytest.mark.parametrize("statement", [CREATE_HOURLY.replace("CREATE", "CREATE OR REPLACE"), "SET SYSTEM TO READONLY"])
def test_a_superseded_slice_writes_nothing(trial: Trial, statement: str) -> None:
    view = View(trial)
    view.sql(statement.replace("avg", "sum"))
    try:
        with pytest.raises(RefreshSuperseded):
            view.refresh()
    finally:
        view.sql("SET SYSTEM TO RUNNING")
    assert stored(view.sql) == []
