"""Random queries in which joins, subqueries and windows lie between a condition or an aggregate and its table."""

from tests.table_sql.random_queries import NUMBERS, Queries

KEYS = (("site",), ("unit",), ("site", "unit"), ("model",), ("s",))


class CombinedQueries(Queries):
    """Generates queries over a large table `m` and a small table `n`, with fully determined results."""

    def query(self) -> str:
        forms = (self.ranked, self.windowed, self.joined_groups, self.paired, self.bounded, self.looked_up)
        forms += (self.latest_present, self.first_pairs, self.at_times)
        return self.rng.choice((*forms, *forms, self.joined, self.nested, self.grouped, self.distinct))()

    def source(self, table: str) -> str:
        """Return a table, or a subquery with its columns."""
        other = self.rng.choice("mn")
        subqueries = (
            f"SELECT * FROM {table}{self.where()}",
            f"SELECT time, upper(site) site, unit, model, i + 1 i, l, f, d, b, s, dt FROM {table}",
            f"SELECT * FROM {table} {self.rng.choice(('UNION ALL', 'EXCEPT'))} SELECT * FROM {other}{self.where()}",
            f"SELECT * FROM {table} ORDER BY time DESC, site, unit LIMIT 9",
        )
        return f"({self.rng.choice(subqueries)})" if self.rng.random() < 0.25 else table

    def same_keys(self, first: str, second: str) -> str:
        return " AND ".join(f"{first}.{key} = {second}.{key}" for key in self.rng.choice(KEYS))

    def near_times(self, first: str, second: str) -> str:
        pick = self.rng.choice
        return f"{first}.time {pick(('<', '<=', '=', '>=', '>'))} {second}.time{pick(('', '', ' - 9d', ' + 9d'))}"

    def ranked(self) -> str:
        pick = self.rng.choice
        order = pick(("time", "time DESC", "model, time DESC", "unit", "d DESC"))
        function, ties = pick((("rank", ""), ("dense_rank", ""), ("row_number", ", time, site, unit")))
        window = f"{function}() OVER (PARTITION BY {', '.join(pick(KEYS))} ORDER BY {order}{ties})"
        rank = pick(("r = 1", "r = 1", "r <= 2", "r BETWEEN 2 AND 4", "(r = 1 OR r = 3)", "r > 2"))
        return f"SELECT * FROM (SELECT *, {window} r FROM m{self.where()}) WHERE {rank} AND {self.test()}"

    def latest_present(self) -> str:
        pick = self.rng.choice
        test = pick(
            ("d IS NOT NULL", "d IS NOT NULL", "NOT s IS NULL", "d IS NULL", f"d IS NOT NULL AND {self.test()}")
        )
        order = f"site, time{pick(('', ' DESC'))}, unit"
        column = pick(("d", "d", "s", "model"))
        return f"SELECT DISTINCT ON (site) site, time, {column} FROM m WHERE {test} ORDER BY {order}"

    def first_pairs(self) -> str:
        order = self.rng.choice(("a.time DESC", "a.time", "a.d", "c.time DESC", "a.site, a.time DESC"))
        columns = "a.time, a.site, a.unit, a.d, c.time, c.site, c.unit, c.i"
        return f"SELECT {columns} {self.join(self.same_keys('a', 'c'))} ORDER BY {order}, {columns} LIMIT 4"

    def at_times(self) -> str:
        """Return an ASOF join whose left side needs no scan, so that it narrows even a small table."""
        pick = self.rng.choice
        rows = ", ".join(f"('{pick(('north', 'south', '*'))}', CAST({self.time()} AS TIMESTAMP))" for _ in range(4))
        condition = f"{pick(('', 'a.site = c.site AND '))}a.t {pick(('<', '<=', '>', '>='))} c.time"
        right = pick(("m", "m", "m", self.source("m")))
        return f"SELECT * FROM (VALUES {rows}) a(site, t) ASOF {pick(('', 'LEFT'))} JOIN {right} c ON {condition}"

    def windowed(self) -> str:
        pick = self.rng.choice
        calls = [
            f"{pick(('lag(d)', 'sum(i)', 'count(*)', 'last(f)'))} OVER (PARTITION BY {', '.join(pick(KEYS))} "
            f"ORDER BY time, site, unit) w{number}"
            for number in range(pick((1, 2)))
        ]
        counter = pick(("", ", counter_diff(abs(i) / 3) c"))
        return f"SELECT * FROM (SELECT *, {', '.join(calls)}{counter} FROM m){self.where()}"

    def join(self, condition: str) -> str:
        sides = self.rng.sample((f"{self.source('m')} a", f"{self.source('n')} c"), 2)
        kind = self.rng.choice(("", "", "LEFT", "RIGHT", "FULL"))
        return f"FROM {sides[0]} {kind} JOIN {sides[1]} ON {condition}{self.where('a', 'c')}"

    def joined_groups(self) -> str:
        pick = self.rng.choice
        keys = pick(((), ("c.s",), ("a.site", "c.b"), ("a.site", "a.unit"), ("date_bin(30d, a.time)", "c.unit")))
        keys += pick(((), (), ("a.b",), ("date_trunc('month', a.time)",)))
        calls = (
            *("count(*)", "count(c.i)", "max(c.d)", "sum(c.i)", "min(a.time)", "count(DISTINCT a.i)", "stddev(a.d)"),
            *("last(a.d, a.time)", "max_by(c.l, a.time)", "count(DISTINCT a.unit)", "max(a.s)"),
            *(f"{function}(a.{pick(NUMBERS)})" for function in ("sum", "avg", "min", "count")),
        )
        group = f" GROUP BY {', '.join(keys)}" if keys else ""
        return f"SELECT {', '.join((*keys, *self.rng.sample(calls, 2)))} {self.join(self.same_keys('a', 'c'))}{group}"

    def paired(self) -> str:
        tests = self.same_keys("a", "c"), self.near_times("a", "c"), self.test("a"), self.test("c")
        condition = " AND ".join((self.same_keys("a", "c"), *self.rng.sample(tests, self.rng.randint(0, 2))))
        return f"SELECT a.time, a.site, a.d, c.time, c.unit, c.i {self.join(condition)}"

    def bounded(self) -> str:
        pick = self.rng.choice
        rows, key = f"FROM {self.source('n')} c{self.where('c')}", pick(("site", "unit", "model", "time"))
        correlated = f"FROM {self.source('m')} c WHERE {self.same_keys('c', 'a')} AND {self.near_times('c', 'a')}"
        test = pick(
            (
                f"a.time {pick(('<', '=', '>='))} (SELECT {pick(('min', 'max'))}(time) {rows}){pick(('', ' - 9d'))}",
                f"a.{key} {pick(('IN', 'IN', 'NOT IN', '= ALL', '> ANY'))} (SELECT {key} {rows})",
                f"a.time = (SELECT max(time) FROM m c WHERE {self.same_keys('c', 'a')})",
                f"{pick(('', 'NOT'))} EXISTS (SELECT 1 {correlated})",
            )
        )
        columns = pick(("time, site, d", "count(*), max(d), last(i, time)", "DISTINCT unit"))
        return f"SELECT {columns} FROM {pick(('m', 'm', 'n'))} a WHERE {test}{pick(('', f' AND {self.test()}'))}"

    def looked_up(self) -> str:
        pick = self.rng.choice
        tests = [self.same_keys("c", "a"), *pick(((), (self.test("c"),)))]
        tests += [self.near_times("c", "a")] * (self.rng.random() < 0.8)
        column, order = pick((("time", ""), ("d", ", c.site, c.unit"), ("i + a.i", ", c.site, c.unit")))
        nearest = f"FROM m c WHERE {' AND '.join(tests)} ORDER BY c.time{pick(('', ' DESC'))}{order} LIMIT 1"
        return f"SELECT time, site, (SELECT c.{column} {nearest}) FROM {self.source('n')} a{self.where('a')}"
