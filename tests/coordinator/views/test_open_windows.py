"""An open window reads only its new rows, and its states in memory never outlive a change."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.coordinator.views import parts
from iotdb_cluster.coordinator.views.reads import RollupReads
from iotdb_cluster.coordinator.views.recomputation import RangeRecomputer
from iotdb_cluster.coordinator.views.slices import SliceWriter
from iotdb_cluster.coordinator.views.trackers import TrackerClient
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.data.change_tracking import ChangeTracker
from iotdb_cluster.table_sql.views import settled_scans
from tests.coordinator.views.support import CREATE_HOURLY, advance_clocks, insert, refreshed, start_of_next_hour, stored
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

MINUTE = 60_000
METERS = [f"m{number:02}" for number in range(40)]


class Stream:
    """Meters that have sent 1 in the 5th and 10th minute of the hour, and a view of their sums. It is half past."""

    def __init__(self, trial: Trial, sql: SqlSession, aggregate: str = "sum(kw)") -> None:
        self._trial = trial
        self._sql = sql
        self.start = start_of_next_hour(trial)
        self.minute = 30
        insert(sql, [(self.at(minute), meter, 1) for minute in (5, 10) for meter in METERS])
        sql(CREATE_HOURLY.replace("avg(kw)", aggregate))
        refreshed(sql)

    def at(self, minute: int) -> int:
        return self.start + minute * MINUTE

    def send(self, value: float = 1) -> list[float]:
        """Send a row of each meter a minute later, and return the view's values."""
        advance_clocks(self._trial, MINUTE)
        self.minute += 1
        insert(self._sql, [(self.at(self.minute), meter, value) for meter in METERS])
        return [row[2] for row in refreshed(self._sql)]


def spy(monkeypatch: pytest.MonkeyPatch, owner: object, name: str, observe: Callable[..., None]) -> None:
    original = getattr(owner, name)

    def observed(*arguments: Any, **keywords: Any) -> Any:
        observe(*arguments)
        return original(*arguments, **keywords)

    monkeypatch.setattr(owner, name, observed)


@pytest.mark.parametrize("aggregate", ["sum(kw)", "sum(abs(kw))"])
def test_only_new_rows_and_changed_devices_are_read(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch, aggregate: str
) -> None:
    stream, reads = Stream(trial, sql, aggregate), []
    spy(monkeypatch, settled_scans, "AggregateCursor", lambda scan: reads.append((scan.starts[0], len(scan.devices))))
    spy(monkeypatch, settled_scans, "FragmentCursor", lambda scan: reads.append((scan.low, len(scan.devices))))
    spy(monkeypatch, RollupReads, "stored_rows", lambda *_: reads.append((0, "the view")))
    for total in range(3, 9):
        assert stream.send() == [total] * 40
    insert(sql, [(stream.at(5), "m00", 1), (stream.at(5), "m01", 3), (stream.at(6), "m02", 4)])
    insert(sql, [(stream.at(stream.minute), meter, 1) for meter in METERS])
    assert stream.send() == [9, 11, 13, *[9] * 37]
    assert [devices for low, devices in reads if low < stream.at(29)] == [3]
    sql(f"DELETE FROM meters WHERE time = {stream.at(10)}")
    assert stream.send() == [9, 11, 13, *[9] * 37]


def test_window_that_was_divided_after_a_timeout_keeps_its_parts(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    computed_rows = RollupReads.computed_rows
    timeouts = []

    async def time_out_without_states(reads: RollupReads, *arguments: Any) -> Any:
        batches = await computed_rows(reads, *arguments)
        settlement = arguments[-1]
        if (settlement is None or settlement.earlier is None) and sum(map(len, batches)) > len(METERS) / 4:
            timeouts.append(arguments)
            await asyncio.sleep(25)
            raise CallerError(Status.TIME_OUT, "the query timed out")
        return batches

    monkeypatch.setattr(parts, "PART_DEVICES_MAX", len(METERS))
    monkeypatch.setattr(parts, "PARTS_MAX", 4)
    monkeypatch.setattr(RollupReads, "computed_rows", time_out_without_states)
    stream = Stream(trial, sql)
    assert [stream.send() for _ in range(3)] == [[total] * 40 for total in (3, 4, 5)]
    assert len(timeouts) == 1


def test_write_that_arrives_after_its_timeout_is_corrected(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    stream = Stream(trial, sql)
    write = WriteService.write_table_rows
    claim = TrackerClient.claim
    delayed = []

    async def time_out(*arguments: Any, **options: Any) -> Any:
        if delayed or "sender" in options:  # a refresh has none
            return await write(*arguments, **options)
        delayed.append(partial(write, *arguments, **options))
        await asyncio.sleep(2)
        raise OutcomeUnknown("the write timed out")

    async def arrive_before_claim(*arguments: Any) -> Any:
        if delayed:
            monkeypatch.undo()
            assert not await delayed[0]()
        return await claim(*arguments)

    monkeypatch.setattr(WriteService, "write_table_rows", time_out)
    monkeypatch.setattr(TrackerClient, "claim", arrive_before_claim)
    insert(sql, [(stream.at(30), meter, 1) for meter in METERS])
    trial.until(lambda: bool(delayed))
    insert(sql, [(stream.at(30), meter, 5) for meter in METERS])
    assert [row[2] for row in refreshed(sql)] == [7] * 40


def test_sums_stay_exact(trial: Trial, sql: SqlSession) -> None:
    stream = Stream(trial, sql)
    assert [stream.send(value)[0] for value in (1e17, 0.5, -1e17, 1)] == [1e17, 1e17, 2.5, 3.5]


def test_changed_attribute_drops_the_states_of_its_device(trial: Trial, sql: SqlSession) -> None:
    stream = Stream(trial, sql, "sum(CASE WHEN model = 'x' THEN 10 * kw ELSE kw END)")
    sql("UPDATE meters SET model = 'x' WHERE meter = 'm00'")
    assert stream.send()[:2] == [30, 3]


def test_claim_whose_response_is_lost_drops_all_states(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    stream, claim = Stream(trial, sql), TrackerClient.claim

    async def lose_response(*arguments: Any) -> None:
        monkeypatch.undo()
        await claim(*arguments)
        raise OutcomeUnknown("the claim timed out")

    monkeypatch.setattr(TrackerClient, "claim", lose_response)
    insert(sql, [(stream.at(5), "m00", 7)])
    assert stream.send()[:2] == [9, 3]


def test_value_that_another_slice_has_written_is_corrected(trial: Trial, sql: SqlSession) -> None:
    stream = Stream(trial, sql)
    insert(sql, [(stream.at(5), "m00", 7)])
    assert refreshed(sql)[0][2] == 8
    insert(sql, [(stream.at(5), "m00", 1)])
    assert stream.send(0) == [2] * 40


def test_value_that_another_statement_has_written_is_corrected(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    stream, recompute = Stream(trial, sql), RangeRecomputer.recompute

    async def see_passing_value(*arguments: Any) -> Any:
        await sql.rows("UPDATE meters SET kw = 7 WHERE kw = 1")
        outcome = await recompute(*arguments)
        assert outcome.written_rows == 40
        await sql.rows("UPDATE meters SET kw = 1 WHERE kw = 7")
        return outcome

    monkeypatch.setattr(RangeRecomputer, "recompute", see_passing_value)
    sql(f"REFRESH MATERIALIZED VIEW hourly WHERE time = {stream.start}")
    assert stream.send(0) == [2] * 40


def test_delayed_write_to_the_view_is_corrected(trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch) -> None:
    writes = []
    spy(monkeypatch, WriteService, "write_table_rows", lambda *arguments: writes.append(arguments))
    stream = Stream(trial, sql)
    service, blocks, _ = writes[-1]
    stream.send()
    with monkeypatch.context() as patch:
        patch.setattr(ChangeTracker, "is_from_claimant", lambda *_: False)
        trial.run(service.write_table_rows(blocks, trial.nodes[1].context.write_deadline(), compared=False))
    assert stored(sql)[0][2] == 2
    assert stream.send(0) == [3] * 40


def test_rows_that_a_ttl_has_hidden_return_to_the_window(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={120 * MINUTE}")
    stream, computed_rows = Stream(trial, sql), RollupReads.computed_rows

    async def read_with_wrong_clock(*arguments: Any) -> Any:
        monkeypatch.undo()
        advance_clocks(trial, 96 * MINUTE)
        rows = await computed_rows(*arguments)
        advance_clocks(trial, -96 * MINUTE)
        return rows

    monkeypatch.setattr(RollupReads, "computed_rows", read_with_wrong_clock)
    insert(sql, [(stream.at(6), "m00", 4)])
    stream.send()
    assert stream.send()[:2] == [8, 4]


def test_dropped_view_frees_its_states(trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch) -> None:
    caches = []
    spy(monkeypatch, SliceWriter, "__init__", lambda _, services, *__: caches.append(services.states))
    Stream(trial, sql)
    assert caches[0].bytes
    sql("DROP MATERIALIZED VIEW hourly")
    trial.until(lambda: not caches[0].bytes)
