"""Random tables and queries. Devices share timestamps, so that ties are common, and all numbers add up exactly."""

import math
import random
from datetime import date

COLUMNS = (
    "site STRING TAG, unit STRING TAG, model STRING ATTRIBUTE, i INT32, l INT64, f FLOAT, d DOUBLE, b BOOLEAN, "
    "s STRING, dt DATE"
)
HOUR = 3_600_000
FIRST_TIME, HOURS = -30 * 24 * HOUR, 120 * 24  # from before 1970, over many time partitions
NUMBERS = ("i", "l", "f", "d")
FIELDS = (*NUMBERS, "b", "s", "dt")
TEXT_TESTS = (
    *("@s = 'ok'", "@s = ''", "@s IN ('hot', 'ünï')", "@s LIKE '%o%'", "@s LIKE '_n_'", "@s NOT LIKE 'h%'"),
    *("@s LIKE '!ok' ESCAPE '!'", "strpos(@s, 'ï') > 0", "strpos(@s, 'o') < 2", "starts_with(@s, 'ho')"),
    *("(@s = '' OR ends_with(@s, 'k'))", "regexp_like(@s, 'h?o.')"),
)


def random_rows(rng: random.Random, count: int) -> list[tuple]:
    """Return rows in the order of `COLUMNS`, after the time. Some have no field at all."""
    sites, units = ("north", "south", "", "*", None), ("u1", "u2", "it's", None)
    devices = [(site, unit, rng.choice(("A1", "B2", None))) for site in sites for unit in units if rng.random() < 0.6]
    times = [FIRST_TIME + rng.randrange(HOURS) * HOUR + rng.choice((0, 0, 1, -1)) for _ in range(count // 3)]
    rows = {}
    for _ in range(count):
        time, device, density = rng.choice(times), rng.choice(devices), rng.choice((0, 0.5, 0.9, 0.9))
        values = (
            *(rng.randint(-20, 20), rng.randint(-(2**40), 2**40), rng.randint(-80, 80) / 4, rng.randint(-800, 800) / 8),
            *(rng.random() < 0.5, rng.choice(("ok", "hot", "", "ünï")), date(2025, rng.randint(1, 12), 28)),
        )
        rows[time, device] = (time, *device, *(value if rng.random() < density else None for value in values))
    return list(rows.values())


def same_rows(first: list[tuple], second: list[tuple]) -> bool:
    """Compare results in any order, with a tolerance for floating-point sums."""

    def key(row: tuple) -> list[str]:
        return [f"{cell + 0.0:.6g}" if isinstance(cell, float) else repr(cell) for cell in row]

    def same(left: object, right: object) -> bool:
        if isinstance(left, float) and isinstance(right, float):
            return math.isclose(left, right, rel_tol=1e-9, abs_tol=1e-9) or (math.isnan(left) and math.isnan(right))
        return left == right

    pairs = zip(sorted(first, key=key), sorted(second, key=key), strict=False)
    return len(first) == len(second) and all(all(map(same, left, right)) for left, right in pairs)


class Queries:
    """Generates queries over the tables `m` and `n` whose results are fully determined, apart from their order."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng

    def query(self) -> str:
        forms = (self.rows, self.grouped, self.grouped, self.grouped, self.chart, self.filled, self.joined, self.nested)
        return self.rng.choice((*forms, self.first_windows, self.distinct))()

    def time(self) -> int:
        return FIRST_TIME + self.rng.randrange(HOURS) * HOUR

    def test(self, table: str = "", depth: int = 0) -> str:
        pick, time, prefix = self.rng.choice, self.time(), f"{table}." if table else ""
        if depth < 2 and self.rng.random() < 0.2:
            left, right = self.test(table, depth + 1), self.test(table, depth + 1)
            return pick((f"({left} OR {right})", f"({left} AND {right})", f"NOT ({left})"))
        comparison = pick(("<", "<=", ">", ">=", "<>"))
        tests = (
            *(f"@time {comparison} {time}", f"{time} {comparison} @time", f"@time >= {time}"),
            f"@time BETWEEN {time} AND {time} + {pick((0, 3, 40))}d",
            pick(("@site = 'north'", "@site = '*'", "@site = ''", "@unit = 'it''s'", "@model = 'A1'")),
            pick(("@site IN ('north', 'south')", "@unit IN ('u1', NULL)", "@unit NOT IN ('u1')", "@site > @unit")),
            pick(("@unit IS NULL", "@model IS NOT NULL", "@site LIKE '%th'", "upper(@unit) = 'U2'")),
            pick(
                (
                    "@i > 0",
                    "@d <= @f",
                    "@b",
                    TEXT_TESTS[time // HOUR % len(TEXT_TESTS)],
                    "@l IS NULL",
                    "@site || @unit = 'northu1'",
                )
            ),
            pick(("@i * @f > -9", "@d BETWEEN -50 AND 0", "(@i = 3 OR @i > 12)", "@time % 2 = 0")),
        )
        return pick(tests).replace("@", prefix)

    def where(self, *tables: str) -> str:
        tests = [self.test(self.rng.choice(tables or ("",))) for _ in range(self.rng.choice((0, 1, 1, 2, 2, 3)))]
        return " WHERE " + " AND ".join(tests) if tests else ""

    def rows(self) -> str:
        pick = self.rng.choice
        columns = ", ".join(self.rng.sample(("time", "site", "model", *FIELDS, "i + d"), self.rng.randint(1, 4)))
        order = pick(("time, site, unit", "time DESC, site, unit", "site, time DESC, unit", "d, time, site, unit"))
        limit = pick(("", " ORDER BY time", f" ORDER BY {order} LIMIT {pick((0, 1, 5))} OFFSET {pick((0, 0, 3))}"))
        return f"SELECT {pick((columns, columns, '*'))} FROM m{self.where()}{limit}"

    def aggregate(self, only_last: bool) -> str:
        pick = self.rng.choice
        number, anything = pick(NUMBERS), pick((*FIELDS, "time", "unit", "model"))
        end = "last" if only_last else pick(("first", "last"))
        ends = (f"{end}({anything})", f"{end}_by({anything}, time)", f"{end}_by({pick(('time', 'site'))}, {anything})")
        others = (
            *("count(*)", f"count({anything})", f"{pick(('sum', 'avg', 'extreme'))}({number})"),
            f"{pick(('min', 'max'))}({pick((number, 'time', 'dt', 'site'))})",
            pick(("count(DISTINCT unit)", "max_by(d, time)", "min_by(s, i)", "count(*) FILTER (WHERE b)", "mode(i)")),
            pick((f"avg({number} * f)", f"count(DISTINCT {anything})", "max(s)", "count_if(i > 0)", "extreme(i - f)")),
            pick((f"stddev({number})", "var_pop(d) FILTER (WHERE b)", "covar_samp(d, f)", "sum(DISTINCT i % 5)")),
        )
        return pick(ends if only_last else (*ends, *others))

    def bins(self, function: str = "date_bin") -> str:
        width = self.rng.choice(("1d", "7d", "100h", "1mo", "2mo", *("1h", "1s") * (function == "date_bin")))
        return f"{function}({width}, time{self.rng.choice(('', f', {self.time()}'))})"

    def grouped(self) -> str:
        pick = self.rng.choice
        keys = [*pick(((), ("site",), ("site", "unit"), ("site", "unit"), ("model", "upper(unit)"), ("b",)))]
        keys += [self.bins()] * (self.rng.random() < 0.4)
        only_last = self.rng.random() < 0.25
        columns = [*keys, *(self.aggregate(only_last) for _ in range(self.rng.randint(0 if keys else 1, 3)))]
        group = f" GROUP BY {', '.join(keys)}" if keys else ""
        return f"SELECT {', '.join(columns)} FROM m{self.where()}{group}{pick(('', '', ' HAVING count(i) > 1'))}"

    def chart(self) -> str:
        """Return a query that aggregates only by time window, which often needs no merge step."""
        pick, low = self.rng.choice, self.time()
        simple = [f"{pick(('min', 'max', 'sum', 'avg', 'count'))}({pick(NUMBERS)})" for _ in range(pick((1, 2, 3)))]
        columns = ", ".join((*simple, pick(("count(*)", "max(dt)", "min(time)", self.aggregate(False)))))
        devices = pick(("", " AND site IN ('north', 'south')", " AND site = 'north' AND unit = 'u1'"))
        rows = f"FROM m WHERE time > {low} AND time < {low} + {pick((3, 30, 90))}d{devices}"
        return f"SELECT {self.bins()}, {columns} {rows} GROUP BY 1{pick(('', ' ORDER BY 1'))}"

    def first_windows(self) -> str:
        pick = self.rng.choice
        keys = [pick((self.bins(), self.bins(), "time")), *pick(((), (), ("site",), ("unit", "upper(site)"), ("b",)))]
        numbers = "".join(f", {number + 1}" for number in range(1, len(keys)))
        return (
            f"SELECT {', '.join(keys)}, count(*), {self.aggregate(False)} FROM m{self.where()} GROUP BY 1{numbers}"
            f"{pick(('', '', '', ' HAVING count(i) > 1'))} ORDER BY 1{pick(('', ' DESC'))}{numbers} "
            f"LIMIT {pick((1, 3, 9))} OFFSET {pick((0, 0, 2))}"
        )

    def distinct(self) -> str:
        columns = self.rng.choice(("site", "model, upper(unit)", "unit, b", "i % 3", self.bins()))
        limit = " ORDER BY 1 DESC LIMIT 3" if ", " not in columns or "date_bin" in columns else ""
        return f"SELECT DISTINCT {columns} FROM m{self.where()}{limit}"

    def filled(self) -> str:
        pick, low = self.rng.choice, self.time()
        fill = pick(("PREVIOUS", "LINEAR", "PREVIOUS TIME_BOUND 9d")) + pick(("", " FILL_GROUP 2, 3"))
        if self.rng.random() < 0.3:
            return f"SELECT time, site, unit, i, d, diff(f) FROM m{self.where()} FILL METHOD {fill}"
        return (
            f"SELECT {self.bins('date_bin_gapfill')}, site, unit, max(d), count(*) FROM m WHERE time > {low} AND "
            f"time <= {low} + 50d AND {self.test()} GROUP BY 1, 2, 3{pick(('', f' FILL METHOD {fill}'))}"
        )

    def joined(self) -> str:
        pick = self.rng.choice
        if self.rng.random() < 0.3:
            keys = pick(("", "a.site = c.site AND ", "a.site = c.site AND c.unit = a.unit AND "))
            join = f"ASOF {pick(('', 'LEFT'))} JOIN n c ON {keys}a.time {pick(('<', '<=', '>', '>='))} c.time"
        else:
            extra = pick(("", f" AND {self.test('a')}", f" AND {self.test('c')}"))
            join = f"{pick(('', 'LEFT', 'RIGHT', 'FULL'))} JOIN {pick('mn')} c ON a.time = c.time{extra}"
        return f"SELECT a.time, a.site, a.i, c.time, c.unit, c.d FROM m a {join}{self.where('a', 'c')}"

    def nested(self) -> str:
        pick = self.rng.choice
        inner = pick(
            (
                f"SELECT * FROM m{self.where()}",
                f"SELECT time, upper(site) site, unit, model, i + 1 i, l, f, d * f d, b, s FROM m{self.where()}",
                f"SELECT DISTINCT * FROM m{self.where()}",
                "SELECT * FROM m ORDER BY time, site, unit LIMIT 40",
                "SELECT * FROM m FILL METHOD PREVIOUS",
                "SELECT *, row_number() OVER (ORDER BY time, site, unit) AS r FROM m",
                f"SELECT * FROM m{self.where()} {pick(('UNION', 'UNION ALL', 'EXCEPT'))} SELECT * FROM n{self.where()}",
            )
        )
        return pick(
            (
                f"SELECT * FROM ({inner}){self.where()}",
                f"WITH q AS ({inner}) SELECT site, count(*), last(d) FROM q{self.where()} GROUP BY site",
                f"WITH q AS ({inner}) SELECT x.time, y.i FROM q x, q y WHERE x.time = y.time AND {self.test('x')}",
                f"SELECT time, i FROM n WHERE time IN (SELECT time FROM ({inner}){self.where()})",
                f"SELECT time, (SELECT max(d) FROM m WHERE m.site = n.site AND {self.test('m')}) FROM n{self.where()}",
            )
        )
