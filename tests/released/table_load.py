"""Line protocol, table statements and queries against real nodes, checked against a dict."""

import json
from collections import Counter
from contextlib import closing
from typing import Any

from tests.support.http_calls import HttpCaller

DEVICES = 5
DAY_MS = 86_400_000
WEEK_MS = 7 * DAY_MS
LOGIN = "collector:secret12"


def execute(port: int, sql: str, login: str = "root:root") -> Any:
    route = "query" if sql.startswith(("SELECT", "EXPLAIN", "DELETE DEVICES")) else "nonQuery"
    with closing(HttpCaller(port)) as caller:
        _, response = caller.call("POST", f"/rest/table/v1/{route}", json.dumps({"sql": sql, "database": "w"}), login)
    assert response.get("code", 200) == 200, (sql, response)
    return response.get("values")


class TableLoad:
    """A table whose sender names a retention policy. Every step writes a new partition and empties an older one."""

    def __init__(self) -> None:
        self._values: dict[tuple[str, int], int] = {}  # by tag and time
        self._steps = 0

    def write(self, port: int) -> None:
        if not self._steps:
            execute(port, "CREATE DATABASE w")
            execute(port, "CREATE TABLE m (k TAG, step ATTRIBUTE, v INT64)")
            execute(port, "CREATE USER collector 'secret12'")
            execute(port, "GRANT ALL ON DATABASE w TO USER collector")
        step = self._steps = self._steps + 1
        rows = {(f"d{device}", step * WEEK_MS): step * device for device in range(DEVICES)}
        lines = "\n".join(f"m,k={tag} v={value}i,extra=1 {time}" for (tag, time), value in rows.items())
        with closing(HttpCaller(port)) as caller:
            assert caller.call("POST", "/write?db=w&rp=raw&precision=ms", lines, LOGIN) == (204, "")
        deleted, oldest = f"d{step % DEVICES}", (step - 2) * WEEK_MS
        execute(port, f"UPDATE m SET step = '{step}'")
        execute(port, "ALTER TABLE m DROP COLUMN extra")
        execute(port, f"DELETE DEVICES FROM m WHERE k = '{deleted}'")
        execute(port, f"DELETE FROM m WHERE time < {oldest}")
        rows |= self._values
        self._values = {(tag, time): value for (tag, time), value in rows.items() if tag != deleted and time >= oldest}

    def check(self, port: int) -> None:
        expected = [[time, tag, str(self._steps), value] for (tag, time), value in sorted(self._values.items())]
        assert execute(port, "SELECT * FROM m ORDER BY k, time", LOGIN) == expected
        totals = execute(port, "SELECT count(*), sum(v) FROM m WHERE time > 0", LOGIN)
        assert totals == [[len(expected), sum(self._values.values())]]


class ViewLoad:
    """A table with a materialized view. Every step adds a day and overwrites a row of an earlier one."""

    FILTERED = "SELECT k, sum(v * v) FROM farm.tanks WHERE v % 3 <> 1 GROUP BY k ORDER BY k"

    def __init__(self) -> None:
        self._values: dict[tuple[int, str], int] = {}  # by time and tag
        self._steps = 0

    def write(self, port: int) -> None:
        if not self._steps:
            execute(port, "CREATE DATABASE farm")
            execute(port, "CREATE TABLE farm.tanks (k TAG, v INT64)")
            query = "SELECT date_bin(1d, time) AS time, sum(v) AS total FROM farm.tanks GROUP BY 1"
            execute(port, f"CREATE MATERIALIZED VIEW farm.daily AS {query}")
        step = self._steps = self._steps + 1
        rows = {(step * DAY_MS, f"d{device}"): step + device for device in range(DEVICES)}
        rows[step // 2 * DAY_MS, "d0"] = 100 * step
        execute(port, f"INSERT INTO farm.tanks VALUES {', '.join(str((*key, value)) for key, value in rows.items())}")
        self._values |= rows

    def check(self, port: int, database: str = "farm") -> None:
        """Check a filter and an aggregation that the data groups execute, and the refreshed view."""
        squares, totals = Counter[str](), Counter[int]()
        for (time, tag), value in self._values.items():
            totals[time] += value
            if value % 3 != 1:
                squares[tag] += value * value
        assert execute(port, self.FILTERED.replace("farm", database)) == sorted(map(list, squares.items()))
        rows = execute(port, f"SELECT * FROM {database}.tanks WHERE v % 2 = 0 ORDER BY time, k")
        assert rows == [[*key, value] for key, value in sorted(self._values.items()) if value % 2 == 0]
        execute(port, f"REFRESH MATERIALIZED VIEW {database}.daily")
        assert execute(port, f"SELECT * FROM {database}.daily ORDER BY time") == sorted(map(list, totals.items()))
