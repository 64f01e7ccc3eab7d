"""Queries list only the devices with rows in their range, page by page, and survive the deletion of devices."""

import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.common.cache import cache_statistics
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.read.statement_reads import StatementReads
from iotdb_cluster.query.requests import Scan
from iotdb_cluster.storage import tombstones
from iotdb_cluster.tables.scans import devices as listings
from tests.simulator.nodes import small_groups
from tests.support.fast_path import set_fast_path
from tests.support.packed_names import pack_all_names
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import ATTRIBUTE, FIELD, TAG, SqlSession

STRING = ClientType.STRING
COLUMNS = [("site", STRING, TAG), ("k", STRING, TAG), ("a", STRING, ATTRIBUTE), ("v", ClientType.INT64, FIELD)]
SITES = ["s", "s-1", "s.1", "t #+", "ü"]
KEYS = [*SITES, "", "n", "*", *(f"k{number}" for number in range(6))]


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    sizes = {"memtable_flush_bytes": 64 * MIB, "log_segment_bytes": 8 * MIB, "log_bytes_max": 64 * MIB}
    with Trial(1, nodes=2, replication=1, shard_min_devices=2, **sizes) as trial:
        yield trial


@pytest.fixture(params=["strings", "packed"])
def sql(trial: Trial, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Iterator[SqlSession]:
    if request.param == "packed":
        pack_all_names(monkeypatch)
    monkeypatch.setattr(listings, "SEARCHED_DEVICES_MIN", 10)
    monkeypatch.setattr(listings, "NAMED_DEVICES_MAX", 3)
    monkeypatch.setattr("iotdb_cluster.schema.device_index.PAGE_DEVICES_MAX", 64)
    monkeypatch.setattr("iotdb_cluster.coordinator.read.table_listings.LISTING_PAGE_CHARS", 500)
    monkeypatch.setattr("iotdb_cluster.cluster.serving.census.PAGE_CHARS", 50)
    monkeypatch.setattr("iotdb_cluster.tables.scans.row_scans.FIRST_DEVICES", 2)
    sql = SqlSession(trial)
    sql("CREATE DATABASE plant")
    yield sql
    sql("DROP DATABASE plant")


def churn(count: int, padding: str = "") -> list[tuple[Any, ...]]:
    """Return rows of short-lived devices. Every tenth device has enough rows for a row group."""
    return [
        (10 * number + tick, ("s", "s-1", "t")[number % 3], f"k{number:03}{padding}", f"a{number % 7}", number)
        for number in range(count)
        for tick in range(1 if number % 10 else 8)
    ]


def test_a_query_lists_the_devices_with_rows_in_its_range(sql: SqlSession, monkeypatch: pytest.MonkeyPatch) -> None:
    rows, listed, joined = churn(300), [], listings.DevicePages.build

    def recording(*arguments: Any) -> Any:
        listed.append(joined(*arguments))
        return listed[-1]

    def check() -> None:
        for low, high in ((900, 1_099), (2_950, 9_000), (5_000, 6_000)):
            expected = [row for row in rows if low <= row[0] <= high]
            query = f"SELECT time, site, k, a, v FROM m WHERE time BETWEEN {low} AND {high}"
            assert sorted(sql(query)) == expected
            assert len(listed[-1]) == len({row[2] for row in expected})
            assert sorted(sql(f"{query} AND site = 's'")) == [row for row in expected if row[1] == "s"]
        assert sql("SELECT sum(v) FROM m WHERE site IN ('s', 's-1') AND a <> 'a0'") == [
            (sum(row[4] for row in rows if row[1] != "t" and row[3] != "a0"),)
        ]

    monkeypatch.setattr(listings.DevicePages, "build", recording)
    sql.insert("m", COLUMNS, rows)
    sql("DELETE FROM m WHERE k = 'k095'")
    rows = [row for row in rows if row[2] != "k095"]
    check()
    with small_groups():
        sql("FLUSH")
    check()
    sql("DELETE FROM m WHERE time >= 903 AND time < 1030")
    rows = [row for row in rows if not 903 <= row[0] < 1_030]
    check()


def test_a_query_lists_only_the_devices_with_the_values_of_a_later_tag(
    sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    listed, build = [], listings.DevicePages.build
    monkeypatch.setattr(listings.DevicePages, "build", lambda *args: listed.append(build(*args)) or listed[-1])
    values = ["k1", "k10", "k1.x", "k1+", "ü", "", "s", "common"]
    rows = churn(300) + [(5, site, k, "a", 1) for site in ("s", "k1", None) for k in (*values, None)]
    rows += [(5, f"site{number}", "common", "a", 1) for number in range(100)]
    sql.insert("m", COLUMNS, rows)

    def devices_listed_for(*wanted: str) -> int:
        found = sql(f"SELECT time, site, k, a, v FROM m WHERE k IN ({', '.join(map(repr, wanted))})")
        assert Counter(found) == Counter(row for row in rows if row[2] in wanted)
        return len(listed[-1])

    for _ in range(2):  # the second time, the index is complete and the lists are cached
        assert [devices_listed_for(value) for value in ("k10", "k1.x", "k1+", "ü", "", "k007", "k")] == [3] * 5 + [1, 0]
        assert devices_listed_for("k1", "k299") == 4
        assert devices_listed_for("common") in (
            103,
            427,
        )  # if they take several pages, all devices with rows may be listed
    sql.insert("m", COLUMNS, added := [(6, "u", "k007", "a", 2)])
    rows += added
    assert devices_listed_for("k007") == 2


@pytest.mark.slow
def test_queries_over_all_devices_share_lookups_while_devices_arrive(
    sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("iotdb_cluster.storage.rows.name_lists.SHARED_TEXT_BYTES_MIN", 0)
    monkeypatch.setattr("iotdb_cluster.coordinator.read.point_routing.REPEATED_DEVICES_MIN", 1)
    for module in ("state_scans", "fragment_scans"):
        monkeypatch.setattr(f"iotdb_cluster.tables.scans.{module}.CHUNK_DEVICES_MAX", 40)
    day, cells = 86_400_000, {}

    def write(numbers: range, offset: int) -> None:
        rows = [((n // 10 + tick) * day, f"s{n % 3}", f"k{n}", "a", n + offset) for n in numbers for tick in (0, 2)]
        sql.insert("m", COLUMNS, rows)
        cells.update({row[:3]: row[4] for row in rows})

    def check(repeat: int = 0) -> None:
        days, large, newest = Counter[int](), Counter[str](), {}
        for (time, site, k), value in sorted(cells.items()):
            days[time] += value
            large[site] += value > 50
            newest[k] = value
        recent = f"time > {-1 - repeat}"
        assert dict(sql(f"SELECT date_bin(1d, time), sum(v) FROM m WHERE {recent} GROUP BY 1")) == days
        assert dict(sql(f"SELECT site, count(*) FROM m WHERE {recent} AND v > 50 GROUP BY 1")) == large
        assert dict(sql(f"SELECT k, last(v) FROM m WHERE {recent} GROUP BY 1")) == newest

    write(range(0, 400, 2), 0)
    check()
    write(range(1, 100, 2), 0)
    check()
    sql("FLUSH")
    check()
    before = cache_statistics()["device_numbers"]
    check(repeat=1)
    after = cache_statistics()["device_numbers"]
    assert (after.hits > before.hits, after.misses) == (True, before.misses)
    for first in (0, 70, 77):  # the lists stay the same, and the memtables get more of their devices
        write(range(first, first + 7), 1_000)
        check()
    sql("DELETE DEVICES FROM m WHERE k = 'k72'")
    cells = {key: value for key, value in cells.items() if key[2] != "k72"}
    check()


@pytest.mark.parametrize("sql", ["strings"], indirect=True)
def test_device_lists_count_against_query_memory_budget(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    sql.insert("m", COLUMNS, churn(300, "x" * 15_000))
    monkeypatch.setattr(trial.nodes[1].context.settings, "query_memory_bytes", 4 * MIB)
    with pytest.raises(CallerError, match="memory for the devices of a table"):
        sql("SELECT count(site) FROM m")
    assert sql("SELECT count(site) FROM m WHERE time >= 2950") == [(5,)]
    assert sql("COUNT DEVICES FROM m") == [(300,)]


def test_show_update_and_delete_devices_process_all_pages(sql: SqlSession) -> None:
    sql.insert("m", COLUMNS, rows := churn(200))
    devices = sql("SHOW DEVICES FROM m")
    assert sorted(devices) == sorted({row[1:4] for row in rows})
    others = [device for device in devices if device[2] != "a1"]
    assert sql("SHOW DEVICES FROM m WHERE a <> 'a1' OFFSET 70 LIMIT 80") == others[70:150]
    sql("UPDATE m SET a = 'gone' WHERE a = 'a1'")
    assert sql("COUNT DEVICES FROM m WHERE a <> 'gone'") == [(len(others),)]
    assert sql("DELETE DEVICES FROM m WHERE a = 'gone'") == [(str(200 - len(others)),)]
    assert sql("SHOW DEVICES FROM m") == others


def device_condition(rng: random.Random, depth: int = 2) -> tuple[str, Callable[[Any], bool]]:
    """Return a condition on the labels (site, k, a), and its model. No null is negated, so it counts as false."""
    if depth and rng.random() < 0.7:
        (left, first), (right, second) = device_condition(rng, depth - 1), device_condition(rng, depth - 1)
        word, combine = rng.choice([("AND", all), ("AND", all), ("OR", any)])
        text = f"{left} {word} {right}"
        return text if word == "AND" else f"({text})", lambda device: combine([first(device), second(device)])
    site, keys = rng.choice(SITES), rng.sample(KEYS, 4)
    return rng.choice([
        (f"site = '{site}'", lambda device: device[0] == site),
        (f"'{keys[0]}' = k", lambda device: device[1] == keys[0]),
        (f"k IN {tuple(keys)}", lambda device: device[1] in keys),
        (f"NOT k IN {tuple(keys)}", lambda device: device[1] not in (*keys, None)),
        ("k IS NULL", lambda device: device[1] is None),
        ('k = "site"', lambda device: device[1] is not None and device[1] == device[0]),
        (f"site < '{site}'", lambda device: device[0] is not None and device[0] < site),
        ("a = 'a1'", lambda device: device[2] == "a1"),
    ])  # fmt: skip


@pytest.mark.parametrize("sql", ["strings"], indirect=True)
@pytest.mark.parametrize("values_max", [0, 1_000], ids=["without the index", "with the index"])
def test_statements_select_the_devices_of_a_model(
    sql: SqlSession, monkeypatch: pytest.MonkeyPatch, values_max: int
) -> None:
    monkeypatch.setattr(listings, "SEARCHED_VALUES_MAX", values_max)
    monkeypatch.setattr("iotdb_cluster.schema.view.DEVICES_PER_LOOKUP", 1)
    monkeypatch.setattr("iotdb_cluster.coordinator.tables.steps.DEVICES_PER_DELETE", 15)
    rng = random.Random(3)
    notes = {(site, k): f"a{rng.randrange(3)}" for site in (*SITES, None) for k in (*KEYS, None)}
    for time in 1, 2:  # one row is in a file, and one in memory
        sql("FLUSH")
        sql.insert("m", COLUMNS, [(time, *tags, note, time) for tags, note in notes.items()])

    def rows_of(devices: Iterable[Any], where: str = "true") -> None:
        expected = Counter((time, *tags, notes[tags]) for tags in devices for time in (1, 2))
        assert Counter(sql(f"SELECT v, site, k, a FROM m WHERE {where}")) == expected, where

    for step in range(16):
        where, holds = device_condition(rng)
        selected = [tags for tags, note in notes.items() if holds((*tags, note))]
        rows_of(selected, where)
        assert sql(f"COUNT DEVICES FROM m WHERE {where}") == [(len(selected),)], where
        if step % 2:
            sql(f"UPDATE m SET a = 'a{step % 3}' WHERE {where}")
            notes |= dict.fromkeys(selected, f"a{step % 3}")
        elif selected:
            assert sql(f"DELETE DEVICES FROM m WHERE {where} AND a <> ''") == [(str(len(selected)),)]
            rows_of(notes.keys() - set(selected))
            sql(f"UNDO {max(row[0] for row in sql('SHOW UNDO'))}")
        rows_of(notes)


@pytest.mark.parametrize("sql", ["strings"], indirect=True)
def test_statements_on_devices_neither_list_others_nor_compile_their_names(sql: SqlSession) -> None:
    sql.insert("m", COLUMNS, churn(200))
    with patch.object(listings.DevicePages, "add", autospec=True, side_effect=listings.DevicePages.add) as add:
        sql("UPDATE m SET a = 'x' WHERE k = 'k007' AND a <> 'y'")
    assert [len(call.args[1].devices) for call in add.call_args_list] == [1]
    with patch.object(tombstones, "re") as expressions:
        assert sql("DELETE DEVICES FROM m WHERE k < 'k150'") == [("150",)]
        assert sql("SELECT count(DISTINCT k) FROM m") == [(50,)]
    assert expressions.mock_calls == []


def interfere(monkeypatch: pytest.MonkeyPatch, session: SqlSession, statements: list[list[str]]) -> None:
    """Execute the next statements before each read of points, and allow no second plan, as for an open result."""
    read = StatementReads.execute

    async def interrupted(self: StatementReads, request: Any) -> Any:
        for statement in statements.pop(0) if statements and isinstance(request, Scan) else ():
            await session.rows(statement)
        return await read(self, request)

    monkeypatch.setattr(StatementReads, "execute", interrupted)
    monkeypatch.setattr("iotdb_cluster.coordinator.read.queries.REPLANS_MAX", 1)


def test_deleting_devices_does_not_fail_a_query(trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch) -> None:
    sql.insert("m", COLUMNS, rows := churn(30))
    statements = [[f"DELETE DEVICES FROM m WHERE k = '{tag}'"] for tag in ("k003", "k002", "k005")]
    interfere(monkeypatch, SqlSession(trial, 2), statements)
    expected = [row for row in rows if row[1] != "t" and row[2] != "k003"]
    assert sorted(sql("SELECT time, site, k, a, v FROM m WHERE site <> 't'")) == expected
    assert not statements
    statements.append(["ALTER TABLE m DROP COLUMN v", "PURGE UNDO"])
    with pytest.raises(CallerError, match="run the query again"):
        sql("SELECT v FROM m")


def test_a_tree_query_fails_only_if_its_series_changes_type(trial: Trial, monkeypatch: pytest.MonkeyPatch) -> None:
    tree = SqlSession(trial, tables=False)
    set_fast_path(monkeypatch, works=False)
    for device in "ab":
        tree(f"CREATE TIMESERIES root.t.{device}.s INT32")
        tree(f"INSERT INTO root.t.{device} (time, s) VALUES (1, 7)")
    recreation = ["DELETE TIMESERIES root.t.a.s", "CREATE TIMESERIES root.t.a.s DATE"]
    interfere(monkeypatch, SqlSession(trial, 2, tables=False), [["DELETE TIMESERIES root.t.b.s"], recreation])
    assert tree("SELECT s FROM root.t.a") == [(7,)]
    with pytest.raises(CallerError, match="run the query again"):
        tree("SELECT s FROM root.t.a WHERE time > 0")
