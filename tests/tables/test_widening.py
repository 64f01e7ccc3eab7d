"""ALTER COLUMN ... SET DATA TYPE: reads, writers and materialized views against a model that has one value per cell."""

import copy
import random
from collections.abc import Iterator
from itertools import groupby, pairwise
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.cluster.replicas import MetaAccess
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.tables import definitions
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.tables.widenings import AnnouncedWidenings
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.dialects import DEFAULT_DIALECT
from iotdb_cluster.meta import MetaState
from iotdb_cluster.query.shard_reads import aggregation
from iotdb_cluster.tables.changes import SetColumnType
from tests.coordinator.corrections.test_resends import paused_after
from tests.coordinator.views.support import refreshed, refuses
from tests.server.mqtt.test_rules import Site
from tests.simulator.nodes import node_name
from tests.support.fast_path import set_fast_path
from tests.support.line_protocol import send
from tests.support.simulated_backups import SETTINGS, files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, TAG, SqlSession

WEEK_MS = SETTINGS["partition_interval_ms"]
INT32, INT64, FLOAT, DOUBLE = ClientType.INT32, ClientType.INT64, ClientType.FLOAT, ClientType.DOUBLE
WIDENINGS = {"a": [INT32, INT64, DOUBLE], "b": [FLOAT, DOUBLE]}
DEVICES = "pqrst"
WINDOW_MS = 100
WINDOW = f"date_bin({WINDOW_MS}ms, time)"
SUMMARY = "count(*), count({0}), sum({0}), min({0}), max({0}), first({0}), last({0})"


def summary(values: list[Any]) -> tuple[Any, ...]:
    """Compute `SUMMARY` from a field's values in time order."""
    known = [value for value in values if value is not None]
    results = (sum(known), min(known), max(known), known[0], known[-1]) if known else (None,) * 5
    return len(values), len(known), *results


@pytest.mark.parametrize(
    ("values", "rounded"),
    [
        ([], None),
        ([1, None, 2**53, -(2**53)], None),
        ([2**60, -(2**63), 2**53 + 2], None),
        ([2**53 + 1], 2**53 + 1),
        ([-(2**60), -(2**53) - 3, 0, 2**60], -(2**53) - 3),
        ([2**63 - 1], 2**63 - 1),
    ],
)
def test_a_widening_warns_if_it_rounds_a_stored_value(values: list[int | None], rounded: int | None) -> None:
    assert [value for value in values if value and int(float(value)) != value] == [rounded] * (rounded is not None)
    with Trial(1, nodes=1, replication=1) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE m (wh INT64)")
        for time, value in enumerate(values):
            sql.insert("m", [("wh", INT64, FIELD)], [(time, value)])
        message = "".join(sql.warnings("ALTER TABLE m ALTER COLUMN wh TYPE DOUBLE"))
        assert f"such as {rounded} to {int(float(rounded))}" in message if rounded else message == ""
        assert sql("SELECT wh FROM m ORDER BY time") == [(value and float(value),) for value in values]
        assert not sql.warnings("ALTER TABLE m ALTER COLUMN wh TYPE DOUBLE")


def test_the_warning_covers_views_and_shows_no_value_to_a_user_who_may_not_read_it() -> None:
    with Trial(1, nodes=1, replication=1) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE m (wh INT64)")
        sql(f"INSERT INTO m VALUES (1, {2**53})")
        sql(f"CREATE MATERIALIZED VIEW v AS SELECT {WINDOW}, max(wh) + 1 AS top FROM m GROUP BY 1")
        sql("REFRESH MATERIALIZED VIEW v")
        sql("CREATE USER anna 'secret'")
        sql("GRANT ALTER ON DATABASE plant TO USER anna")
        (message,) = SqlSession(trial, user="anna").warnings("ALTER TABLE m ALTER COLUMN wh TYPE DOUBLE")
        assert "rounded stored integers of 'top' in 'plant.v'. " in message


class Model:
    """The table `m` as a dictionary, with a view of its extremes and a view of that view."""

    def __init__(self, sql: SqlSession, seed: int) -> None:
        self.random = random.Random(seed)
        self.rows: dict[tuple[str, int], dict[str, Any]] = {}
        self.types = {name: kinds[:1] for name, kinds in WIDENINGS.items()}  # the current one is last
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE m (k TAG, a INT32, b FLOAT)")
        sql(f"CREATE MATERIALIZED VIEW v AS SELECT {WINDOW}, k, max(a) AS a, min(b) AS b FROM m GROUP BY 1, 2")
        sql(f"CREATE MATERIALIZED VIEW w AS SELECT date_bin({WEEK_MS}ms, time), max(a) AS a FROM v GROUP BY 1")

    def _value(self, kind: ClientType) -> Any:
        """Return a value whose sums are exact, and that usually fits no narrower type."""
        scale = {INT32: 1, INT64: 2**31, FLOAT: 0.25, DOUBLE: 1 + 2**-4}[kind]
        return None if self.random.random() < 0.2 else self.random.randrange(-1_000, 1_000) * scale

    def write(self, sql: SqlSession) -> None:
        """Write new and old rows, with the current type of each field or an earlier one."""
        rng = self.random
        kinds = {name: rng.choice([types[-1], *types]) for name, types in self.types.items()}
        start = rng.randrange(3) * WEEK_MS + rng.randrange(500)
        if rng.random() < 0.3:  # enough for row groups
            keys = [(DEVICES[0], start + offset) for offset in range(400)]
        else:
            keys = [(rng.choice(DEVICES), start + rng.randrange(60)) for _ in range(40)]
        keys += rng.sample(sorted(self.rows), min(len(self.rows), rng.choice([0, 0, 5])))
        rows = [(time, device, *map(self._value, kinds.values())) for device, time in keys]
        sql.insert("m", [("k", ClientType.STRING, TAG), *((name, kind, FIELD) for name, kind in kinds.items())], rows)
        for time, device, *values in rows:
            row = self.rows.setdefault((device, time), dict.fromkeys(kinds))
            row |= {name: value for name, value in zip(kinds, values, strict=True) if value is not None}

    def widen(self, sql: SqlSession) -> None:
        name = self.random.choice(sorted(WIDENINGS))
        kinds = WIDENINGS[name]
        if wider := kinds[kinds.index(self.types[name][-1]) + 1 :]:
            self.types[name].append(self.random.choice([wider[0], *wider]))
        sql(f"ALTER TABLE m ALTER COLUMN {name} SET DATA TYPE {self.types[name][-1].name}")

    def delete(self, sql: SqlSession) -> None:
        device, low = self.random.choice(sorted(self.rows))
        high = low + self.random.randrange(40)
        sql(f"DELETE FROM m WHERE k = '{device}' AND time >= {low} AND time <= {high}")
        self.rows = {key: row for key, row in self.rows.items() if key[0] != device or not low <= key[1] <= high}

    def run(self, trial: Trial, steps: int) -> None:
        def compact(_: SqlSession) -> None:
            SqlSession(trial, tables=False, dialect=DEFAULT_DIALECT)("FULL MERGE")
            trial.simulation.run_until(2_000)

        sql = SqlSession(trial)
        actions = [self.write, self.widen, self.delete, lambda _: sql("FLUSH"), compact]
        for _ in range(3):
            self.write(sql)
        for action in self.random.choices(actions, [8, 3, 2, 3, 1], k=steps):
            action(sql)

    def _summaries(self, name: str, key: Any) -> list[tuple[Any, ...]]:
        groups = groupby(sorted(self.rows, key=lambda row: (key(*row), row[1])), lambda row: key(*row))
        return [(*group, *summary([self.rows[row][name] for row in rows])) for group, rows in groups]

    def check(self, sql: SqlSession) -> None:
        assert [row[1] for row in sql("DESC m")[2:]] == [types[-1].name for types in self.types.values()]
        assert sql("SELECT k, time, a, b FROM m ORDER BY 1, 2") == [
            (*key, *row.values()) for key, row in sorted(self.rows.items())
        ]
        for name in self.types:
            self._check_aggregates(sql, name)
            self._check_rows(sql, name)
        highest, lowest = (self._summaries(name, lambda k, time: (time - time % WINDOW_MS, k)) for name in "ab")
        weeks = [(week, high) for week, _, _, _, _, high, _, _ in self._summaries("a", lambda _, t: (t - t % WEEK_MS,))]
        sql("REFRESH MATERIALIZED VIEW w")
        assert sql("SELECT * FROM w ORDER BY 1") == weeks
        assert sql("SELECT * FROM v ORDER BY 1, 2") == [
            (*a[:2], a[6], b[5]) for a, b in zip(highest, lowest, strict=True)
        ]

    def _check_aggregates(self, sql: SqlSession, name: str) -> None:
        calls = SUMMARY.format(name)
        by_device = self._summaries(name, lambda device, _: (device,))
        assert sql(f"SELECT k, {calls} FROM m GROUP BY 1 ORDER BY 1") == by_device
        assert sql(f"SELECT k, first({name}), last({name}) FROM m GROUP BY 1 ORDER BY 1") == [
            (row[0], *row[-2:]) for row in by_device
        ]
        by_window = self._summaries(name, lambda device, time: (device, time - time % WINDOW_MS))
        assert sql(f"SELECT k, {WINDOW}, {calls} FROM m GROUP BY 1, 2 ORDER BY 1, 2") == by_window
        low = self.random.randrange(500)
        values = [row[name] for (_, time), row in self.rows.items() if time >= low]
        assert sql(f"SELECT count({name}), sum({name}) FROM m WHERE time >= {low}") == [summary(values)[1:3]]

    def _check_rows(self, sql: SqlSession, name: str) -> None:
        cells = [(*key, row[name]) for key, row in sorted(self.rows.items())]
        large = [cell for cell in cells if cell[2] is not None and cell[2] > 100]
        assert sql(f"SELECT k, time, {name} FROM m WHERE {name} > 100 ORDER BY 1, 2") == large
        assert sql(f"SELECT count(*) FROM m WHERE {name} IS NULL") == [(sum(cell[2] is None for cell in cells),)]
        previous = [old[2] if old[0] == new[0] else None for old, new in pairwise([("", 0, None), *cells])]
        lagged = sql(f"SELECT lag({name}) OVER (PARTITION BY k ORDER BY time) FROM m ORDER BY k, time")
        assert [row[0] for row in lagged] == previous
        newest = [cell for cell in cells if cell[0] == cells[0][0]][-1]
        assert sql(f"SELECT k, time, {name} FROM m WHERE k = '{newest[0]}' ORDER BY time DESC LIMIT 1") == [newest]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_reads_match_the_model_through_flushes_compactions_deletes_and_restarts(seed: int) -> None:
    with Trial(seed, nodes=1, replication=1, partition_interval_ms=WEEK_MS) as trial:
        model = Model(SqlSession(trial), seed)
        for number in range(4):
            model.run(trial, 8)
            if number == 2:
                trial.restart_all()
            model.check(SqlSession(trial))
        assert all(len(types) > 1 for types in model.types.values())


@pytest.mark.slow
def test_widened_fields_survive_a_restore_and_slot_moves() -> None:
    with Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK_MS) as source:
        model = Model(SqlSession(source), 4)
        model.run(source, 25)
        assert all(len(types) > 1 for types in model.types.values())
        assert not run_job(source, "backup")["failure"]
        backup = dict(files_below(source.disk(1), "/backup"))
    with target_with(backup) as trial:
        assert not run_job(trial, "restore")["failure"]
        model.check(SqlSession(trial))
        trial.add(2)
        trial.numbers.append(2)
        trial.until_serving()
        while trial.send_command(1, "migration")["change"] is not None:
            model.write(SqlSession(trial))
            trial.simulation.run_until(500)
        model.check(SqlSession(trial, 2))


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=2, replication=1, partition_interval_ms=WEEK_MS) as cluster:
        SqlSession(cluster)("CREATE DATABASE plant")
        yield cluster


@pytest.fixture
def sql(trial: Trial) -> Iterator[SqlSession]:
    session = SqlSession(trial)
    session("CREATE TABLE m (k TAG, model ATTRIBUTE, n INT32, f FLOAT, d DOUBLE, s TEXT)")
    session("INSERT INTO m (time, k, n, f) VALUES (1, 'a', 7, 0.1)")
    yield session
    session("DROP DATABASE plant")
    session("CREATE DATABASE plant")


@pytest.mark.parametrize(
    ("alteration", "reason"),
    [
        ("n TYPE FLOAT", "widened, to INT64 or DOUBLE"),
        ("d TYPE INT64", "add a column of the new type"),
        ("s TYPE DOUBLE", "only INT32, INT64 and FLOAT"),
        ("k TYPE TEXT", "TAG column 'k' must keep"),
        ("time TYPE INT64", "TIME column 'time' must keep"),
        ("n TYPE DOUBLE PRECISION", "use one of"),
        ("absent TYPE DOUBLE", "absent"),
    ],
)
def test_other_changes_are_refused(sql: SqlSession, alteration: str, reason: str) -> None:
    refuses(sql, f"ALTER TABLE m ALTER COLUMN {alteration}", reason)


def test_statement_needs_the_privilege_and_a_table(trial: Trial, sql: SqlSession) -> None:
    sql("CREATE USER anna 'secret-123456'")
    sql("GRANT INSERT ON m TO USER anna")
    assert SqlSession(trial, user="anna").code("ALTER TABLE m ALTER COLUMN n TYPE DOUBLE") == 803
    sql("CREATE VIEW tree (x INT32 FIELD) AS root.p.**")
    refuses(sql, "ALTER VIEW tree ALTER COLUMN x TYPE DOUBLE", "add it again")
    sql("ALTER TABLE IF EXISTS absent ALTER COLUMN n TYPE DOUBLE")
    sql("ALTER TABLE m ALTER COLUMN f TYPE DOUBLE")
    assert sql("SELECT n / 2, f FROM m") == [(3, 0.10000000149011612)]


def test_dropped_column_loses_all_its_series(trial: Trial, sql: SqlSession) -> None:
    for kind in "INT64", "DOUBLE":
        sql(f"ALTER TABLE m ALTER COLUMN n TYPE {kind}")
        sql("INSERT INTO m (time, k, n) VALUES (1, 'a', 8)")
    sql("ALTER TABLE m DROP COLUMN n")
    sql("PURGE UNDO")
    sql("ALTER TABLE m ADD COLUMN n INT32")
    assert sql("SELECT n FROM m") == [(None,)]
    machines = [machine for node in trial.numbers for machine in trial.machines(node).values()]
    table = trial.state().tables.get("plant", "m")
    assert table is not None
    trees = [tree for machine in machines for tree in machine.data.trees().values()]
    assert [tree.measurement_names() for tree in trees if tree.database == table.storage_path] == [{"r", "f4"}]


def test_only_rows_whose_series_overlap_are_scanned(sql: SqlSession, monkeypatch: pytest.MonkeyPatch) -> None:
    set_fast_path(monkeypatch, works=False)
    sql(f"INSERT INTO m (time, k, n) VALUES (1, 'b', 1), ({WEEK_MS}, 'a', 2), ({WEEK_MS}, 'b', 3)")
    sql("ALTER TABLE m ALTER COLUMN n TYPE DOUBLE")
    sql(f"INSERT INTO m (time, k, n) VALUES (1, 'a', 0.5), ({WEEK_MS + 1}, 'a', 4.5)")
    with patch.object(aggregation, "part_rows", wraps=aggregation.part_rows) as scans:
        assert sql("SELECT count(n), sum(n), max(n) FROM m") == [(5, 11, 4.5)]
    scanned = [
        (len(read.readers), read.readers[0].snapshot.shard.shard_key, len(part.devices))
        for (read, part, _), _ in scans.call_args_list
    ]
    assert scanned == [(1, 0, 1)]


def test_write_in_flight_during_the_change_is_kept(trial: Trial, sql: SqlSession) -> None:
    write = WriteService.write_table_rows

    async def overtaken(*arguments: Any, **options: Any) -> Any:
        await SqlSession(trial, 2).rows("ALTER TABLE m ALTER COLUMN n TYPE DOUBLE")
        return await write(*arguments, **options)

    with patch.object(WriteService, "write_table_rows", overtaken):
        sql("INSERT INTO m (time, k, n) VALUES (1, 'a', 8), (2, 'a', 9)")
    assert sql("SELECT n / 2 FROM m ORDER BY time") == [(4,), (4.5,)]


@pytest.mark.parametrize("interface", ["values", "select", "tablet", "lines", "mqtt"])
def test_node_that_lags_does_not_hide_its_overwrite_in_the_old_series(trial: Trial, interface: str) -> None:
    site = Site(trial, "time='ts', time_unit='ms'", columns="id TAG, n INT32")
    name = site.name
    leader = trial.leader(0)
    follower = 3 - leader
    current = SqlSession(trial, leader)
    lagging = SqlSession(trial, follower)
    overwrite = {
        "values": lambda n: lagging(f"INSERT INTO {name} (time, id, n) VALUES (1, 'a', {n})"),
        "select": lambda n: lagging(f"INSERT INTO {name} (time, id, n) SELECT CAST(1 AS TIMESTAMP), 'a', {n}"),
        "tablet": lambda n: lagging.insert(name, [("id", ClientType.STRING, TAG), ("n", INT32, FIELD)], [(1, "a", n)]),
        "lines": lambda n: send(trial, follower, f"{name},id=a n={n}i 1000000"),
        "mqtt": lambda n: site.publish("a", {"ts": 1, "n": n}, node=follower),
    }[interface]
    for value in 1, 2:  # after these, the follower has cached all that it needs for a write
        overwrite(value)
    meta = trial.nodes[follower].context.meta
    stale = copy.deepcopy(meta.state)
    barrier = meta.barrier
    applied = MetaAccess.state
    hidden: dict[MetaAccess, MetaState] = {}

    async def propose_unseen(*arguments: Any) -> None:
        hidden[meta] = stale
        await change_catalog(*arguments)

    async def catch_up(deadline: Any) -> None:
        hidden.clear()
        await barrier(deadline)

    with (
        patch.object(MetaAccess, "state", property(lambda access: hidden.get(access) or applied.__get__(access))),
        patch.object(meta, "barrier", catch_up),
        patch.object(definitions, "change_catalog", propose_unseen),
    ):
        current(f"ALTER TABLE {name} ALTER COLUMN n TYPE DOUBLE")
        current(f"INSERT INTO {name} (time, id, n) VALUES (1, 'a', 0.5)")
        hidden[meta] = stale
        overwrite(3)
    assert current(f"SELECT n FROM {name}") == [(3,)]


def test_change_is_refused_while_a_node_is_down() -> None:
    with Trial(1) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE m (n INT32)")
        trial.crash(3)
        refuses(sql, "ALTER TABLE m ALTER COLUMN n TYPE DOUBLE", "node 3 did not respond")
        sql("INSERT INTO m (time, n) VALUES (1, 7)")
        assert sql("SELECT n / 2 FROM m") == [(3,)]


def test_change_is_refused_if_a_node_restarts_after_its_announcement() -> None:
    alter = "ALTER TABLE m ALTER COLUMN n TYPE DOUBLE"
    with Trial(1) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE m (n INT32)")

        async def attempt() -> None:
            with pytest.raises(CallerError, match="node 3 started during the statement: run it again"):
                await sql.rows(alter)

        with paused_after(AnnouncedWidenings, "announce") as is_announced:
            altering = trial.simulation.spawn_on(node_name(1), attempt())
            trial.until(is_announced)
            trial.crash_and_restart(3, 0)
            trial.until_serving()
            SqlSession(trial, 3)("INSERT INTO m (time, n) VALUES (1, 7)")
        trial.until(altering.done)
        altering.result()
        assert sql("SELECT n / 2 FROM m") == [(3,)]
        sql(alter)
        assert sql("SELECT n / 2 FROM m") == [(3.5,)]


def test_node_writes_with_a_barrier_until_it_has_applied_its_registration(trial: Trial) -> None:
    node = trial.nodes[1].context
    with patch.object(node.calls, "serve"), patch.object(node.meta, "barrier") as barrier:
        widenings = AnnouncedWidenings(node)
        with patch.object(node.requests, "start", node.requests.start + 1):
            trial.run(widenings.catch_up())
        assert barrier.await_count == 1
        trial.run(widenings.catch_up())
        assert barrier.await_count == 1


def test_lines_of_both_types_reach_the_widened_column(trial: Trial, sql: SqlSession) -> None:
    sql("CREATE TABLE rain (mm INT64)")
    for time in 1, 2:  # the second request takes the path for known series
        assert send(trial, 1, f"rain mm={time}i {time}000000") == []
    assert send(trial, 1, "rain mm=0.5 3000000") == [1]
    sql("ALTER TABLE rain ALTER COLUMN mm TYPE DOUBLE")
    assert send(trial, 1, "rain mm=0.5 1000000\nrain mm=3i 3000000") == []
    assert send(trial, 2, "rain mm=4i 4000000") == []
    assert sql("SELECT * FROM rain ORDER BY time") == [(1, 0.5), (2, 2), (3, 3), (4, 4)]


def test_fine_timestamp_collides_with_a_value_of_the_old_type(trial: Trial, sql: SqlSession) -> None:
    assert send(trial, 1, "events n=1i 1000001") == []
    sql("ALTER TABLE events ALTER COLUMN n TYPE DOUBLE")
    assert send(trial, 1, "events n=2.5 1000002") == [1]
    assert sql("SELECT n FROM events") == [(1,)]
    assert send(trial, 1, "events n=1.5 1000001") == []
    assert sql("SELECT n FROM events") == [(1.5,)]


def test_mqtt_rule_writes_to_the_widened_column(trial: Trial) -> None:
    site = Site(trial, columns="id TAG, n INT32")
    assert [bool(error) for error in site.publish("a", {"n": 1}, {"n": 1.5})] == [False, True]
    site.sql(f"ALTER TABLE {site.name} ALTER COLUMN n TYPE DOUBLE")
    assert site.publish("a", {"n": 2}, {"n": 2.5}) == ["", ""]
    assert site.rows() == [{"n": 1}, {"n": 2}, {"n": 2.5}]


def test_view_follows_the_new_results_of_its_query(sql: SqlSession) -> None:
    sql("INSERT INTO m (time, k, n) VALUES (2, 'a', 10)")
    calls = "max(n) / 4 AS quarter, sum(counter_diff(n)) AS rise, max(n) FILTER (WHERE n / 4 = 2) AS top"
    sql(f"CREATE MATERIALIZED VIEW v AS SELECT date_bin(1h, time), k, {calls} FROM m GROUP BY 1, 2")
    assert refreshed(sql, "v") == [(0, "a", 2, 3, 10)]
    refuses(sql, "ALTER MATERIALIZED VIEW v ALTER COLUMN top TYPE DOUBLE", "widen the column of its source")
    sql("ALTER TABLE m RENAME COLUMN n TO count")
    sql("ALTER TABLE m ALTER COLUMN count TYPE DOUBLE")
    assert refreshed(sql, "v") == [(0, "a", 2.5, 3, None)]


def test_change_that_would_stop_a_view_is_refused(sql: SqlSession) -> None:
    view = "CREATE OR REPLACE MATERIALIZED VIEW v AS SELECT date_bin(1h, time), k, max({}) AS bit FROM m GROUP BY 1, 2"
    sql(view.format("bitwise_and(n, 2)"))
    refuses(sql, "ALTER TABLE m ALTER COLUMN n TYPE DOUBLE", "'plant.v' would fail")
    sql(view.format("bitwise_and(CAST(n AS INT32), 2)"))
    sql("ALTER TABLE m ALTER COLUMN n TYPE DOUBLE")
    assert refreshed(sql, "v") == [(0, "a", 2)]


def test_view_that_is_created_during_the_change_can_be_repaired(sql: SqlSession) -> None:
    async def overtaken(node: Any, change: Any, deadline: Any) -> None:
        await change_catalog(node, SetColumnType("plant", table="m", column="n", new_type=DOUBLE), deadline)
        await change_catalog(node, change, deadline)

    view = "CREATE OR REPLACE MATERIALIZED VIEW v AS SELECT date_bin(1h, time), k, max(n) AS n FROM m GROUP BY 1, 2"
    with patch("iotdb_cluster.coordinator.views.creation.change_catalog", overtaken):
        sql(view)
    refuses(sql, "REFRESH MATERIALIZED VIEW v", "another type now: .* CREATE OR REPLACE")
    sql(view)
    sql("INSERT INTO m (time, k, n) VALUES (2, 'a', 7.5)")
    assert refreshed(sql, "v") == [(0, "a", 7.5)]
