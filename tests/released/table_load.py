"""Line protocol, table statements and queries against real nodes, checked against a dict."""

import json
from contextlib import closing
from typing import Any

from tests.support.http_calls import HttpCaller

DEVICES = 5
WEEK_MS = 604_800_000
LOGIN = "collector:secret12"


def execute(port: int, sql: str, login: str = "root:root") -> Any:
    route = "query" if sql.startswith(("SELECT", "DELETE DEVICES")) else "nonQuery"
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
