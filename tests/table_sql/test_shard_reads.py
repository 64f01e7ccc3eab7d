"""Queries over a year of weekly shards read only those that they need, in both dialects and through views."""

import re
from contextlib import closing
from datetime import datetime

import numpy as np
import pytest

from tests.table_sql.agree import TableClient
from tests.table_sql.random_queries import HOUR, same_rows

pytestmark = pytest.mark.slow

WEEK = 168 * HOUR
MACHINES = [f"m{number}" for number in range(6)]
FIRST, LAST = "2024-01-01 00:00Z", "2025-02-03 23:00Z"


def millis(text):
    return int(datetime.fromisoformat(text).timestamp()) * 1_000


def shards(*spans):
    """Return how many weekly shards overlap some inclusive ranges, whose ends are texts or milliseconds."""
    ends = ([millis(end) if isinstance(end, str) else end for end in span] for span in spans)
    return len({week for low, high in ends for week in range(low // WEEK, high // WEEK + 1)})


# The first alarm is an hour after a shard begins. The last is the newest of its table, and those before it are old.
ALARMS = [
    ("m1", millis("2024-03-07 01:00Z")),
    *((MACHINES[number % 6], millis("2024-05-10 12:30Z") + number * 9 * HOUR) for number in range(12)),
    ("m2", millis("2024-09-14 08:00Z")),
    ("m3", millis("2025-02-03 20:00Z")),
]
DAILY = "SELECT device, date_trunc('day', time, 'UTC') AS day, avg(kw) AS kw FROM readings GROUP BY 1, 2"
BOTH = "SELECT time, device, kw FROM readings UNION ALL SELECT time, device, kw FROM {}"
AROUND = (
    "SELECT a.device, a.time, avg(r.kw) AS kw FROM alarms a JOIN {} r ON r.device = a.device "
    "AND r.time BETWEEN a.time - INTERVAL '3 hours' AND a.time GROUP BY 1, 2"
)
BEFORE = (
    "SELECT a.device, x.kw FROM alarms a, LATERAL (SELECT kw FROM {} r WHERE r.device = a.device "
    "AND r.time <= a.time ORDER BY time DESC LIMIT 5) x"
)
VIEWS = {
    "plain": "SELECT time, device, kw FROM readings",
    "daily": DAILY,
    "day_ends": "SELECT DISTINCT ON (device, CAST(time AS DATE)) device, CAST(time AS DATE) AS day, kw FROM readings "
    "ORDER BY device, CAST(time AS DATE), time DESC",
    "local_days": "SELECT CAST(time AS DATE) AS day, count(*) AS n FROM readings GROUP BY 1",
    "months": "SELECT to_char(time, 'YYYY-MM') AS period, sum(kw) AS kw FROM readings GROUP BY 1",
    "computed": "SELECT time + INTERVAL '1 hour' AS due, extract(epoch FROM time) AS seconds, kw FROM readings",
    "with_alarms": BOTH.format("alarms"),
    "with_spares": BOTH.format("spares"),
    "around": AROUND.format("readings"),
    "preceding_rows": BEFORE.format("readings"),
}
LAST_DAYS = shards(("2025-02-01 00:00Z", LAST))
TWO_DAYS = shards(("2024-01-20 00:00Z", "2024-01-21 00:00Z"), ("2025-01-20 00:00Z", "2025-01-21 00:00Z"))
NEWEST_ROWS = 3  # an early stop on a few devices starts with the last week, in which the alarms have one shard
TIME_TESTS = {
    "time + INTERVAL '1 hour' > '2025-02-03 00:00Z'": 1,
    "time - INTERVAL '1 month' > '2025-01-02 00:00Z'": 1,
    "extract(epoch FROM time) > 1738540800": 1,
    "extract(epoch FROM time) * 1000 BETWEEN 1718000000000 AND 1718100000000": 1,
    "extract(year FROM time) = 2025": shards(("2024-12-31 23:00Z", LAST)),
    "extract(year FROM time) = 2025 AND extract(month FROM time) = 2": LAST_DAYS,
    "to_char(time, 'YYYY-MM') = '2025-02'": LAST_DAYS,
    "TIMESTAMPTZ '2025-02-04 00:00Z' - time < INTERVAL '3 hours'": 1,
    "date_trunc('day', time, 'UTC') = '2025-01-23 00:00Z'": 1,  # the first day of a shard
    "date_trunc('day', time, 'UTC') = '2025-01-22 00:00Z'": 1,
    "(time BETWEEN '2024-01-20 00:00Z' AND '2024-01-21 00:00Z' "
    "OR time BETWEEN '2025-01-20 00:00Z' AND '2025-01-21 00:00Z')": TWO_DAYS,
    "CAST(time AS DATE) IN ('2024-01-20', '2025-01-20')": TWO_DAYS,
}


def hours_before_alarms(hours):
    """Return the number of shards with the alarms, and with the readings of some hours before each."""
    return sum(shards(*((time - span * HOUR, time) for _, time in ALARMS)) for span in (0, hours))


# Each query has the number of shards that it needs. Each table has its own.
NEEDS = {
    **{
        f"SELECT {columns} FROM {rows} WHERE {test}": count
        for test, count in TIME_TESTS.items()
        for columns, rows in (("time, kw", "readings"), ("count(*), max(kw)", "plain"))
    },
    **{
        f"SELECT * FROM {rows} WHERE {test}": count
        for rows in (f"({DAILY}) v", "daily")
        for test, count in {
            "day >= '2025-02-01 00:00Z' AND device = 'm3'": LAST_DAYS,
            "day = '2024-01-20 00:00Z' OR day = '2025-01-20 00:00Z'": TWO_DAYS,
        }.items()
    },
    "SELECT * FROM local_days WHERE day >= '2025-02-01'": LAST_DAYS,
    "SELECT * FROM day_ends WHERE day >= '2025-02-01'": LAST_DAYS,
    "SELECT * FROM months WHERE period = '2025-02'": LAST_DAYS,
    "SELECT kw FROM computed WHERE due > '2025-02-03 00:00Z'": 1,
    "SELECT kw FROM computed WHERE seconds > 1738540800": 1,
    **{
        f"SELECT * FROM {rows} ORDER BY time DESC, device, kw LIMIT 10": NEWEST_ROWS
        for rows in (f"({BOTH.format('alarms')}) u", "with_alarms")
    },
    f"{BOTH.format('alarms')} ORDER BY time DESC, device, kw LIMIT 10": NEWEST_ROWS,
    **{
        query.format(rows): 2
        for rows in (f"({BOTH.format('spares')}) u", "with_spares")
        for query in (
            "SELECT device, max(time) FROM {} GROUP BY 1",
            "SELECT device, last(kw, time) FROM {} GROUP BY 1",
            "SELECT DISTINCT ON (device) * FROM {} ORDER BY device, time DESC, kw",
            "SELECT count(*) FROM {} WHERE CAST(time AS DATE) = '2025-02-03'",
        )
    },
    **{AROUND.format(rows): hours_before_alarms(3) for rows in ("readings", "plain")},
    **{BEFORE.format(rows): hours_before_alarms(4) for rows in ("readings", "plain")},
    "SELECT * FROM around": hours_before_alarms(3),
    "SELECT * FROM preceding_rows": hours_before_alarms(4),
}


@pytest.fixture(scope="module")
def dialects(postgres):
    """Functions that run a query in each dialect, in the zone of Berlin."""
    times = np.arange(millis(FIRST), millis(LAST) + 1, HOUR)
    with closing(TableClient(postgres.cluster.ports[0], "plant")) as session, postgres.connect() as connection:
        session.insert_doubles("readings", MACHINES, times, {"kw": np.arange(len(MACHINES) * len(times)) % 101})
        session.insert_doubles("spares", ["m0", "s1"], times[::24] + 1, {"kw": np.arange(2 * len(times[::24]))})
        for machine, time in ALARMS:
            session.insert_doubles("alarms", [machine], np.array([time]), {"kw": np.array([-1])})
        for name, query in VIEWS.items():
            session.start(f"CREATE VIEW {name} AS {query}")
        connection.execute("SET TIME ZONE 'Europe/Berlin'")
        yield (lambda text: session.query(text)[1]), (lambda text: connection.execute(text).fetchall())


def explained(run, text):
    """Return the number of shards that a query reads, and the most rows that one of its scans returns."""
    plan = "\n".join(line for (line,) in run(f"EXPLAIN ANALYZE {text}"))
    return int(re.search(r"Shards: (\d+) read", plan)[1]), max(map(int, re.findall(r"Rows read: (\d+)", plan)))


@pytest.mark.parametrize("query", NEEDS)
def test_a_query_reads_only_the_shards_that_it_needs(dialects, query):
    for run in dialects:
        rows = run(query)
        assert rows
        assert same_rows(rows, run(f"{query} /*+ NO_PUSHDOWN */"))
        assert explained(run, query)[0] == NEEDS[query]


@pytest.mark.parametrize(
    ("query", "rows_max"),
    [
        ("SELECT device, max(time) FROM with_alarms GROUP BY 1", len(MACHINES)),
        ("SELECT * FROM preceding_rows", 5 * (3 + len(MACHINES)) + 12 * 9 * len(MACHINES)),
        ("SELECT * FROM around", 4 * 3 + 12 * 9 * len(MACHINES)),
    ],
)
def test_a_lookup_returns_few_rows(dialects, query, rows_max):
    """One request reads all rows between the twelve alarms that are close together."""
    for run in dialects:
        assert explained(run, query)[1] <= rows_max
