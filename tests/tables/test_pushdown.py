"""Fragments and early stops on simulated nodes, against results that plain Python computes from the written rows."""

import asyncio
import random
import statistics
from collections import defaultdict
from itertools import pairwise
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.storage.read import device_scan
from iotdb_cluster.table_sql.execute import fragment_execution, inputs
from iotdb_cluster.tables.scans import fragment_scans, state_scans
from iotdb_cluster.tables.scans.fragments import FragmentConditions
from tests.support.counter_model import plain_step
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, TAG, SqlSession

HOUR, DAY, WEEKS = 3_600_000, 86_400_000, 6
COLUMNS = [("site", ClientType.STRING, TAG), ("unit", ClientType.STRING, TAG)]
COLUMNS += [("a", ClientType.INT64, FIELD), ("b", ClientType.DOUBLE, FIELD)]


def fill(sql):
    """Write flushed, deleted, late and overwritten rows. Return the live (time, site, unit, a, b), sorted."""
    rng, cells = random.Random(1), {}
    sql("CREATE DATABASE plant")
    for count in (900, 200):
        keys = {(rng.randrange(WEEKS * 42) * 4 * HOUR, rng.choice("nsw"), rng.choice("1234")) for _ in range(count)}
        rows = [(*key, rng.randrange(100), rng.choice((None, 0.5, 1.25, -3.0))) for key in sorted(keys)]
        sql.insert("m", COLUMNS, rows)
        for *key, a, b in rows:
            cells[*key] = a, cells.get(tuple(key), (0, None))[1] if b is None else b
        if count > 200:
            sql("FLUSH")
            sql(f"DELETE FROM m WHERE site = 'n' AND time >= {38 * DAY}")
            cells = {key: values for key, values in cells.items() if key[1] != "n" or key[0] < 38 * DAY}
    return [(*key, *cells[key]) for key in sorted(cells)]


def grouped(pairs, *functions):
    groups = defaultdict(list)
    for key, value in pairs:
        groups[key].append(value)
    return [(*key, *(function(groups[key]) for function in functions)) for key in sorted(groups)]


def full_scans(rows):
    products = [((site,), a * b) for _, site, _, a, b in rows if b is not None]
    return {
        "SELECT site, sum(a * b), count(a * b), stddev(a * b) FROM m GROUP BY 1 ORDER BY 1": grouped(
            products, sum, len, lambda values: pytest.approx(statistics.stdev(values))
        ),
        "SELECT time, a % 3, count(*), max(unit || site) FROM m WHERE a > 9 GROUP BY 1, 2 ORDER BY 1, 2": grouped(
            [((time, a % 3), unit + site) for time, site, unit, a, _ in rows if a > 9], len, max
        ),
        "SELECT time, site, unit, a, b FROM m WHERE b IS NULL OR site = 's' ORDER BY 1, 2, 3": [
            row for row in rows if row[4] is None or row[1] == "s"
        ],
        "SELECT unit, date_bin(1d, time), sum(a) FROM m GROUP BY 1, 2 ORDER BY 1, 2": grouped(
            [((unit, time - time % DAY), a) for time, _, unit, a, _ in rows], sum
        ),
        "SELECT count(DISTINCT a), last(a + 1) FROM m WHERE a < 50": [
            (len({row[3] for row in rows if row[3] < 50}), max((row[0], row[3] + 1) for row in rows if row[3] < 50)[1])
        ],
        "SELECT count(*) FROM m WHERE a + 1 > 0 AND 1 = 0": [(0,)],
        "SELECT site, median(a) FROM m GROUP BY 1 ORDER BY 1": grouped(
            [((site,), a) for _, site, _, a, _ in rows], statistics.median
        ),
        "SELECT median(a) FROM m": [(statistics.median(row[3] for row in rows),)],
        **counter_steps(rows),
    }


def counter_steps(rows):
    steps = [
        (time, site, unit, plain_step(previous, a))
        for site, unit, readings in grouped([(row[1:3], (row[0], row[3])) for row in rows if row[4] is not None], list)
        for (_, previous), (time, a) in pairwise(readings)
    ]
    source = "(SELECT time, site, unit, counter_diff(a, strict => false) AS step FROM m WHERE b IS NOT NULL)"
    return {
        "SELECT unit, increase(a, strict => false) FILTER (WHERE b IS NOT NULL) FROM m GROUP BY 1 ORDER BY 1": grouped(
            [((unit,), step) for _, _, unit, step in steps], sum
        ),
        f"SELECT time, sum(step), count(*), max(unit) FROM {source} WHERE step > 0 GROUP BY 1 ORDER BY 1": grouped(
            [((time,), (unit, step)) for time, _, unit, step in steps if step > 0],
            lambda pairs: sum(step for _, step in pairs),
            len,
            lambda pairs: max(pairs)[0],
        ),
        f"SELECT * FROM {source} WHERE step > 3 ORDER BY 1, 2, 3": sorted(row for row in steps if row[3] > 3),
    }


def early_stops(rows):
    newest = sorted(rows, key=lambda row: -row[0])
    days = [((time - time % DAY,), a) for time, _, _, a, _ in rows]
    all_columns = "SELECT time, site, unit, a, b FROM m"
    return {
        f"{all_columns} ORDER BY time DESC, site, unit LIMIT 7 OFFSET 30": newest[30:37],
        f"{all_columns} ORDER BY time, site, unit LIMIT 2": rows[:2],
        f"{all_columns} WHERE a > 80 ORDER BY time DESC, site, unit LIMIT 9": [r for r in newest if r[3] > 80][:9],
        "SELECT date_bin(1d, time), sum(a) FROM m GROUP BY 1 ORDER BY 1 DESC LIMIT 3": grouped(days, sum)[:-4:-1],
        "SELECT date_bin(1d, time), sum(a) FROM m WHERE a > 9 GROUP BY 1 ORDER BY 1 LIMIT 2": grouped(
            [(day, a) for day, a in days if a > 9], sum
        )[:2],
        f"SELECT date_bin(1h, time), last(a) FROM m WHERE time < {20 * DAY} GROUP BY 1 ORDER BY 1 DESC LIMIT 4": (
            grouped([((row[0],), row[3]) for row in rows if row[0] < 20 * DAY], max)[:-5:-1]
        ),
        "SELECT DISTINCT site FROM m ORDER BY 1": [("n",), ("s",), ("w",)],
        "SELECT min(time), max(time) FROM m": [(rows[0][0], rows[-1][0])],
    }


@pytest.fixture(scope="module")
def plant():
    with Trial(1, nodes=3, replication=1, partition_interval_ms=7 * DAY) as trial:
        sql = SqlSession(trial)
        yield trial, sql, fill(sql)


def test_concurrent_queries_through_all_nodes_match_the_model(plant):
    trial, _, rows = plant
    expected = full_scans(rows)

    async def run_all():
        return await asyncio.gather(*(SqlSession(trial, n % 3 + 1).rows(text) for n, text in enumerate(expected)))

    assert trial.run(run_all()) == list(expected.values())


@pytest.mark.slow
def test_results_larger_than_a_response_are_continued(plant, monkeypatch):
    _, sql, rows = plant
    for name, value in {"GROUPS_BYTES_MAX": 1, "SCAN_BATCH_BYTES": 1, "CHUNK_DEVICES_MAX": 10}.items():
        monkeypatch.setattr(fragment_scans, name, value)
    for name, value in {"RESPONSE_BYTES_MIN": 1_200, "RUN_ROWS_FIRST": 50, "PAGED_GROUPS_FIRST": 100}.items():
        monkeypatch.setattr(fragment_execution, name, value)
    monkeypatch.setattr(state_scans, "STATES_MAX", 200)
    monkeypatch.setattr(state_scans, "CHUNK_DEVICES_MAX", 4)
    monkeypatch.setattr("iotdb_cluster.query.devices.sets.CHUNK_GROWTH_MAX", 1)
    with patch.object(fragment_scans, "FragmentRequest", wraps=fragment_scans.FragmentRequest) as requests:
        for text, expected in full_scans(rows).items():
            assert sql(text) == expected, text
    assert {call.args[0].is_grouped for call in requests.call_args_list if call.args[-1]} == {False, True}


def test_requests_with_small_responses_have_more_devices(plant, monkeypatch):
    _, sql, rows = plant
    monkeypatch.setattr(fragment_scans, "CHUNK_DEVICES_MAX", 2)
    monkeypatch.setattr("iotdb_cluster.query.devices.sets.CHUNK_GROWTH_MAX", 4)
    with patch.object(fragment_scans, "RunFragment", wraps=fragment_scans.RunFragment) as requests:
        assert sql("SELECT a % 5, count(*) FROM m WHERE a > 7 GROUP BY 1 ORDER BY 1") == grouped(
            [((row[3] % 5,), row) for row in rows if row[3] > 7], len
        )
    sizes = [sum(len(part.devices) for part in call.args[0]) for call in requests.call_args_list]
    assert sizes[-3:] == [2, 6, 4]


@pytest.mark.parametrize("small_input", [FragmentConditions(cost_max=100), FragmentConditions(shards_max=WEEKS - 1)])
def test_early_stops_match_the_model_and_skip_shards(plant, monkeypatch, small_input):
    _, sql, rows = plant
    monkeypatch.setattr(inputs, "SMALL_INPUT", small_input)
    for text, expected in early_stops(rows).items():
        assert sql(text) == expected, text
        (shards,) = [line for (line,) in sql(f"EXPLAIN ANALYZE {text}") if line.startswith("Shards:")]
        read, skipped = (int(word) for word in shards.split() if word.isdigit())
        assert read <= skipped, text


@pytest.mark.parametrize("where", ["", "WHERE a > 0"])
def test_a_stray_future_row_does_not_widen_the_search_for_the_newest_rows(plant, monkeypatch, where):
    _, sql, _ = plant
    monkeypatch.setattr(inputs, "SMALL_INPUT", FragmentConditions(cost_max=300))
    rows = [(day * DAY, "n", str(unit), 1, None) for day in range(40) for unit in range(20)]
    sql.insert("stray", COLUMNS, [*rows, (9_000 * DAY, "n", "0", 1, None)])
    text = f"SELECT time FROM stray {where} ORDER BY time DESC LIMIT 10"
    assert sql(text) == [(9_000 * DAY,)] + [(39 * DAY,)] * 9
    assert ("  Rows read: 21",) in sql(f"EXPLAIN ANALYZE {text}")


def test_a_filtered_limit_on_few_rows_needs_one_request(plant):
    _, sql, rows = plant
    for text, expected in early_stops(rows).items():
        with patch.object(fragment_scans, "FragmentRequest", wraps=fragment_scans.FragmentRequest) as requests:
            assert sql(text) == expected, text
        assert requests.call_count == ("WHERE a >" in text), text


def test_only_a_scan_with_about_one_group_per_row_is_grouped_at_the_coordinator(plant, monkeypatch):
    _, sql, rows = plant
    monkeypatch.setattr(fragment_execution, "SAMPLE_ROWS", 40)
    fine, coarse = (f"SELECT {key}, sum(a + 1) FROM m WHERE a > 3 GROUP BY 1" for key in ("time + a", "a % 2"))
    expected = grouped([((time + a,), a + 1) for time, _, _, a, _ in rows if a > 3], sum)
    expected += grouped([((a % 2,), a + 1) for _, _, _, a, _ in rows if a > 3], sum)
    with patch.object(fragment_scans, "FragmentRequest", wraps=fragment_scans.FragmentRequest) as requests:
        assert sorted(sql(f"{fine} UNION ALL {coarse}")) == sorted(expected)
    assert [call.args[0].is_grouped for call in requests.call_args_list] == [True, True, False, True]
    assert sorted(sql(coarse)) == expected[-2:]
    for text, expected in full_scans(rows).items():
        assert sql(text) == expected, text


def test_fragments_tell_hundreds_of_groups_apart(plant, monkeypatch):
    monkeypatch.setattr(device_scan, "UNCACHED_ROWS_MIN", 1)
    sql = SqlSession(plant[0])
    days = 0, 1, 2, 8, 9, 10
    rows = [(day * DAY, site, f"{n:03}", n * day, 0.5) for day in days for site in "ns" for n in range(300)]
    sql.insert("many", COLUMNS, rows)
    sql("FLUSH")
    for call, factor in (("sum(a * b)", sum(days)), ("increase(a)", 2 * days[-1])):
        expected = [(f"{n:03}", n * factor) for n in range(300)]
        assert sql(f"SELECT unit, {call} FROM many GROUP BY 1 ORDER BY 1") == expected


def test_a_repeated_device_filter_sees_new_devices_and_attributes(plant):
    _, sql, _ = plant
    sql("CREATE TABLE pumps (k TAG, model ATTRIBUTE, v INT32)")
    for change, count in (
        ("INSERT INTO pumps VALUES (1, 'b', 'A1', 1), (1, 'c', 'B1', 1)", 1),
        ("INSERT INTO pumps VALUES (1, 'a', 'A2', 1)", 2),
        ("UPDATE pumps SET model = 'A3' WHERE k = 'c'", 3),
    ):
        sql(change)
        assert [sql("SELECT count(*) FROM pumps WHERE model LIKE 'A%'") for _ in range(2)] == [[(count,)]] * 2


def test_conditions_on_grouped_tags_exclude_devices_before_they_are_aggregated(plant):
    _, sql, _ = plant
    sql("CREATE TABLE ratios (k TAG, v INT32)")
    sql("INSERT INTO ratios VALUES (1, 'a', 0), (1, 'b', 2), (2, 'b', 5), (1, 'c', 10)")
    ratios = "SELECT k, sum(10 / v) AS total FROM ratios GROUP BY k"
    for text, expected in {
        f"{ratios} HAVING k > 'a' AND count(*) > 1": [("b", 7)],
        f"SELECT total FROM ({ratios}) WHERE k = 'c'": [(1,)],
        "SELECT k FROM ratios GROUP BY k HAVING k = 'a' OR max(v) > 5 ORDER BY k": [("a",), ("c",)],
        "SELECT sum(diff(v)) FROM ratios GROUP BY k HAVING k > 'a' ORDER BY k": [(3,), (None,)],
        "SELECT n FROM (SELECT k, diff(sum(v)) AS n FROM ratios GROUP BY k) WHERE k = 'c'": [(None,)],
        "SELECT n FROM (SELECT k, lag(sum(v)) OVER (ORDER BY k) AS n FROM ratios GROUP BY k) WHERE k = 'c'": [(7,)],
        "SELECT n FROM (SELECT k, count(*) OVER () AS n FROM ratios GROUP BY k) WHERE k = 'c'": [(3,)],
        "SELECT k FROM (SELECT k FROM ratios GROUP BY k ORDER BY k LIMIT 2) WHERE k > 'a'": [("b",)],
    }.items():
        assert sql(text) == expected, text


def test_pushed_down_query_errors_and_memory_limits_reach_client(plant):
    trial, sql, _ = plant
    with pytest.raises(CallerError, match="division by zero"):
        sql("SELECT sum(1 / a) FROM m")
    sql.insert("notes", COLUMNS[:3:2], [(time, "n", time) for time in range(2_048)])
    sql("ALTER TABLE notes ADD COLUMN note ATTRIBUTE")
    sql(f"UPDATE notes SET note = '{'x' * 8_000}'")
    copies = " + ".join(f"length(concat(note, CAST(a + {number} AS STRING)))" for number in range(20))
    with pytest.raises(CallerError, match="memory for the strings that it computes"):
        sql(f"SELECT sum({copies}) FROM notes")
    trial.until(lambda: not any(node.context.query_budget.reserved_bytes for node in trial.nodes.values()))


@pytest.mark.parametrize(("expression", "code"), [("(a + 2) * 9223372036854775807", 750), ("1 / (a % 1)", 751)])
def test_an_error_at_a_data_group_has_the_same_status_through_every_node(plant, expression, code):
    trial, _, _ = plant
    for node in trial.nodes:
        with pytest.raises(CallerError) as caught:
            SqlSession(trial, node)(f"SELECT sum({expression}) FROM m WHERE time < {DAY}")
        assert caught.value.detailed_code == code
