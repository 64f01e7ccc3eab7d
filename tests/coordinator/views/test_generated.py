"""Views equal a full run of their queries after random changes, whatever the limits of trackers, parts and states."""

import random
from collections.abc import Sequence
from typing import Any

import pytest

from tests.coordinator.views.support import HOUR, WEEK, advance_clocks, refreshed, start_of_next_hour
from tests.simulator.thresholds import preset, use_thresholds
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

MINUTE = 60_000
QUERIES = (
    "date_bin(1h, time), meter, site, avg(kw) AS a, sum(n) AS s, min(kw) AS l, max(kw) AS h, first(n) AS f, "
    "last(note) AS z, max(time) AS t, count(*) AS c FROM t GROUP BY 1, 2, 3",
    "date_trunc('day', time, 'Asia/Kolkata'), site, sum(kw) AS s, max(n) AS h, min(time) AS t FROM t GROUP BY 1, 2",
    "date_bin(1h, time), model, meter, sum(kw * n) AS s FROM t WHERE n > 2 OR model = 'x' GROUP BY 1, 2, 3",
    "date_bin(1h, time), meter, sum(counter_diff(n, strict => false)) AS d, "
    "sum(counter_diff(kw, tolerance => 2, strict => false)) AS e FROM t GROUP BY 1, 2",
    "date_bin(1h, time), model, count(kw) AS c, min(kw) AS l FROM t GROUP BY 1, 2",
    "date_bin(2h, time), site, note, max_by(kw, n) AS b, var_pop(n) AS v FROM t GROUP BY 1, 2, 3 HAVING count(*) > 1",
    "date_bin(1h, time), sum(n) AS s FROM t WHERE meter <> 'a' GROUP BY 1",
    "date_bin(1h, time), site, upper(meter) AS m, median(n) AS p, count(DISTINCT n) AS d FROM t GROUP BY 1, 2, 3",
    "date_bin(1d, time), meter, sum(s) AS s, count(a) AS c FROM v0 GROUP BY 1, 2",
)
SITES = ("'north'", "'é.*'", "NULL")
METERS = ("'a'", "'A'", "'b%2E'", "''", "NULL")


def random_rows(rng: random.Random, times: Sequence[int], count: int) -> str:
    numbers = [*range(-2, 9), "NULL"]
    counts = [*range(11), "NULL"]  # a counter must not fall to below 0
    cells = times, SITES, METERS, [*numbers, 0.25] * 4 + ["'NaN'"], counts, ("'on'", "'off'", "NULL")
    rows = (f"({', '.join(str(rng.choice(values)) for values in cells)})" for _ in range(count))
    return f"INSERT INTO t (time, site, meter, kw, n, note) VALUES {', '.join(rows)}"


def random_correction(rng: random.Random, now: int) -> str:
    low = now - rng.choice((10, 25, 150)) * MINUTE
    period = f"time BETWEEN {low} AND {low + rng.choice((5, 70)) * MINUTE}"
    site, meter = f"site = {rng.choice(SITES)}", f"meter = {rng.choice(METERS)}"
    devices = rng.choice((site, meter, f"{site} AND {meter}")).replace("= NULL", "IS NULL")
    return rng.choice(
        [
            random_rows(rng, range(low, now, MINUTE), 1),
            random_rows(rng, range(low, now, MINUTE), 4),
            f"DELETE FROM t WHERE {period}",
            f"DELETE FROM t WHERE {period} AND {devices}",
            f"DELETE FROM t WHERE n > 5 AND {devices}",
            f"DELETE DEVICES FROM t WHERE {devices}",
            f"UPDATE t SET kw = NULL, n = n + 1 WHERE {period} AND {devices}",
            f"UPDATE t SET model = '{rng.choice('xy')}' WHERE {devices}",
        ]
    )


def comparable(rows: list[tuple[Any, ...]]) -> list[str]:
    """Return sorted rows in which NaN equals itself, and a variance does not depend on the order of its terms."""
    return sorted(repr([round(cell, 9) + 0 if isinstance(cell, float) else cell for cell in row]) for row in rows)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_views_equal_their_queries(seed: int) -> None:
    rng = random.Random(seed)
    limits = {key: value for key, value in preset("tiny_views").items() if rng.random() < (0.5, 0, 0.9)[seed % 3]}
    queries = {f"v{number}": f"SELECT {QUERIES[number]}" for number in (0, 1 + seed % 4, 5 + seed % 4)}
    with use_thresholds(limits), Trial(seed, nodes=1, replication=1, partition_interval_ms=WEEK) as trial:
        sql = SqlSession(trial)
        now = start_of_next_hour(trial) + HOUR // 2
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE t (site TAG, meter TAG, model ATTRIBUTE, kw DOUBLE, n INT32, note STRING)")
        sql(random_rows(rng, range(now - 3 * HOUR, now, MINUTE), 150))
        for name, query in queries.items():
            sql(f"CREATE MATERIALIZED VIEW {name} AS {query}")

        for _ in range(9):
            advance_clocks(trial, 5 * MINUTE)
            now += 5 * MINUTE
            statements = [random_rows(rng, range(now - 4 * MINUTE, now, MINUTE), rng.choice((1, 25, 25)))]
            statements += [random_correction(rng, now) for _ in range(rng.randrange(3))]
            for statement in statements:
                sql(statement)
            for name, query in queries.items():
                assert comparable(refreshed(sql, name)) == comparable(sql(query)), (query, statements)
