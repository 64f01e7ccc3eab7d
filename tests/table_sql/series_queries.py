"""Random queries that follow devices through time: counters, percentiles, windows, FILL and lookups."""

from tests.table_sql.combined_queries import CombinedQueries
from tests.table_sql.random_queries import NUMBERS

# All but the first two can cover several devices, whose rows interleave and share times.
PARTITIONS = (("site", "unit"), ("unit", "site"), ("unit",), ("unit",), ("site",), ("model",), ("upper(unit)",))
INSIDE = "within_group => true"
ROW_FRAMES = (
    *("ROWS 3 PRECEDING", "ROWS 1 PRECEDING", "ROWS BETWEEN 2 PRECEDING AND 2 FOLLOWING", "ROWS UNBOUNDED PRECEDING"),
    *("ROWS BETWEEN 4 PRECEDING AND 1 PRECEDING", "ROWS BETWEEN 1 FOLLOWING AND 9 FOLLOWING", "ROWS CURRENT ROW"),
)


class SeriesQueries(CombinedQueries):
    """Generates queries over a large table `m` and a small table `n`, with fully determined results."""

    def query(self) -> str:
        forms = (self.readings, self.readings, self.over_neighbors, self.over_neighbors, self.over_neighbors)
        forms += (self.percentiles, self.filled_series, self.joined_series, self.end_rows, self.lateral, self.nearest)
        return self.rng.choice((*forms, self.members, self.superseded))()

    def some_where(self, *tables: str) -> str:
        """Return a WHERE clause that leaves most series several rows, or none."""
        return self.rng.choice(("", "", f" WHERE {self.test(*tables[:1])}", self.where(*tables)))

    def number(self) -> str:
        return self.rng.choice((*NUMBERS, *NUMBERS, "abs(i)", "d * f", "CASE WHEN b THEN d END"))

    def counter(self) -> str:
        """Return a number that seldom falls to below 0, because that fails the query."""
        return self.rng.choice(("floor(abs({}) % 10)",) * 6 + ("abs({})", "{}")).format(self.number())

    def grouping(self, calls: list[str], rows: str) -> str:
        pick = self.rng.choice
        keys = [*pick(((), *PARTITIONS)), *pick(((), (), (), (self.bins(),), ("date_trunc('month', time)",), ("b",)))]
        group = f" GROUP BY {pick(('{}',) * 9 + ('ROLLUP ({})',)).format(', '.join(keys))}" if keys else ""
        calls = [call + pick(("",) * 7 + (" FILTER (WHERE i > -9)",)) for call in calls]
        calls += pick(((), (), ("count(*)",), ("max(d)", "last(i, time)")))
        return f"SELECT {', '.join(keys + calls)} FROM {rows}{group}{pick(('', '', '', ' HAVING count(i) > 1'))}"

    def readings(self) -> str:
        pick, number, counter = self.rng.choice, self.number, self.counter
        calls = (
            *(f"sum(counter_diff({counter()}))", f"{pick(('max', 'avg', 'count'))}(counter_diff({counter()}) * f)"),
            *(f"increase({counter()}, {INSIDE})", f"1000 / nullif(max(i), 0) * increase({counter()}, {INSIDE})"),
            *(f"time_weighted_avg({number()}, {INSIDE})", f"time_weighted_avg({number()}, 'previous', {INSIDE})"),
            f"{pick(('sum', 'max'))}(diff({number()}{pick(('', ', false'))}))",
        )
        table = pick(("m", "m", "m", f"(SELECT * FROM m{self.some_where()})"))
        return self.grouping(self.rng.sample(calls, pick((1, 1, 2))), table + self.some_where())

    def percentiles(self) -> str:
        pick, number = self.rng.choice, self.number
        order = f"({pick((0, 0.25, 0.5, 0.95, 1))}) WITHIN GROUP (ORDER BY {number()}{pick(('', '', ' DESC'))})"
        calls = f"percentile_cont{order}", f"percentile_disc{order}", f"median({number()})", f"mode({pick('is')})"
        calls += (f"approx_percentile({number()}, 0.3)",)
        return self.grouping(self.rng.sample(calls, pick((1, 1, 2))), self.source("m") + self.some_where())

    def window_call(self, keys: tuple[str, ...]) -> str:
        pick, number = self.rng.choice, self.number()
        by_time = f"PARTITION BY {', '.join(keys)} ORDER BY time{pick(('', '', '', ' DESC'))}"
        # Without further sort keys, the order is determined only if no devices with the same key share a time.
        window = by_time if len(keys) == 2 or keys == ("unit",) else f"{by_time}, site, unit"
        aggregate = f"{pick(('sum', 'avg', 'min', 'max', 'count'))}({number})"
        shift = f"{pick(('lag', 'lead'))}({number}{pick(('', '', ', 0', ', 2', ', 7', ', 1, 0'))})"
        elapsed = f"(CAST(lead(time) OVER ({window}) AS INT64) - CAST(time AS INT64))"
        calls = (
            *(f"{number} - {shift} OVER ({window})", f"{shift}{pick(('', ' IGNORE NULLS'))} OVER ({window})"),
            *(f"d * {elapsed}", f"(lead(d) OVER ({window}) - d) * 1000000 / nullif({elapsed}, 0)"),  # integral, rate
            *(f"{aggregate} OVER ({window} {pick(ROW_FRAMES)})", f"avg({number}) OVER ({window} ROWS 3 PRECEDING)"),
            f"{aggregate} OVER ({by_time}{pick(('', ' RANGE 9d PRECEDING'))})",
            f"{pick(('first_value', 'last_value'))}({number}) OVER ({window} {pick(ROW_FRAMES)})",
            pick((f"row_number() OVER ({window})", f"rank() OVER ({by_time})", f"length(lag(s) OVER ({window}))")),
            pick((f"counter_diff(floor(abs({number}) % 10))", f"{aggregate} OVER (PARTITION BY {', '.join(keys)})")),
        )
        return pick(calls)

    def over_neighbors(self) -> str:
        pick, keys = self.rng.choice, self.rng.choice(PARTITIONS)
        other = pick(("i", "i", self.window_call(keys), self.window_call(("site",))))
        table = "moved" if keys == ("unit",) else "m"
        rows = f"(SELECT *, {self.window_call(keys)} w, {other} x FROM {table}{self.some_where()})"
        rows += pick((self.some_where(), self.some_where(), " WHERE w > 0", " WHERE w IS NULL OR x > 3"))
        if self.rng.random() < 0.3:
            limit = pick(("", "", " ORDER BY time DESC, site, unit LIMIT 5", " ORDER BY w, time, site, unit LIMIT 5"))
            return f"SELECT time, site, unit, w, x FROM {rows}{limit}"
        return self.grouping([f"{pick(('max', 'sum', 'avg', 'count', 'median'))}(w)", "min(x)"], rows)

    def filled_series(self) -> str:
        pick = self.rng.choice
        method = pick(("PREVIOUS", "LINEAR", "PREVIOUS TIME_BOUND 9d"))
        table, group = pick((("m", "2, 3"), ("moved", "3")))
        rows = f"SELECT time, site, unit, model, i, d, b FROM {table}{self.some_where()}"
        filled = f"{rows} FILL METHOD {method}{pick(('', f' FILL_GROUP {group}'))}"
        return pick((filled, self.grouping(["sum(d)", "count(i)"], f"({filled})")))

    def joined_series(self) -> str:
        pick = self.rng.choice
        kind, symbol = pick((("", "="), ("LEFT", "="), ("FULL", "="), ("ASOF", ">"), ("ASOF LEFT", "<=")))
        condition = f"{self.same_keys('a', 'c')} AND a.time {symbol} c.time"
        call = pick(("sum(a.d - c.d)", "count(c.i)", f"increase(abs(a.i) / 3, a.time, {INSIDE})", "median(c.f)"))
        rows = f"m a {kind} JOIN {pick(('m', 'moved', 'n'))} c ON {condition}{self.some_where('a', 'c')}"
        return f"SELECT {pick(('a.site', 'a.unit', 'c.unit', 'a.b'))}, {call}, count(*) FROM {rows} GROUP BY 1"

    def end_rows(self) -> str:
        """Return a query for the rows at the first or last time of each key."""
        pick = self.rng.choice
        end, beyond = pick((("max", ">"), ("min", "<")))
        key = pick(("site", "unit", "model", "s"))
        rows = f"FROM {pick(('m', 'm', 'm', 'n'))} c WHERE {pick(('true', 'true', self.test('c')))}"
        ends = f"SELECT {key} k, {end}(time) t {rows} GROUP BY 1{pick(('', '', ' HAVING count(*) > 9'))}"
        same = f"{rows} AND {self.same_keys('c', 'a')}"
        source = pick(
            (
                f"m a {pick(('', '', 'LEFT', 'RIGHT'))} JOIN ({ends}) e ON a.{key} = k AND a.time = t WHERE true",
                f"({ends}) e, m a WHERE a.time = t{pick(('', f' AND k = a.{key}'))}",
                f"m a WHERE ({key}, time) {pick(('IN', 'IN', 'NOT IN'))} ({ends})",
                f"m a WHERE time {pick(('=', '=', '<'))} (SELECT {end}(time) {same})",
                f"m a WHERE time {beyond} (SELECT {end}(time) {same}) {pick('+-')} 9d",
                f"m a WHERE time {beyond}= (SELECT time {pick((rows, same))} ORDER BY time DESC LIMIT 1)",
                f"m a WHERE NOT EXISTS (SELECT 1 {same} AND c.time {beyond} a.time)",
                f"(SELECT *, {end}(time) OVER (PARTITION BY {key}) t FROM m{self.some_where()}) a WHERE time = t",
            )
        )
        columns = pick(("a.time, a.site, a.unit, a.d", "count(*), sum(a.i)"))
        return f"SELECT {columns} FROM {source}{pick(('', '', ' AND ' + self.test('a')))}"

    def superseded(self) -> str:
        """Return a query that finds end rows through a window's first value or the absence of other rows."""
        pick = self.rng.choice
        keys = ", ".join(pick(PARTITIONS))
        frame = pick(("", "ROWS BETWEEN UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING", pick(ROW_FRAMES)))
        window = f"OVER (PARTITION BY {keys} ORDER BY time{pick(('', ' DESC'))}, site, unit {frame})"
        call = pick((f"first_value({self.number()})", f"last_value({self.number()})", "max(time)"))
        others = f"{self.same_keys('c', 'a')} AND {pick(('c.time > a.time', self.near_times('c', 'a')))}"
        test = pick(("a.site IS NOT NULL AND a.unit IS NOT NULL", self.test("a")))
        columns = pick(("a.time, a.site, a.unit, a.d", "count(*), max(a.time)"))
        return pick(
            (
                f"SELECT DISTINCT {keys}, {call} {window} FROM m{self.some_where()}",
                f"SELECT {columns} FROM m a WHERE NOT EXISTS (SELECT {pick('1*')} FROM m c WHERE {others}) AND {test}",
                f"SELECT {columns} FROM {pick('mmn')} a LEFT JOIN m c ON {others} "
                f"WHERE c.{pick(('time', 'time', 'site', 'd'))} IS NULL AND {test}",
            )
        )

    def lateral(self) -> str:
        pick = self.rng.choice
        tests = [self.same_keys("c", "a"), *pick(((), (), ("c.d IS NOT NULL",), (self.test("c"),)))]
        tests += [self.near_times("c", "a")] * (self.rng.random() < 0.8)
        rows = f"FROM m c WHERE {' AND '.join(tests)}"
        order = f"ORDER BY c.time{pick(('', ' DESC'))}"
        calls = "max(c.time)", "min(c.time)", "last(c.d)", "first_by(c.i, c.time)", "max_by(c.d, c.time)", "count(*)"
        subquery = pick(
            (
                f"SELECT c.time {rows} {order} LIMIT 1",
                f"SELECT c.d {rows} {order}, c.site, c.unit LIMIT {pick((1, 1, 2))}",
                f"SELECT {', '.join(self.rng.sample(calls, pick((1, 1, 2))))} {rows}",
            )
        )
        join = pick((", LATERAL ({}) x", " LEFT JOIN LATERAL ({}) x ON true")).format(subquery)
        return f"SELECT a.time, a.site, x.* FROM n a{join}{self.some_where('a')}"

    def nearest(self) -> str:
        """Return a join with all earlier or later rows, of which only the nearest or farthest are kept."""
        pick = self.rng.choice
        condition = f"{self.same_keys('c', 'a')} AND {self.near_times('c', 'a')}"
        rows = f"n a {pick(('', '', 'LEFT'))} JOIN m c ON {condition}{self.some_where('a', 'c')}"
        keys = pick(("a.time, a.site, a.unit", "a.time, a.site, a.unit", "a.site", "a.time, c.unit", "a.time, c.b"))
        order = f"c.time{pick(('', ' DESC'))}"
        ranks = f"SELECT a.time, c.d, rank() OVER (PARTITION BY {keys} ORDER BY {order}) r FROM {rows}"
        call = pick(("max(c.time)", "min(c.time)", "last(c.d, c.time)", "max_by(c.d, c.time)", "max(c.time), count(*)"))
        return pick(
            (
                f"SELECT * FROM ({ranks}) WHERE r <= {pick((1, 1, 2))}",
                f"SELECT DISTINCT ON ({keys}) {keys}, c.d FROM {rows} ORDER BY {keys}, {order}, c.d",
                f"SELECT {keys}, {call} FROM {rows} GROUP BY {keys}",
                f"SELECT a.time, e.d FROM n a JOIN m e ON {self.same_keys('e', 'a')} "
                f"WHERE e.time = (SELECT {pick(('min', 'max'))}(c.time) FROM m c WHERE {condition})",
            )
        )

    def members(self) -> str:
        """Return an aggregate of the devices that a small table selects or labels."""
        pick = self.rng.choice
        rows = f"FROM n c WHERE {self.same_keys('c', 'a')} AND {self.test('c')}"
        latest = f"SELECT DISTINCT ON (site, unit) * FROM n{self.some_where()} ORDER BY site, unit, time DESC"
        call = pick(
            ("sum(a.d)", "count(*)", "avg(a.i * a.f)", "median(a.d)", f"increase(abs(a.i) / 3, a.time, {INSIDE})")
        )
        exists = f"{pick(('', '', 'NOT'))} EXISTS (SELECT {pick(('1', '*', 'count(*)'))} {rows})"
        return pick(
            (
                f"SELECT {call} FROM m a WHERE {exists}{pick(('', '', ' OR b'))}",
                f"SELECT c.s, {call} FROM m a {pick(('', 'LEFT', 'RIGHT'))} JOIN ({latest}) c "
                f"ON {self.same_keys('c', 'a')} GROUP BY 1",
                f"SELECT c.s, {call} FROM n c LEFT JOIN m a ON {self.same_keys('c', 'a')} GROUP BY 1",
                f"SELECT k, {call} FROM (SELECT a.*, c.s k FROM m a, n c WHERE {self.same_keys('c', 'a')}) a "
                "GROUP BY 1",
            )
        )
