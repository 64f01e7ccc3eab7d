"""The physical operators give the same rows, types and errors as the engine, and common panels need no engine."""

import math
import random
import re
from datetime import UTC, date
from unittest.mock import patch
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.table_sql.execute.engine import EngineConnection
from iotdb_cluster.table_sql.optimize.conditions import push_conditions
from iotdb_cluster.table_sql.optimize.direct_reads import bypass_engine
from iotdb_cluster.table_sql.optimize.rules import RULES
from tests.support.memory_tables import MemoryTables

HOUR = 3_600_000
VALUES = {
    "d DOUBLE": (math.nan, -math.nan, math.inf, -math.inf, 0.0, -0.0, 0.1, 2.0, -2.5, -1e300, 5e-324),
    "f FLOAT": (math.nan, 0.0, -0.0, 0.10000000149011612, 2.0, -2.5, 16_777_216.0),
    "i INT32": (0, 2, -3, 2**31 - 1, -(2**31)),
    "n INT64": (0, 2, 2**53, 2**53 + 1, INT64_MAX, INT64_MIN),
    "b BOOLEAN": (True, False),
    "s STRING": ("", "a", "B", "ab", "\N{LATIN SMALL LETTER E WITH ACUTE}"),
    "y DATE": (date(1969, 12, 31), date(2024, 2, 29), date(2024, 3, 1)),
    "x BLOB": (b"", b"\0", b"a", b"\xff"),
}
FIELDS = [definition[0] for definition in VALUES]
NUMBERS = ("0", "2", "-3", "0.1", "-2.5", "16777217", "9007199254740993", "1e300")
IDENTITY = ["site", "unit", "time"]
WINDOWS = {
    False: ("date_bin(2h, time)", "date_bin(7m, time, 1234)", "date_bin(1d, time)", "date_bin(1mo, time)"),
    True: ("floor(extract(epoch FROM time) / 7200) * 7200", "date_trunc('hour', time)", "date_trunc('day', time)"),
}


def random_tables(rng):
    devices = [("n", "1"), ("n", "2"), ("s", "1"), ("s", None), (None, "3")]
    tables = MemoryTables()
    for name, times in {"t": range(-5 * HOUR, 5 * HOUR, HOUR), "far": (INT64_MIN + 1, 0, INT64_MAX - 1)}.items():
        rows = [
            (time, *device, *(rng.choice((None, *values)) for values in VALUES.values()))
            for device in devices
            for time in times
            if rng.random() < 0.7
        ]
        tables.create(name, f"site STRING TAG, unit STRING TAG, {', '.join(VALUES)}", rows)
    return tables


class RandomPanels:
    """Generates queries that the operators can mostly run. Each has a total order."""

    def __init__(self, rng, is_postgres):
        self.rng = rng
        self.is_postgres = is_postgres

    def condition(self):
        choice = self.rng.choice
        if self.rng.random() < 0.25:
            return f"({self.condition()} {choice(('AND', 'OR'))} {self.condition()})"
        symbol = choice(("=", "<>", "<", "<=", ">", ">="))
        return choice(
            (
                f"{choice('dfin')} {symbol} {choice(NUMBERS)}",
                f"{choice(NUMBERS)} {symbol} {choice('df')}",
                f"{choice('dfin')} BETWEEN -3 AND {choice(NUMBERS)}",
                f"{choice([*FIELDS, 'site'])} IS {choice(('', 'NOT'))} NULL",
                choice(("s = 'a'", "s <> ''", "unit <> '1'", "site = 'n'", "b", "b = false")),
            )
        )

    def formula(self, operands):
        first, second = self.rng.choices(operands, k=2)
        rounded = f"round(({first})::numeric, 1)" if self.is_postgres else f"round({first}, 1)"
        return self.rng.choice(
            (
                *(rounded, f"round({first})", f"{first} * 1000", f"{first} / 2.5 + {second}", f"{first} / {second}"),
                *(f"abs({first}) > 1", f"coalesce({first}, -1)", f"CAST({first} AS BIGINT)", f"sqrt(abs({first}))"),
                f"CASE WHEN {first} > 0 THEN {second} END",
            )
        )

    def order(self, *keys):
        choice = self.rng.choice
        terms = (f"{key} {choice(('', 'DESC'))} {choice(('', 'NULLS FIRST', 'NULLS LAST'))}" for key in keys)
        return f"ORDER BY {', '.join(terms)}"

    def source(self):
        where = ("", "", "WHERE site = 'n'", "WHERE site = 's' AND unit = '1'", "WHERE unit = '2'", "WHERE site = 'w'")
        return f"FROM {self.rng.choice(['t'] * 6 + ['far'])} {self.rng.choice(where)}"

    def rows(self):
        listed = self.rng.sample([*FIELDS, *IDENTITY, "7", "'k'", "true", "1e3", *WINDOWS[self.is_postgres][1:2]], 3)
        listed += [self.formula("dfin") for _ in range(self.rng.choice((0, 0, 1, 2)))]
        source = self.rng.choice((self.source(), f"FROM t WHERE {self.condition()}"))
        keys = self.rng.sample([*FIELDS, self.formula("df")], self.rng.randrange(3)) + self.rng.sample(IDENTITY, 3)
        return f"SELECT {', '.join(listed)} {source} {self.order(*keys)}"

    def groups(self):
        rng = self.rng
        keys = rng.sample(["site", "unit", rng.choice(WINDOWS[self.is_postgres])], rng.randrange(4))
        calls = [f"{name}({rng.choice('dfin')})" for name in ("avg", "sum", "min", "max", "count")]
        calls += [self.formula(calls) for _ in range(4)]
        calls += ["count(*)", "max(time)", *(f"{end}({rng.choice(FIELDS)}, time)" for end in ("first", "last"))]
        calls += [] if self.is_postgres else ["last_by(time, d)", "last_by(s, time)"]
        numbers = [str(number + 1) for number in range(len(keys))]
        having = rng.choice(("", "", "HAVING count(*) > 1", "HAVING max(d) >= 2"))
        clauses = f"GROUP BY {', '.join(numbers)} {having} {self.order(*numbers)}" if keys else having
        return f"SELECT {', '.join(keys + rng.sample(calls, 2))} {self.source()} {clauses}"

    def firsts(self):
        key, field = self.rng.choice(("site", "unit", "d")), self.rng.choice(FIELDS)
        order = self.order(key, "time", "site", "unit")
        ranked = f"SELECT *, row_number() OVER (PARTITION BY {key} {order}) AS r {self.source()}"
        return self.rng.choice(
            (
                f"SELECT DISTINCT ON ({key}) {key}, {field} {self.source()} {order}",
                f"SELECT time, r, {field} FROM ({ranked}) AS ranked WHERE r <= {self.rng.choice('13')} {order}",
                f"SELECT DISTINCT {key} {self.source()} {self.order(key)}",
            )
        )

    def query(self):
        limit = self.rng.choice(("", "", "", "LIMIT 1", "LIMIT 0", "LIMIT 9 OFFSET 2", "OFFSET 30"))
        return f"{self.rng.choice((self.rows, self.rows, self.groups, self.groups, self.firsts))()} {limit}"


def outcome(run, text, **options):
    try:
        header, rows = run(text, **options)
    except CallerError as error:
        return error.code, error.message
    # The engine's sort drops the sign of zero.
    return header, [[repr(cell + 0.0 if isinstance(cell, float) else cell) for cell in row] for row in rows]


@pytest.mark.slow
@pytest.mark.parametrize("is_postgres", [False, True])
@pytest.mark.parametrize("seed", [1])
def test_operators_agree_with_the_engine(seed, is_postgres):
    rng = random.Random(f"{seed} {is_postgres}")
    tables, panels = random_tables(rng), RandomPanels(rng, is_postgres)
    run = tables.postgres_query if is_postgres else tables.query
    without_engine = 0
    for _ in range(180):
        text = panels.query()
        zone = rng.choice((UTC, UTC, ZoneInfo("Europe/Berlin")))
        omitted = rng.choice((None, None, push_conditions))
        rules = tuple(rule for rule in RULES if rule is not omitted)
        with patch.object(EngineConnection, "start", autospec=True, side_effect=EngineConnection.start) as start:
            actual = outcome(run, text, zone=zone, rules=rules)
        without_engine += not start.called and isinstance(actual[1], list)
        expected = outcome(run, text, zone=zone, rules=tuple(r for r in rules if r is not bypass_engine))
        if isinstance(expected[1], str) and isinstance(actual[1], list) and text.split()[-2] in ("LIMIT", "OFFSET"):
            # The engine failed on a row that is not in the result, so it must fail for the whole result too.
            whole = re.sub(r"(LIMIT|OFFSET) \d+", "", text)
            assert isinstance(outcome(run, whole, zone=zone, rules=rules)[1], str), text
        else:
            assert actual == expected, text
    assert without_engine >= 50


@pytest.mark.parametrize(
    "text",
    [
        "SELECT 7",
        "SELECT d FROM t WHERE unit = '2' ORDER BY time DESC LIMIT 1",
        "SELECT time, unit, d AS value, 'volts' AS metric FROM t WHERE site = 'n' ORDER BY 1",
        "SELECT {window}, avg(d), max(i) FROM t WHERE site = 'n' GROUP BY 1 ORDER BY 1",
        "SELECT {window}, unit, count(*) FROM t GROUP BY 1, 2 ORDER BY 1 DESC, 2 LIMIT 5",
        "SELECT avg(d), max(time) FROM t WHERE site = 'n'",
        "SELECT unit, last(d, time) FROM t WHERE site = 'n' GROUP BY unit",
        "SELECT DISTINCT ON (unit) unit, d FROM t WHERE site = 'n' ORDER BY unit, time DESC",
        "SELECT site, max(d) FROM t GROUP BY site HAVING max(d) > 1.5 ORDER BY 2 DESC LIMIT 3",
        "SELECT DISTINCT site FROM t ORDER BY 1",
        "SELECT time, unit, d FROM t WHERE d > 1 ORDER BY 1 DESC",
        "SELECT * FROM t WHERE (d < -1.5 OR d >= 2) AND s = 'a' AND i IS NOT NULL",
    ],
)
def test_common_panels_need_no_engine(text):
    tables = random_tables(random.Random(1))
    with patch.object(EngineConnection, "start", side_effect=AssertionError("the engine ran")):
        tables.query(text.format(window=WINDOWS[False][0]))
        tables.postgres_query(text.format(window=WINDOWS[True][0]))
    assert all(scan.fragment.row_filter for scan in tables.requests if hasattr(scan, "fragment"))


def numbers_table(values, kind="INT64"):
    tables = MemoryTables()
    tables.create("t", f"unit STRING TAG, n {kind}", [(time, "u", value) for time, value in enumerate(values)])
    return tables


@pytest.mark.parametrize(
    ("text", "function"),
    [
        ("SELECT n * 3 FROM t ORDER BY time", lambda values: [3 * value for value in values]),
        ("SELECT sum(n * 3) OVER () FROM t", lambda values: [3 * sum(values)] * len(values)),
    ],
)
def test_a_repeated_query_reads_the_rows_of_each_execution(text, function):
    for values in ([1, 2], [5], [], [INT64_MAX], [7, 8, 9], list(range(5_000)), [4]):
        if INT64_MAX in values:
            with pytest.raises(CallerError, match="overflow"):
                numbers_table(values).query(text)
        else:
            assert [cell for (cell,) in numbers_table(values).query(text)[1]] == function(values)


@pytest.mark.parametrize("length", [1, 4, 5, 6, 50])
def test_a_list_in_the_select_list_tests_the_rows_of_each_execution(length):
    text = f"SELECT CASE WHEN n IN ({', '.join(map(str, range(length)))}) THEN -1 ELSE n END FROM t ORDER BY time"
    for values in ([100, 0, 300], [777, 888, 0], list(range(300)), [3]):
        expected = [-1 if value < length else value for value in values]
        assert [cell for (cell,) in numbers_table(values).query(text)[1]] == expected
