"""Tests how lines map to tables and columns: retention policies, name conflicts, type changes and upgrades."""

import asyncio
from collections.abc import Iterator
from unittest.mock import Mock, patch

import pytest

from iotdb_cluster.cli.import_export.line_tables import LineTables
from iotdb_cluster.meta import MetaState
from iotdb_cluster.meta.levels import features_at
from iotdb_cluster.tables.line_protocol.counters import LineCounters
from iotdb_cluster.tables.line_protocol.lines import Rejections
from iotdb_cluster.tables.line_protocol.parser import LineTimeRules, parse
from tests.support.line_protocol import DAY_NS, rejected_lines, send
from tests.support.simulated_backups import SETTINGS, files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


@pytest.fixture(scope="module")
def cluster() -> Iterator[Trial]:
    with Trial(1, nodes=2, replication=1) as trial:
        yield trial


@pytest.fixture
def trial(cluster: Trial) -> Iterator[Trial]:
    yield cluster
    SqlSession(cluster)("DROP DATABASE plant")


def contents(trial: Trial, database: str = "plant") -> dict[str, list[dict]]:
    """Return the rows of each table in time order, without their times and nulls."""
    sql, tables = SqlSession(trial), {}
    for table, *_ in sql(f'SHOW TABLES FROM "{database}"'):
        names = [row[0] for row in sql(f'DESC "{database}"."{table}"')][1:]
        rows = sql(f'SELECT * FROM "{database}"."{table}" ORDER BY 1, 2')
        tables[table] = [
            {key: cell for key, cell in zip(names, row[1:], strict=True) if cell is not None} for row in rows
        ]
    return tables


def influxql(trial: Trial, text: str) -> list[dict]:
    sql = SqlSession(trial)
    return trial.run(sql.service.handler.execute_influxql(sql.session, text, ""))


def test_retention_policies_and_case_variants_get_separate_tables(trial: Trial) -> None:
    buckets = {
        "plant/raw": "m",
        "plant/hourly": "m__hourly",
        "plant/Hourly": "m__hourly__2",
        "Plant/raw": "m__2",
        "plant": "m__autogen",
    }
    for node in 1, 2:
        assert not any(send(trial, node, f'm v="{bucket}" 0', bucket) for bucket in buckets)
    assert contents(trial) == {table: [{"v": bucket}] for bucket, table in buckets.items()}


def test_retention_policy_keeps_its_table_when_default_table_is_dropped(trial: Trial) -> None:
    send(trial, 1, "m v=1 0")
    send(trial, 1, "m v=2 0\nn v=3 0", "plant/hourly")
    SqlSession(trial)("DROP TABLE m")
    send(trial, 2, "m v=4 0", "plant/hourly")
    assert contents(trial) == {"m__hourly": [{"v": 4}], "n": [{"v": 3}]}


def test_retention_policy_uses_existing_table_with_its_suffix(trial: Trial) -> None:
    for statement in "CREATE DATABASE plant", "CREATE TABLE m (v DOUBLE)", "CREATE TABLE m__hourly (v DOUBLE)":
        SqlSession(trial)(statement)
    send(trial, 1, "m v=2 0", "plant/hourly")
    send(trial, 1, "m v=1 0", "plant/raw")
    assert contents(trial) == {"m": [{"v": 1}], "m__hourly": [{"v": 2}]}


def test_concurrent_first_writes_keep_all_values(trial: Trial) -> None:
    requests = [(bucket, key) for bucket in ("plant/a", "plant/b") for key in ("m v", "m V", "M v")]

    async def write_all() -> list[list[int]]:
        writes = [
            rejected_lines(SqlSession(trial, number % 2 + 1), f"{key}={number} 0", bucket)
            for number, (bucket, key) in enumerate(requests)
        ]
        return list(await asyncio.gather(*writes))

    assert not any(trial.run(write_all()))
    assert sorted(sorted(row.values()) for (row,) in contents(trial).values()) == [[0, 1], [2], [3, 4], [5]]


def test_database_duration_applies_only_to_default_retention_policy(trial: Trial) -> None:
    influxql(trial, "CREATE DATABASE plant WITH DURATION 1d NAME raw")
    assert [send(trial, 1, "m v=1\nm v=2 0", bucket) for bucket in ("plant", "plant/raw", "plant/long")] == [
        [2],
        [2],
        [],
    ]
    assert SqlSession(trial)("SHOW TABLES") == [("m", "86400000"), ("m__long", "INF")]


def test_naming_default_retention_policy_keeps_existing_table(trial: Trial) -> None:
    send(trial, 1, "m v=1 0")
    influxql(trial, "CREATE DATABASE plant WITH NAME raw")
    send(trial, 1, "m v=2 0")
    assert contents(trial) == {"m": [{"v": 2}]}


@pytest.mark.parametrize("together", [True, False])
@pytest.mark.parametrize(
    ("lines", "rows"),
    [
        (["m,s=ok s=0i,d=1.5"], [{"s": "ok", "s__field": 0, "d": 1.5}]),
        (["m s=1", "m,s=ok s=2"], [{"s": 1}, {"s__tag": "ok", "s": 2}]),
        (['m time=5i,Time="8:00"'], [{"time__field": 5, "time__field__2": "8:00"}]),
        (["m b=3", "m B=4", "m b__2=5,B=6"], [{"b": 3}, {"b__2": 4}, {"b__2__2": 5, "b__2": 6}]),
        (["m v=1,v=2"], [{"v": 2}]),
    ],
)
def test_clashing_keys_get_their_own_columns(trial: Trial, lines: list[str], rows: list[dict], together: bool) -> None:
    monthly = [f"{line} {month * 30 * DAY_NS}" for month, line in enumerate(lines)]
    for node in 1, 2:
        assert not any(send(trial, node, body) for body in (["\n".join(monthly)] if together else monthly))
    assert contents(trial) == {"m": rows}


def test_predefined_columns_store_the_numbers_that_fit(trial: Trial) -> None:
    SqlSession(trial)("CREATE DATABASE plant")
    SqlSession(trial)("CREATE TABLE m (i INT32, n INT64, f FLOAT)")
    misfits = ["i=0.4,extra=1", "i=2147483648i", "n=1e19", "n=9007199254740993", "f=1e39", "f=16777217i"]
    fitting = ["i=1i,n=2,f=3i", "i=-2147483648,n=9007199254740993i,f=0.5"]
    body = "\n".join(f"m {fields} {day * DAY_NS}" for day, fields in enumerate(misfits + fitting))
    for _ in range(2):
        assert sorted(send(trial, 1, body)) == [1, 2, 3, 4, 5, 6]
    assert contents(trial) == {"m": [{"i": 1, "n": 2, "f": 3}, {"i": -(2**31), "n": 2**53 + 1, "f": 0.5}]}
    assert "extra" not in trial.state().tables.get("plant", "m").by_name


def test_a_rejected_line_does_not_change_the_catalog(trial: Trial) -> None:
    SqlSession(trial)("CREATE DATABASE plant WITH (TTL=86400000)")
    SqlSession(trial)("CREATE TABLE m (k TAG)")
    assert send(trial, 1, f'M,K=a V="boot" 5\nnew v=1 5\nm v="{"x" * 5_000_000}"', "plant/other") == [1, 2, 3]
    assert send(trial, 1, 'm,k=a v="boot" 5\nm,k=a v=1') == [1]
    assert contents(trial) == {"m": [{"k": "a", "v": 1}]}
    assert not trial.state().tables.get("plant", "m").has_truncated_times


def imported_names(tables: LineTables, policy: str, line: str) -> list[tuple[str, ...]]:
    (lines,) = parse(line.encode(), LineTimeRules(1, "ms", None), Rejections())
    return [
        (rows.table.table, *rows.shape.measurements) for _, rows in tables.rows("plant", policy, lines, Rejections())
    ]


@pytest.mark.parametrize("dry_run", [False, True])
def test_import_and_server_map_lines_to_same_table_and_column_names(trial: Trial, dry_run: bool) -> None:
    tables = LineTables(Mock(query=SqlSession(trial, 2)), "ms", dry_run)
    send(trial, 1, "m V=1 0", "plant/raw")
    assert imported_names(tables, "raw", "m v=2,V=3 0") == [("m", "v__2", "v")]
    assert imported_names(tables, "hourly", "m w=2 0") == [("m__hourly", "w")]
    send(trial, 1, "m W=4 0", "plant/hourly")
    assert contents(trial)["m__hourly"] == [{"w" if dry_run else "w__2": 4}]


def test_the_import_rejects_lines_whose_table_the_server_does_not_name() -> None:
    tables = LineTables(Mock(query=lambda _: []), "ms", dry_run=False)
    assert imported_names(tables, "raw", "m v=1 0") == []


def create_at_level_5(trial: Trial, definition: str) -> None:
    """Create a table of `plant` as a replay of the log of release 0.2.0 does."""
    with patch.object(MetaState, "features", features_at(5)):
        SqlSession(trial)("CREATE DATABASE plant")
        SqlSession(trial)(f"CREATE TABLE {definition}")
        trial.until(lambda: all(node.context.meta.state.tables.get("plant", "m") for node in trial.nodes.values()))


def test_lines_map_to_same_tables_and_devices_after_upgrade(trial: Trial) -> None:
    create_at_level_5(trial, "m (p TAG)")
    assert send(trial, 1, r"m,p=\\srv f\\g=1 0", "plant/raw") == []
    assert send(trial, 2, r"m,p=\\srv f\\g=2 1000000", "plant/raw") == []
    SqlSession(trial)("CREATE TABLE new (p TAG)")
    assert send(trial, 2, "new,p=\\\\srv v=1 0\nnew,p=\\srv v=2 0") == []
    assert contents(trial) == {
        "m": [{"p": r"\srv", r"f\g": 1}, {"p": r"\srv", r"f\g": 2}],
        "new": [{"p": r"\\srv", "v": 1}, {"p": r"\srv", "v": 2}],
    }
    assert trial.nodes[2].context.line_counters.counts["backslashes"] == 1


def test_legacy_backslash_escaping_can_be_disabled() -> None:
    with Trial(1, nodes=1, replication=1, influx_legacy_backslashes=False) as trial:
        create_at_level_5(trial, "m (p TAG)")
        send(trial, 1, r"m,p=\srv v=1 0")
        send(trial, 1, r"m,p=\\srv v=2 0")
        assert contents(trial) == {"m": [{"p": r"\\srv", "v": 2}, {"p": r"\srv", "v": 1}]}


def test_line_protocol_name_mapping_survives_restart_and_restore() -> None:
    with Trial(1, nodes=1, replication=1, partition_interval_ms=SETTINGS["partition_interval_ms"]) as source:
        influxql(source, 'CREATE DATABASE "home.lab" WITH NAME raw')
        send(source, 1, r"m,p=\\a v=1,V=2 0", "home.lab/raw")
        source.restart_all()
        assert not run_job(source, "backup")["failure"]
        backup = dict(files_below(source.disk(1), "/backup"))
    with target_with(backup) as target:
        assert not run_job(target, "restore")["failure"]
        send(target, 1, "m v=3 0", "home.lab/hourly")
        send(target, 1, r"m,p=\\a V=4 0", "home.lab")
        assert contents(target, "home.lab") == {"m": [{"p": r"\\a", "v": 1, "v__2": 4}], "m__hourly": [{"v": 3}]}


def test_rejected_line_finding_is_downgraded_after_an_hour_and_expires_after_a_day() -> None:
    counters = LineCounters()
    counters.add("ttl", 2, "example", 0)
    reports = [[is_problem for is_problem, _, _ in counters.findings(hours * 3_600_000)] for hours in (0, 2, 25)]
    assert reports == [[True], [False], []]
