"""Generates changes and small queries of both models, most of which can run as programs."""

import random

PARTITION_MS = 1_000
SPAN_MS = 5 * PARTITION_MS
EXPIRED_MS = 86_400_000  # the age of the rows that a TTL of an hour hides
SITES, METERS = "ab", ("m1", "m2", "m 3", "é")
DEVICES = ("root.p.d1", "root.p.d2", "root.p.d2.inner", "root.p.d3", "root.q.d1")
DEVICE_TESTS = (
    "meter LIKE 'm%'",
    "meter LIKE '_'",
    "site LIKE '_'",
    "meter IS NULL",
    "owner <> 'ann'",
    "(owner = 'bob' OR meter > site)",
    "(meter = 'm2' OR owner > site)",
)
CHOICES = (
    "CASE WHEN kw > 2 THEN 1 ELSE 0 END, CASE WHEN kw * 2 < 3 THEN 'low' WHEN n IN (7, 8) THEN s END",
    "CASE s WHEN 'x' THEN kw WHEN 'y' THEN -kw ELSE 0 END, if(ok, meter, 'off')",
    "coalesce(kw, f, 0), coalesce(s, owner), abs(kw - 3) * coalesce(f, 1), abs(f)",
    "CASE WHEN NOT ok THEN day END, CASE WHEN owner IS NULL THEN true ELSE ok END",
)
ROW_AGGREGATES = (
    "stddev(kw), var_pop(n), stddev_pop(f * 2.5), variance(DISTINCT n)",
    "count(DISTINCT n), count(DISTINCT s), count(DISTINCT kw), sum(DISTINCT n), count(DISTINCT meter)",
    "count(*) FILTER (WHERE kw > 2), avg(kw) FILTER (WHERE ok), count(DISTINCT s) FILTER (WHERE n > 7)",
    "sum(CASE WHEN ok THEN 1 ELSE 0 END), max(abs(kw)), last(coalesce(kw, 0)), count(CASE WHEN n > 7 THEN s END)",
)
SHIFTS = (
    "kw - lag(kw) OVER ({over})",
    "lead(s, 2) OVER ({over}), lag(kw * 2, 3) OVER ({over}), lag(time) OVER ({over})",
)
TABLE = (
    "CREATE TABLE m (site TAG, meter TAG, owner ATTRIBUTE, kw DOUBLE, f FLOAT, n INT32, ok BOOLEAN, s STRING, day DATE)"
)


class Generator:
    """Draws statements whose times are near `start`."""

    def __init__(self, rng: random.Random, start: int) -> None:
        self.rng, self.start = rng, start

    def one(self, *choices):
        return self.rng.choice(choices)

    def time(self) -> int:
        return self.start + self.rng.randrange(-1, SPAN_MS // 50 + 2) * 50

    def times(self) -> list[int]:
        first, step = self.time() - self.one(*[0] * 9, EXPIRED_MS), self.one(50, 100, 350)
        even = range(first, first + step * self.rng.randint(1, 12), step)
        return [*even] if self.rng.random() < 0.6 else [*{self.time() + self.one(0, 7) for _ in even}]

    def cells(self, null_share: float) -> str:
        number = self.rng.randint(-8, 30)
        values = number / 4, self.rng.randint(0, 99) / 10, number, self.one("true", "false"), f"'{self.one(*'xyzé')}'"
        return ", ".join("null" if self.rng.random() < null_share else str(value) for value in values)

    def span(self) -> str:
        low, high = sorted((self.time(), self.time()))
        return self.one(f"time >= {low} AND time < {high}", f"time > {low}", f"time <= {high}", f"time = {low}")

    def tree_change(self) -> str:
        device, share = self.one(*DEVICES), self.one(0, 0, 0.3)
        times = self.times()
        full = self.one(*times)  # a column of only nulls creates no series, and is refused
        rows = ", ".join(f"({time}, {self.cells(0 if time == full else share)}, 1)" for time in times)
        return self.one(
            *[f"INSERT INTO {device}(time, kw, f, n, ok, s, one) VALUES {rows}"] * 8,
            f"INSERT INTO {device}(time, extra{self.one(1, 2)}) VALUES ({self.time()}, 1.5)",
            f"DELETE FROM {device}.{self.one('kw', 'n', '*')} WHERE {self.span()}",
            f"DELETE FROM {device}.{self.one('kw', '*')} WHERE {self.span()}",
            f"DELETE TIMESERIES {device}.{self.one('extra1', 'ok')}",
            "FLUSH",
            "FLUSH",
        )

    def tree_query(self) -> str:
        one, low = self.one(*DEVICES), self.time()
        device = self.one(*[one] * 5, f"{one}, {self.one(*DEVICES)}", "root.p.d2, root.p.d1", "root.p.*")
        many = self.one("root.p.*", "root.p.*", "root.p.**", "root.p.d*", "root.p.d2.*, root.p.d1", "root.*.d1", one)
        tests = [
            self.one(self.span(), self.span(), f"time BETWEEN {low} AND {low + 900}", f"time = {low}", ""),
            self.one("", "", "", "kw > 2", "n <= 7 AND f > 1.5", "(ok = true OR s = 'x')", "gone > 1", "kw IS NULL"),
        ]
        where = f" WHERE {' AND '.join(filter(None, tests))}" if any(tests) else ""
        fill = self.one(*[""] * 6, " FILL(previous)", " FILL(previous, 200ms)", " FILL(linear)", " FILL(7)")
        limit = self.one("", "", " LIMIT 1", " LIMIT 3 OFFSET 2")
        end = fill + self.one("", "", " ORDER BY time DESC") + limit
        series = self.one("*", "kw", "n, kw, n", "s, ok", "kw AS power, f", "kw * 2 + n, abs(f)", "extra1, gone", "r")
        calls = self.one(
            "count(*)",
            "count(kw), max_value(kw), avg(n)",
            "sum(f), min_value(n), extreme(kw), sum(r)",
            "first_value(s), last_value(kw), max_time(ok), min_time(n)",
            "round(avg(kw * 1000), 1) AS watts",
            "__endTime, sum(n) / count(kw)",
        )
        edges = self.one(f"[{low}, {low + 1700})", f"({low}, {low + 2000}]")
        windows = f" GROUP BY ({edges}, {self.one('300ms', '1s', '200ms, 500ms', '1s, 400ms')})"
        by_device = f"{self.one('', '', ' ORDER BY time DESC', ' ORDER BY device DESC')}{limit} ALIGN BY DEVICE"
        return self.one(
            f"SELECT {self.one('kw', 's, n', 'r', '*')} FROM {many}{self.one('', f' WHERE {self.span()}')}{end}",
            f"SELECT {series} FROM {many}{where}{fill}{by_device}",
            f"SELECT {calls} FROM {many}{where}{self.one('', windows)}{by_device}",
            f"SELECT {calls} FROM {many}{where}{self.one('', windows + end, ' GROUP BY LEVEL = 1')}",
            f"SELECT LAST {self.one('*', 'kw, s', 'r')} FROM {many}{self.one('', f' WHERE {self.span()}')}{limit}",
            f"SELECT {series} FROM {device}{where}{end}",
            f"SELECT {series} FROM {device}{where}{end}",
            f"SELECT {series} FROM {device}{where}{fill} ORDER BY {self.one('kw DESC', 'n, time DESC')}{limit}",
            f"SELECT {self.one('diff(kw), n', 'sum(diff(n))')} FROM {device}{where}{end}",
            f"SELECT {self.one('', 'LAST ')}{self.one('d1.kw, d2.n', 'd2.inner.*', 'd1.r')} FROM root.p{where}",
            f"SELECT d1.kw - d2.kw, d2.inner.s FROM root.p{self.one('', ' WHERE d1.n > 7')}{end}",
            f"SELECT {calls} FROM {device}{where}",
            f"SELECT {calls} FROM {device}{where}{windows}{self.one('', '', ' HAVING count(n) > 1')}{end}",
            f"SELECT LAST {self.one('*', 'kw, s', 'r')} FROM {device}{self.one('', f' WHERE time >= {low}')}",
        )

    def table_change(self) -> str:
        site, meter, share = self.one(*SITES), self.one(*METERS), self.one(0, 0, 0.3, 0.9)
        tags = self.one(*[f"'{site}', '{meter}'"] * 9, f"'{site}', null")
        rows = ", ".join(f"({t}, {tags}, {self.cells(share)}, '2024-0{self.one(1, 2)}-09')" for t in self.times())
        special = self.one("'NaN'", "'Infinity'", "'-0.0'", "'1e300'")
        return self.one(
            *[f"INSERT INTO m (time, site, meter, kw, f, n, ok, s, day) VALUES {rows}"] * 12,
            f"INSERT INTO m (time, site, meter, kw) SELECT {self.time()}, {tags}, CAST({special} AS DOUBLE)",
            f"UPDATE m SET owner = '{self.one('ann', 'bob')}' WHERE meter = '{meter}'",
            f"UPDATE m SET kw = null WHERE meter = '{meter}' AND {self.span()}",
            f"DELETE FROM m WHERE meter = '{meter}' AND {self.span()}",
            f"DELETE FROM m WHERE n > 25 AND {self.span()}",
            f"DELETE DEVICES FROM m WHERE site = '{site}' AND meter = '{meter}'",
            "FLUSH",
            "FLUSH",
        )

    def table_query(self) -> str:
        site, meter = f"site = '{self.one(*SITES)}'", f"meter = '{self.one(*METERS)}'"
        tests = [
            self.one(f"{site} AND {meter}", f"{site} AND {meter}", site, meter, "owner = 'ann'", ""),
            self.one(*[""] * 8, *DEVICE_TESTS),
            self.one(self.span(), self.span(), ""),
            self.one("", "", "", "kw > 2", "kw * 2 < f + 3", "(s = 'x' OR ok)", "n IS NOT NULL", "f <= 4.5"),
            self.one(
                *[""] * 9, "n IN (1, 2, 7, 20)", "s IN ('x', 'é')", "NOT ok", "s LIKE 'x%'", "coalesce(kw, 0) < 1"
            ),
        ]
        rows = f"FROM m WHERE {' AND '.join(filter(None, tests))}" if any(tests) else "FROM m"
        columns = self.one("*", "kw", "time, meter, owner, s", "day, ok, 7 AS seven", "kw * 1000 AS w, round(f / 3, 2)")
        columns = self.one(columns, columns, self.one(*CHOICES))
        calls = self.one(
            *[self.one(*ROW_AGGREGATES)] * 3,
            "count(*)",
            "count(s), avg(kw), max(kw), min(n)",
            "sum(n), sum(f), max(day), min(time), max(time)",
            "last(kw), last(s)",
            "first(n), last_by(kw, time), last(time)",
            "round(avg(kw * 1000), 1), max(kw / n) - min(kw)",
            "round(sum(kw)), count(kw * 2)",
        )
        keys = self.one("meter", "site, meter", "date_bin(700ms, time)", "owner, date_bin(1s, time)", "n", "s")
        keys = self.one(keys, keys, keys, "date_bin(1mo, time)")
        order = f"time{self.one('', ' DESC')}, site, meter"
        windows = (
            f"ORDER BY {order}",
            "PARTITION BY site, meter ORDER BY time",
            "PARTITION BY ok, meter, site ORDER BY time DESC",
        )
        shifted = self.one(*SHIFTS).format(over=self.one(*windows))
        low, series = self.time(), self.one("", "", ", meter", ", site, owner")
        bounded = f"FROM m WHERE {' AND '.join(filter(None, [*tests, f'time BETWEEN {low} AND {low + 2500}']))}"
        fill = self.one("", " FILL METHOD PREVIOUS", " FILL METHOD PREVIOUS", " FILL METHOD CONSTANT 7")
        gaps = f"date_bin_gapfill({self.one('300ms', '1s')}, time){series}"
        return self.one(
            f"SELECT time, site, meter, {shifted} {rows} ORDER BY {order}",
            f"SELECT {gaps}, {calls} {bounded} GROUP BY {gaps}{self.one('', '', ' HAVING count(*) > 1')}{fill}",
            f"SELECT {columns} {rows}",
            f"SELECT {columns} {rows} ORDER BY {order}{self.one('', ' LIMIT 1', ' OFFSET 1 LIMIT 4')}",
            f"SELECT {columns} {rows} ORDER BY kw DESC, {order} LIMIT 3",
            f"SELECT {calls} {rows}",
            f"SELECT {keys}, {calls} {rows} GROUP BY {keys}{self.one('', ' HAVING count(*) > 1')}",
            f"SELECT {keys}, {calls} {rows} GROUP BY {keys} ORDER BY {keys} DESC LIMIT 5",
            f"SELECT max(w) FROM (SELECT kw * 2 AS w {rows}) AS r",
            f"SELECT DISTINCT meter, ok {rows}",
        )
