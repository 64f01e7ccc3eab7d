"""Reads and statements equal models with windows of 3 ms, in which most times lie on a bound."""

import re
from collections import Counter
from contextlib import closing
from itertools import product
from random import Random

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.time_ranges import unite
from iotdb_cluster.coordinator.tables.view_binding import bind_derived_table
from iotdb_cluster.coordinator.views import nan_gaps, orphaned_windows, parts
from iotdb_cluster.coordinator.views.reads import RollupReads
from iotdb_cluster.dialects import V0_12
from iotdb_cluster.query.budget import MemoryAccount
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS, GroupScope
from tests.coordinator.views.support import HOURLY_QUERY, insert, refreshed, refuses, start_of_next_hour, status, stored
from tests.support.simulated_sessions import SqlSession

CREATE = "CREATE OR REPLACE MATERIALIZED VIEW hourly AS SELECT"
SUMS = f"{CREATE} date_bin(3ms, time) AS time, meter, sum(kw) AS kw FROM meters GROUP BY 1, 2"
STEPS = SUMS.replace("sum(kw)", "sum(counter_diff(kw, tolerance => 1))")
HELD = f"{CREATE} window_start AS time, meter, max(kw) AS kw FROM HOLD(meters, 3ms, 4ms, LINEAR => kw) GROUP BY 1, 2"
FREEZE = "ALTER MATERIALIZED VIEW hourly FREEZE BEFORE"


def reads_of(trial, sql):
    refreshed(sql)
    node, binding = trial.nodes[1], bind_derived_table(trial.state(), trial.state().tables.get("plant", "hourly"))
    services = node.coordinator.queries, node.coordinator.table_queries, sql.service.next_query_id
    return RollupReads(node.context, *services, binding)


def test_recomputation_reports_what_it_writes_keeps_skips_and_unfreezes(sql):
    rng, raw, view, cutoff = Random(2), {}, {}, 0

    def sums(end=99):
        return sum((Counter({(time // 3, meter): kw}) for (time, meter), kw in raw.items() if time < end), Counter())

    def following():
        frozen = {key: kw for key, kw in view.items() if 3 * key[0] < cutoff}
        return frozen | {key: kw for key, kw in sums().items() if 3 * key[0] >= cutoff}

    sql(SUMS)
    for step in range(1, 17):
        sql(f"{FREEZE} {(before := rng.randrange(4, 12))}")
        cutoff = max(cutoff, before)
        last = cutoff - rng.choice((0, 1, 1, 5))
        assert bool(sql.response(f"DELETE FROM meters WHERE time BETWEEN {last - 1} AND {last}")) == (last >= cutoff)
        added = dict.fromkeys(rng.sample(list(product(range(12), "ab")), 4), step)
        insert(sql, [(*key, step) for key in added])
        raw = {key: kw for key, kw in raw.items() if not last - 1 <= key[0] <= last} | added
        view = following()

        low, high = rng.choice((0, 0, 1, cutoff - 2)), cutoff + rng.choice((-3, -1, 0, 3))
        windows, cut = {time // 3 for time in range(low, high + 1) if time % 3 == 0}, cutoff // 3
        early, known, present = ({key for key in rows if key[0] == cut} for rows in (sums(cutoff), view, sums()))
        is_skipped = bool(cutoff % 3 and {cut} < windows and (known - early if early else known | present))
        windows -= {cut} if is_skipped else set()
        written = {key: kw for key, kw in sums().items() if key[0] in windows and view.get(key) != kw}
        kept = [window for window, _ in view.keys() - sums().keys() if window in windows]
        view |= written
        while (cutoff - 1) // 3 in windows and (cutoff - 1) // 3 > max(kept, default=-1):
            cutoff -= 1

        message = sql.response(f"REFRESH MATERIALIZED VIEW hourly WHERE time BETWEEN {low} AND {high}")
        assert list(map(int, re.findall(r": (\d+)", message))) == [len(written), *[len(kept)] * bool(kept)]
        assert ("Skipped" in message, status(sql)["frozen_before"]) == (is_skipped, cutoff)
        assert stored(sql) == sorted((3 * window, meter, kw) for (window, meter), kw in view.items())


def test_steps_and_changes_reach_across_skipped_values_of_any_length(trial, sql, monkeypatch):
    monkeypatch.setattr(nan_gaps, "FIRST_SPAN_MS", 2)
    monkeypatch.setattr(nan_gaps, "SPAN_GROWTH", 2)
    # Meter n has its readings n ms before and after the window of 30, one within it, and zeros between them.
    readings = {str(gap): {29 - gap: 1, 31: 2 + gap, 33 + gap: 50} for gap in range(8)}
    insert(sql, [(time, meter, own.get(time, 0)) for meter, own in readings.items() for time in range(20, 44)])
    sql(STEPS)
    reads, context = reads_of(trial, sql), trial.nodes[1].context
    for gaps in ([0], [1], [2], [3], [5], [6], [1, 7]):
        scope = GroupScope(excluded=frozenset(readings) - set(map(str, gaps)))
        with closing(MemoryAccount(context.query_budget, context.settings)) as account:
            (batch,) = trial.run(reads.computed_rows(30, 32, account, scope))
            assert (sorted(batch.columns[2].tolist()), account.used_bytes) == (
                [1 + gap for gap in gaps],
                3 * batch.nbytes,
            )
        windows = [((33 + gap // 3 * 3, 35 + gap // 3 * 3),) for gap in (0, *gaps)]
        assert trial.run(reads.dependent_times(((30, 32),), scope)) == unite(windows)
    for count, keys in (1, "0"), (2, "04"), (3, "036"), (9, "01234567"):
        assert trial.run(reads.spaced_keys(ALL_GROUPS, count)) == list(keys)
    assert [trial.run(reads.device_count(scope)) for scope in (ALL_GROUPS, *ALL_GROUPS.divided(["3"]))] == [8, 3, 5]


def test_change_under_hold_reaches_from_the_previous_readings_to_the_maximum_age(trial, sql):
    sql(HELD)
    reads, readings = reads_of(trial, sql), {"a": (10, 13, 14, 22), "b": (12,)}
    sql(f"{FREEZE} 99")  # the view stays empty
    insert(sql, [(time, meter, 1) for meter, times in readings.items() for time in times])
    for low in range(8, 28):
        previous = [max((time for time in times if low - 4 <= time < low), default=low) for times in readings.values()]
        assert trial.run(reads.dependent_times(((low, low + 1),))) == ((min(previous), low + 5),)
        may_last = any(low - 4 <= time <= low for time in readings["a"])
        assert trial.run(reads.next_row_time(low, low)) == (low if may_last else None)


@pytest.mark.parametrize(("create", "age"), [(SUMS, 0), (HELD, 4)], ids=["plain", "hold"])
def test_new_source_freezes_up_to_the_last_window_that_it_lacks(sql, monkeypatch, create, age):
    monkeypatch.setattr(orphaned_windows, "COMPARED_CELLS_MAX", 1)
    times, cutoff = list(range(2, 45, 3)), None
    insert(sql, [(time, "a", 1) for time in times])
    sql(create)
    for lost in ([], [2], [8, 11], [17, 20, 23], [44]):
        windows = {row[0] for row in refreshed(sql)}
        times = [time for time in times if time not in lost]
        sql("DROP TABLE meters")
        sql("CREATE TABLE meters (meter TAG, kw DOUBLE)")
        insert(sql, [(time, "a", 1) for time in times])
        reached = {later // 3 * 3 for time in times for later in range(time, time + age + 1)}
        earlier, cutoff = cutoff, max((start + 3 for start in windows - reached), default=None)
        assert ("are now frozen" in sql.response(create), status(sql)["frozen_before"]) == (cutoff != earlier, cutoff)


@pytest.mark.parametrize("keys", ["model, site", "site, meter"])
def test_each_part_keeps_and_merges_only_its_own_readings(sql, monkeypatch, keys):
    monkeypatch.setattr(parts, "PART_DEVICES_MAX", 2)
    query = f"date_bin(3ms, time), {keys}, sum(counter_diff(n)) AS n FROM {{}} GROUP BY 1, 2, 3"
    for table in ("purged", "whole"):
        sql(f"CREATE TABLE {table} (site TAG, meter TAG, model ATTRIBUTE, n INT32)")
    sql(f"{CREATE} {query.format('purged')}")
    for time, devices in (2, "nay nbx scy sdx"), (3, "nbx"), (8, "nay nbx scy sdx"):
        rows = [(time, *labels, time * ord(labels[1])) for labels in devices.split()]
        for table in ("purged", "whole"):
            sql(f"INSERT INTO {table} VALUES {', '.join(map(repr, rows))}")
        sql(f"{FREEZE} {time + 1}")
        sql(f"DELETE FROM purged WHERE time <= {time}")
        assert set(refreshed(sql)) == set(sql(f"SELECT {query.format('whole')}"))


def test_warnings_begin_exactly_at_their_bounds(trial, sql):
    tree, interval = SqlSession(trial, tables=False), trial.state().partition_interval
    old_client = SqlSession(trial, tables=False, dialect=V0_12)
    ttl, drop = "ALTER TABLE meters SET PROPERTIES TTL", "DROP MATERIALIZED VIEW hourly"
    for session, statement, warning in [
        (sql, HELD, ""),
        (sql, f"{ttl}=12", ""),
        (sql, f"{ttl}=11", "refused: with a TTL of 11ms"),
        (sql, drop, ""),
        (sql, SUMS.replace(" AS ", " WITH (TTL=2) AS ", 1), "refused: with a TTL of 2ms"),
        (sql, SUMS.replace(" AS ", " WITH (TTL=3) AS ", 1), ""),
        (sql, f"{ttl}=4", ""),
        (sql, f"{ttl}=3", "refused: with a TTL of 3ms"),
        (sql, "ALTER TABLE meters DROP COLUMN IF EXISTS absent", ""),
        (sql, "ALTER TABLE meters DROP COLUMN note", ""),
        (sql, "ALTER TABLE meters DROP COLUMN kw", "no longer refreshed"),
        (sql, f"{FREEZE} 5", "is stopped"),
        (sql, "ALTER MATERIALIZED VIEW hourly RENAME TO earlier", ""),
        (tree, "INSERT INTO root.grid.a (time, kw) VALUES (1, 5.0)", ""),
        (sql, "CREATE VIEW grid (meter TAG, kw DOUBLE FIELD) AS root.grid.**", ""),
        (sql, SUMS.replace("meters", "grid"), ""),
        (sql, f"{FREEZE} {2 * interval - 1}", "are frozen"),
        (old_client, "DELETE PARTITION root.grid 0, 1", "(plant.hourly)"),
        (sql, f"{FREEZE} {2 * interval}", "are frozen"),
        (old_client, "DELETE PARTITION root.grid 0, 1", ""),
        (tree, "DELETE FROM root.other.a.kw, root.grid.a.kw", "(plant.hourly)"),
        (tree, "SET TTL TO root.other.** 3", ""),
        (tree, "SET TTL TO root.grid.a 4", ""),
        (tree, "SET TTL TO root.grid.b 3", "refused: with a TTL of 3ms"),
        (sql, "CREATE OR REPLACE VIEW grid (meter TAG, kw DOUBLE FIELD) AS root.other.**", "no longer refreshed"),
        (sql, "DROP TABLE meters", "no longer refreshed"),
    ]:
        try:
            message = session.response(statement)
        except CallerError as error:
            message = f"refused: {error.message}"
        assert warning in message if warning else not message, statement


@pytest.mark.parametrize(("cutoff", "restored", "skipped"), [(5, -2, [3, 9]), (5, 3, []), (6, -2, [6, 12]), (6, 5, [])])
def test_recomputation_under_hold_skips_the_windows_that_erased_values_may_reach(sql, cutoff, restored, skipped):
    insert(sql, [(time, "a", 1) for time in range(3, 15)])
    sql(HELD)
    sql(f"{FREEZE} {cutoff}")
    sql(f"DELETE FROM meters WHERE time < {cutoff}")
    insert(sql, [(restored, "a", 1)])
    message = sql.response("REFRESH MATERIALIZED VIEW hourly WHERE time BETWEEN 3 AND 20")
    assert [int(end) for ends in re.findall(r"Skipped \S+\.(\d+)Z to \S+\.(\d+)Z", message) for end in ends] == skipped
    assert status(sql)["frozen_before"] == (cutoff + 4 if skipped else 3)


def test_statements_are_accepted_up_to_their_limits(trial, sql):
    now = start_of_next_hour(trial)
    for create, latest in (SUMS, now), (HELD, now - 4):
        sql("DROP MATERIALIZED VIEW IF EXISTS hourly")
        sql(create.replace("3ms", "1h"))
        refuses(sql, f"{FREEZE} {latest + 1}", "new rows would not reach")
        sql(f"{FREEZE} {latest}".replace("hourly", "IF EXISTS hourly"))
        assert status(sql)["frozen_before"] == now
    refuses(sql, f"{FREEZE} 0".replace("hourly", "absent"), "does not exist")

    sql("CREATE DATABASE other")
    longest = HOURLY_QUERY.replace(" ", " " * (65_537 - len(HOURLY_QUERY)), 1)
    for kind in ("VIEW", "MATERIALIZED VIEW"):
        refuses(sql, f"CREATE {kind} v AS {longest.replace(' ', '  ', 1)}", "at most 65536")
        refuses(sql, f"CREATE OR REPLACE {kind} meters AS {HOURLY_QUERY}", "already exists|not a materialized view")
        qualified = HOURLY_QUERY.replace("meters", "plant.meters")
        for database, name, query in (
            (None, "plant.v", longest),
            ("other", "v", qualified),
            ("plant", "other.v", HOURLY_QUERY),
        ):
            sql.session.database = database
            assert not sql.response(f"CREATE {kind} {name} AS {query}")
            sql(f"DROP {kind} {name}")
