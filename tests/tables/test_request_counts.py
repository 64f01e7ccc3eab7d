"""Queries over large tables reach the data groups as few requests, and return what the plain plan does."""

import random
from collections.abc import Iterator
from typing import Any

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.read.statement_reads import StatementReads
from iotdb_cluster.meta.records import Loss
from iotdb_cluster.meta.state import MetaState
from iotdb_cluster.query.requests import Aggregate, Latest, ListTableDevices, PointRequest, ReadPages
from tests.support.fast_path import set_fast_path
from tests.support.memory_tables import MemoryTables
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, TAG, SqlSession

DAY = 86_400_000
WEEK = 7 * DAY
WEEKS = 4
DEVICES = 120
COLUMNS = [("site", ClientType.STRING, TAG), ("device", ClientType.STRING, TAG), ("v", ClientType.INT64, FIELD)]


class Fleet:
    """A table on two nodes with late, replaced and deleted rows, and a model of it. `sent` has the latest requests."""

    def __init__(self, trial: Trial) -> None:
        self.sql = SqlSession(trial)
        self.sent: list[Any] = []
        self.sql("CREATE DATABASE plant")
        rng = random.Random(1)
        cells = {}
        for count, statement in ((1_200, "FLUSH"), (60, "FLUSH"), (60, "DELETE DEVICES FROM t WHERE device = 'd007'")):
            written = {}
            for number in rng.choices(range(DEVICES), k=count):
                time = rng.randrange(1, WEEKS * 14 - 1) * DAY // 2
                written[time, f"s{number % 3}", f"d{number:03}"] = rng.randrange(9) or None
            self.sql.insert("t", COLUMNS, [(*key, value) for key, value in written.items()])
            cells |= {key: value or cells.get(key) for key, value in written.items()}
            self.sql(statement)
        self.sql(f"DELETE FROM t WHERE time <= {DAY}")
        self.rows = [(*key, value) for key, value in cells.items() if key[0] > DAY and key[2] != "d007"]
        self._model = MemoryTables().create("t", "site STRING TAG, device STRING TAG, v INT64", self.rows)

    def requests(self, query: str) -> list[Any]:
        """Check the result of a query, and return its point requests."""
        self.sent.clear()
        assert sorted(self.sql(query), key=repr) == sorted(self._model.query(query, pushdown=False)[1], key=repr)
        return self.sent_as(PointRequest)

    def sent_as(self, kind: Any) -> list[Any]:
        return [request for request in self.sent if isinstance(request, kind)]


@pytest.fixture(scope="module")
def loaded() -> Iterator[Fleet]:
    sizes = {"memtable_flush_bytes": 64 * MIB, "log_segment_bytes": 8 * MIB, "log_bytes_max": 64 * MIB}
    with (
        pytest.MonkeyPatch.context() as patch,
        Trial(1, nodes=2, replication=1, shard_min_devices=2, partition_interval_ms=WEEK, **sizes) as trial,
    ):
        patch.setattr("iotdb_cluster.schema.device_index.PAGE_DEVICES_MAX", 32)
        yield Fleet(trial)


@pytest.fixture
def fleet(loaded: Fleet, monkeypatch: pytest.MonkeyPatch) -> Fleet:
    execute = StatementReads.execute

    def record(reads: StatementReads, request: Any) -> Any:
        loaded.sent.append(request)
        return execute(reads, request)

    monkeypatch.setattr(StatementReads, "execute", record)
    monkeypatch.setattr("iotdb_cluster.tables.scans.devices.SEARCHED_DEVICES_MIN", 10)
    set_fast_path(monkeypatch, works=False)
    loaded.sent.clear()
    return loaded


@pytest.mark.parametrize(
    "query",
    [
        "SELECT min(time), max(time), count(*) + 1 FROM t",
        f"SELECT count(v), sum(v), min(v), max(v) FROM t WHERE time BETWEEN {3 * DAY} AND {17 * DAY}",
        "SELECT date_bin(1d, time), avg(v) FROM t GROUP BY 1",
        "SELECT date_trunc('day', time, 'Asia/Kolkata'), count(*) FROM t GROUP BY 1",
        "SELECT sum(v) FROM t WHERE extract(dow FROM time) = 2",
        "SELECT min(time) FROM t",
        f"SELECT max(time) FROM t WHERE time < {9 * DAY}",
        "SELECT max(time) FROM t WHERE time < 0",
    ],
)
def test_an_aggregation_of_all_devices_is_one_request_without_their_names(fleet: Fleet, query: str) -> None:
    (request,) = fleet.requests(query)
    assert [part.is_whole_database for part in request.parts] == [True]
    assert [listing.counted_from for listing in fleet.sent_as(ListTableDevices)] == [10]


@pytest.mark.parametrize(
    "query",
    [
        "SELECT count(*) FROM t WHERE site = 's1'",
        "SELECT count(*) FROM t WHERE device > 'd050'",
        "SELECT count(DISTINCT device), count(*) FROM t",
        "SELECT max(time) FROM t GROUP BY site, device",
        "SELECT first(v), last(v) FROM t",
        "SELECT DISTINCT ON (site, device) time FROM t ORDER BY site, device, time DESC",
    ],
)
def test_devices_are_named_if_the_result_depends_on_them(fleet: Fleet, query: str) -> None:
    assert {part.is_whole_database for request in fleet.requests(query) for part in request.parts} == {False}


@pytest.mark.parametrize("long_list_min", [1, 8, 1_000])
def test_replaced_rows_count_once_although_each_source_numbers_its_own_devices(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, long_list_min: int
) -> None:
    monkeypatch.setattr("iotdb_cluster.storage.read.every_device.LONG_LIST_MIN", long_list_min)
    monkeypatch.setattr("iotdb_cluster.storage.read.every_device.NAMES_PER_LOOKUP", 3)
    assert len(fleet.requests("SELECT date_bin(1d, time), count(*), count(v), sum(v) FROM t GROUP BY 1")) == 1


def test_the_newest_windows_of_all_devices_read_only_their_times(fleet: Fleet) -> None:
    fleet.requests("SELECT date_bin(1d, time), sum(v) FROM t GROUP BY 1 ORDER BY 1 DESC LIMIT 3")
    assert [len(request.starts) for request in fleet.sent_as(Aggregate)] == [3]


def test_only_short_windows_need_the_times_of_the_first_and_last_row(fleet: Fleet) -> None:
    query = "SELECT date_bin({}, time), sum(v) FROM t WHERE site = 's1' GROUP BY 1"
    assert list(map(type, fleet.requests(query.format("1h")))) == [Aggregate]
    assert list(map(type, fleet.requests(query.format("1m")))) == [Latest, Latest, Aggregate]


@pytest.mark.parametrize(("states", "count"), [(2 * 7 * DEVICES, WEEKS), (7 * DEVICES, 2 * WEEKS)])
def test_a_large_result_is_requested_by_partition(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, states: int, count: int
) -> None:
    monkeypatch.setattr("iotdb_cluster.tables.scans.state_scans.STATES_MAX", states)
    requests = fleet.requests("SELECT device, date_bin(1d, time), sum(v) FROM t GROUP BY 1, 2")
    assert [request.span[1] - request.span[0] + 1 for request in requests] == [WEEK] * count


def test_a_small_limit_lists_a_sample_and_reads_one_device(fleet: Fleet) -> None:
    assert len(set(fleet.sql("SELECT * FROM t LIMIT 3")).intersection(fleet.rows)) == 3
    assert [listing.is_sample for listing in fleet.sent_as(ListTableDevices) if not listing.counted_from] == [True]
    assert [(len(read.parts[0].devices), read.rows_per_device) for read in fleet.sent_as(ReadPages)] == [(1, 3)]


@pytest.mark.parametrize("limit", [1, 12, 100, 900, 5_000])
@pytest.mark.parametrize("low", [0, 27 * DAY, 28 * DAY])
def test_a_limit_reads_other_devices_if_the_sample_lacks_rows(fleet: Fleet, limit: int, low: int) -> None:
    candidates = {row for row in fleet.rows if row[0] >= low}
    rows = fleet.sql(f"SELECT * FROM t WHERE time >= {low} LIMIT {limit}")
    assert len(rows) == len(candidates.intersection(rows)) == min(limit, len(candidates))


def test_a_view_is_filled_from_a_few_aggregations(fleet: Fleet) -> None:
    query = "SELECT date_bin(1h, time) AS time, site, device, max(v) AS v FROM t GROUP BY 1, 2, 3"
    fleet.sql(f"CREATE MATERIALIZED VIEW hourly AS {query}")
    fleet.sql("REFRESH MATERIALIZED VIEW hourly")
    assert WEEKS <= len(fleet.sent_as(Aggregate)) <= WEEKS + 4  # the first slices are short
    assert set(fleet.sql("SELECT * FROM hourly")) == set(fleet.rows)
    fleet.sql("DROP MATERIALIZED VIEW hourly")


@pytest.mark.parametrize(("loss_index", "lists_devices"), [(1, False), (1_000_000, True)])
def test_a_table_that_predates_an_accepted_loss_counts_only_listed_devices(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, loss_index: int, lists_devices: bool
) -> None:
    monkeypatch.setattr(MetaState, "losses", (Loss(loss_index, 1, (), 1),))
    (request,) = fleet.requests(f"SELECT count(*) + {loss_index} FROM t")
    assert [part.is_whole_database for part in request.parts] == [not lists_devices]


def test_reads_without_names_follow_new_partitions_deleted_devices_and_privileges(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("iotdb_cluster.tables.scans.devices.SEARCHED_DEVICES_MIN", 2)
    query = "SELECT date_bin(1d, time), sum(v) FROM t GROUP BY 1 ORDER BY 1"
    with Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql.insert("t", COLUMNS, [(0, "s", f"d{number}", number) for number in range(4)])
        for statement, expected in (
            ("FLUSH", [(0, 6)]),
            (f"INSERT INTO t VALUES ({3 * WEEK}, 's', 'd1', 7)", [(0, 6), (3 * WEEK, 7)]),
            ("DELETE DEVICES FROM t WHERE device = 'd1'", [(0, 5)]),
            ("INSERT INTO t VALUES (1, 's', 'd1', 10)", [(0, 15)]),
        ):
            sql(statement)
            assert [sql(query) for _ in range(3)] == [expected] * 3  # a repeated result may be cached
        sql("CREATE USER anna 'secret-1234'")
        anna = SqlSession(trial, user="anna")
        sql("GRANT SELECT ON plant.t TO USER anna")
        assert anna(query) == [(0, 15)]
        assert ("  Devices selected: all, without listing them",) in anna(f"EXPLAIN ANALYZE {query}")
        sql("REVOKE SELECT ON plant.t FROM USER anna")
        with pytest.raises(CallerError, match="SELECT"):
            anna(query)
