"""2,000 generated queries over HOLD equal a model that steps through time, however their work is divided."""

from dataclasses import replace
from datetime import datetime
from random import Random

import pytest

from tests.coordinator.views.support import advance_clocks
from tests.simulator.thresholds import declared_thresholds, use_thresholds
from tests.support.memory_tables import MemoryTables
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.table_sql.hold import model
from tests.table_sql.hold.model import DAY, TICK, Case, assert_same_rows

pytestmark = pytest.mark.slow


def small_batches(rng):
    own = {key: each for key, each in declared_thresholds().items() if ".hold." in key}
    assert own
    return use_thresholds({key: rng.choice(each.test_values) for key, each in own.items() if rng.random() < 0.35})


def tables_with(rows, now):
    cells = [{"time": time, "meter": meter, **row} for (meter, time), row in rows.items()]
    tables = MemoryTables().create("signals", model.COLUMNS, cells)
    tables.now = now
    return tables


@pytest.mark.parametrize("seed", range(60))
def test_both_dialects_equal_the_model(seed):
    rng = Random(seed)
    zone, date = model.CLOCK_CHANGES[seed % 5]
    center = model.midnight(date)
    with small_batches(rng):
        for _ in range(25):
            rows = model.random_rows(rng, center)
            tables = tables_with(rows, center + rng.randint(0, 250) * TICK)
            case = Case.drawn(rng, zone, center)
            _, result = rng.choice((tables.query, tables.postgres_query))(case.sql(), pushdown=rng.random() < 0.8)
            result = [tuple(x.timestamp() * 1_000 if isinstance(x, datetime) else x for x in row) for row in result]
            assert_same_rows(result, case.expected(rows, tables.now), case.sql())


@pytest.mark.parametrize("seed", range(10))
def test_a_node_equals_the_model_after_late_rows_deletes_and_a_ttl(seed):
    rng = Random(seed)
    zone, date = model.CLOCK_CHANGES[seed % 5]
    center = model.midnight(date)
    now = center + 70 * DAY + TICK // 2  # all selected months have ended, and no row is about to expire
    with small_batches(rng), Trial(seed, nodes=1, replication=1, partition_interval_ms=DAY) as trial:
        advance_clocks(trial, now - trial.nodes[1].context.world.clock.wall_ms())
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql(f"CREATE TABLE signals ({model.COLUMNS})")
        model.write_rows(sql, rows := model.random_rows(rng, center, (3, 30)))
        for number in range(50):
            if number == 10:
                sql("FLUSH")
            if number < 30 and number % 4 == 3:
                model.change_rows(rng, sql, rows, center)
            if number == 30:
                sql(f"ALTER TABLE signals SET PROPERTIES TTL={71 * DAY}")
                rows = {key: row for key, row in rows.items() if key[1] >= now - 71 * DAY}
            case = Case.drawn(rng, zone, center)
            assert_same_rows(sql(case.sql()), case.expected(rows, now), case.sql())


@pytest.mark.parametrize("seed", range(10))
def test_hours_add_up_to_their_days_and_a_narrower_range_changes_no_window(seed):
    rng = Random(seed)
    zone, date = model.CLOCK_CHANGES[seed % 5]
    center = model.midnight(date)
    tables = tables_with(model.random_rows(rng, center, (40,)), center + 3 * DAY + 12_345)
    sums = "sum(kw * seconds)", "sum(counter_diff(kwh, strict => false))", "sum(seconds) FILTER (WHERE state = 'run')"
    hourly = replace(
        Case.drawn(rng, zone, center), size="1 hour", offset_hours=0, aggregates=sums, bounded="window_start"
    )
    every_hour = hourly.sql(has_range=False)

    day = f"time_bucket(1d, window_start, '{zone}')"
    _, totals = tables.query(f"SELECT meter, {day}, sum(r0), sum(r1), sum(r2) FROM ({every_hour}) GROUP BY 1, 2")
    assert totals
    assert_same_rows(totals, tables.query(replace(hourly, size="1 day").sql(has_range=False))[1])
    inside = [row for row in tables.query(every_hour)[1] if hourly.low <= row[1] < hourly.high]
    assert_same_rows(tables.query(hourly.sql())[1], inside)
