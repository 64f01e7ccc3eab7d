"""Random queries whose time range follows from expressions of the time, from OR, from a union or from events."""

from datetime import UTC, datetime

from tests.table_sql.combined_queries import CombinedQueries

SYMBOLS = ("<", "<=", "=", ">=", ">")
ZONES = ("Asia/Kathmandu", "America/New_York", "Australia/Lord_Howe")
SHIFTS = ("1 hour", "36 hours", "1 day", "9 days", "1 month", "1 month 2 days")


class BoundedQueries(CombinedQueries):
    """Generates queries over a large table `m` and a small table `n`, with fully determined results."""

    def query(self) -> str:
        forms = (self.over_groups, self.over_groups, self.union_rows, self.union_ends, self.around, self.preceding)
        return self.rng.choice((*forms, *forms, self.rows, self.grouped, self.paired, self.windowed, self.filled))()

    def instant(self) -> str:
        return f"CAST({self.time()} AS TIMESTAMP)"

    def moment(self, time: str) -> str:
        """Return an expression of a time that is a time too."""
        pick = self.rng.choice
        unit = pick(("hour", "day", "day", "week", "month"))
        moment = pick(
            (
                f"date_trunc('{unit}', {time})",
                f"date_trunc('{unit}', {time}, '{pick(ZONES)}')",
                f"date_bin({pick(('100h', '1d', '1mo'))}, {time})",
                f"time_bucket('{pick(('45 minutes', '5 days'))}', {time}, '{pick(ZONES)}')",
                f"({time} {pick('+-')} INTERVAL '{pick(SHIFTS)}')",
                f"({time} {pick('+-')} {pick(('90m', '9d', '1mo'))})",
            )
        )
        return self.moment(moment) if self.rng.random() < 0.2 else moment

    def measure(self) -> tuple[str, list[str]]:
        """Return an expression of `@time`, and three values that it may have."""
        times = sorted(self.time() for _ in range(3))
        dates = [datetime.fromtimestamp(time / 1_000, UTC) for time in times]
        moment = self.moment("@time")
        inner = self.rng.choice(("@time", "@time", moment))
        pattern, layout = self.rng.choice((("YYYY-MM", "%Y-%m"), ("YYYYMMDD", "%Y%m%d"), ("DD.MM.YYYY", "%d.%m.%Y")))
        field = self.rng.choice(("year", "month", "day"))
        return self.rng.choice(
            (
                *[(moment, [moment.replace("@time", f"CAST({time} AS TIMESTAMP)") for time in times])] * 3,
                (f"CAST({inner} AS DATE)", [f"DATE '{date:%Y-%m-%d}'" for date in dates]),
                (f"extract(epoch FROM {inner})", [str(time // 1_000) for time in times]),
                (f"extract({field} FROM {inner})", [str(getattr(date, field)) for date in dates]),
                (f"to_char({inner}, '{pattern}')", [f"'{date:{layout}}'" for date in dates]),
                (f"({self.instant()} - {inner})", ["INTERVAL '-9 days'", "INTERVAL '0 days'", "INTERVAL '20 days'"]),
                (f"CAST({inner} AS INT64) / 86400000", [str(time // 86_400_000) for time in times]),
            )
        )

    def comparison(self, operand: str, values: list[str]) -> str:
        pick = self.rng.choice
        return pick(
            (
                *[f"{operand} {pick(SYMBOLS)} {pick(values)}"] * 2,
                f"{pick(values)} {pick(SYMBOLS)} {operand}",
                f"{operand} BETWEEN {values[0]} AND {values[1]}",
                f"{operand} IN ({', '.join(values)})",
                f"({operand} <= {values[0]} OR {operand} {pick(('=', '>='))} {values[2]})",
            )
        )

    def test(self, table: str = "", depth: int = 0) -> str:
        if self.rng.random() < 0.5:
            return super().test(table, depth)
        starts = self.time(), self.time()
        spans = " OR ".join(f"@time BETWEEN {start} AND {start} + {self.rng.choice((1, 6))}d" for start in starts)
        test = f"({spans})" if self.rng.random() < 0.25 else self.comparison(*self.measure())
        return test.replace("@", f"{table}." if table else "")

    def over_groups(self) -> str:
        pick = self.rng.choice
        key, values = self.measure()
        key = key.replace("@", "")
        calls = pick(("count(*) x", "sum(i) x", "max(d * 2) x", "sum(count(*)) OVER (PARTITION BY site) x"))
        rows = f"FROM {self.source('m')}{pick(('', self.where()))}"
        groups = f"SELECT {key} k, site, {calls} {rows} GROUP BY {pick(('1, 2', '1, 2', '1, 2', 'ROLLUP (1, 2)'))}"
        inner = pick(
            (groups, groups, f"SELECT DISTINCT {key} k, site, i x {rows}", f"{groups} ORDER BY 1, 2, 3 LIMIT 9")
        )
        if self.rng.random() < 0.2:
            inner = f"SELECT {key} k, i x, count(*) OVER (PARTITION BY {pick((key, key, 'unit'))}) y {rows}"
        test = self.comparison("k", values) + pick(("", "", " AND x > 1", " OR x > 9"))
        return pick((*[f"SELECT * FROM ({inner}) WHERE {test}"] * 3, f"{groups} HAVING {self.comparison(key, values)}"))

    def union(self) -> str:
        pick = self.rng.choice
        lists = ("time, site, unit, i, d",) * 4 + (
            "time, upper(site) site, unit, i + 1 i, d",
            "time, 'x' site, s unit, i, d",
        )
        tables = pick(("mn", "nm", "mm", "nmn"))
        sides = (f"SELECT {pick(lists)} FROM {table}{pick(('', '', self.where()))}" for table in tables)
        test = pick(("", "", " WHERE site = 'north'", f" WHERE time < {self.time()}", " WHERE i > 0"))
        return f"({pick((' UNION ALL ',) * 5 + (' UNION ', ' EXCEPT ')).join(sides)}){test}"

    def union_rows(self) -> str:
        pick = self.rng.choice
        order = pick(("time DESC", "time DESC", "time", "site, time DESC", "d"))
        limit = f"LIMIT {pick((1, 5, 40))} OFFSET {pick((0, 0, 3))}"
        return f"SELECT * FROM {self.union()} ORDER BY {order}, time, site, unit, i, d {limit}"

    def union_ends(self) -> str:
        pick = self.rng.choice
        key = pick(("site", "site, unit", "unit", "i"))
        side, end, order = pick((("max", "last", "DESC"), ("min", "first", "ASC")))
        ends = f"{side}(time)", f"{end}(d, time)", f"{end}(i, time)", f"{side}_by(d, time)", f"{end}_by(i, time)"
        calls = ", ".join(self.rng.sample((*ends, *ends, "count(*)", "max(unit)", "min(time)"), pick((1, 2, 3))))
        ranked = f"SELECT *, rank() OVER (PARTITION BY {key} ORDER BY time {order}) r FROM {self.union()}"
        return pick(
            (
                f"SELECT {key}, {calls} FROM {self.union()} GROUP BY {key}",
                f"SELECT {calls} FROM {self.union()}",
                f"SELECT * FROM ({ranked}) WHERE r <= {pick((1, 3))}",
            )
        )

    def around(self) -> str:
        pick = self.rng.choice
        start = f"a.time {pick(('>', '>='))} c.time{pick(('', ' - 5h', ' - 2d', ' - 1mo', ' + c.i * 1h'))}"
        end = f"a.time {pick(('<', '<='))} c.time{pick(('', ' + 1', ' + 3d', ' + c.i * 1d'))}"
        condition = f"{pick(('', *[self.same_keys('a', 'c') + ' AND '] * 3))}{start} AND {end}"
        return pick(
            (
                f"SELECT a.time, a.site, a.d, c.time, c.unit {self.join(condition)}",
                f"SELECT c.time, count(*), sum(a.i) {self.join(condition)} GROUP BY 1",
                f"SELECT time, (SELECT sum(a.i) FROM m a WHERE {condition}) FROM {self.source('n')} c",
                f"SELECT time, d FROM m a WHERE {pick(('', 'NOT'))} EXISTS (SELECT 1 FROM n c WHERE {condition})",
            )
        )

    def preceding(self) -> str:
        pick = self.rng.choice
        tests = [self.near_times("a", "c"), *pick(((), (), (), (self.test("a"),), (self.near_times("a", "c"),)))]
        condition = " AND ".join((*pick(((), *[(self.same_keys("a", "c"),)] * 3)), *tests))
        order = f"a.time{pick(('', ' DESC'))}, a.site, a.unit"
        rows = f"SELECT a.time t, a.d FROM m a WHERE {condition} ORDER BY {order} LIMIT {pick((2, 5))}"
        rank = f"rank() OVER (PARTITION BY c.time, c.site, c.unit ORDER BY {order}) r"
        return pick(
            (
                f"SELECT c.time, c.site, x.* FROM {self.source('n')} c, LATERAL ({rows}{pick(('', ' OFFSET 2'))}) x",
                f"SELECT * FROM (SELECT c.time, a.time t, a.d, {rank} FROM n c JOIN m a ON {condition}) WHERE r <= 3",
            )
        )
