"""On real processes, one UNDO repairs each mistake, while senders write and nodes are killed, added and replaced."""

import http.client
import json
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from itertools import count
from typing import Any

import pytest

from bench.harness.thrift import execute_as_0_12
from tests.support.http_calls import HttpCaller
from tests.support.processes import Processes

pytestmark = pytest.mark.slow

ROOT, BRIDGE = "root:root", "bridge:bridge-secret"
HOUR_MS = 3_600_000
HISTORY_HOURS = 600
PATIENCE_S = 60
# By database: the account of its sender, and the mistake. The administrator's lines create again what is dropped.
TABLE_MISTAKES = {
    "d1": (BRIDGE, "DROP TABLE d1.m"),
    "d2": (BRIDGE, "DROP DATABASE d2"),
    "d3": (ROOT, "DROP DATABASE d3"),
    "d4": (BRIDGE, "ALTER TABLE d4.m DROP COLUMN volts"),
    "d5": (ROOT, "ALTER TABLE d5.m DROP COLUMN kw"),
    "d6": (BRIDGE, "DELETE FROM d6.m WHERE time >= 20260301"),
    "d7": (BRIDGE, "UPDATE d7.m SET volts = 0"),
    "d8": (BRIDGE, "DROP MATERIALIZED VIEW d8.daily"),
    "d9": ("gateway:gateway-secret", "DROP USER gateway"),
    "d10": ("member:member-secret", "DROP ROLE writers"),
}
TREE_MISTAKES = {"root.t1": "DELETE TIMESERIES root.t1.d.wh", "root.t2": "DELETE DATABASE root.t2"}


class Plant:
    """The databases of the mistakes, and for each the numbers of its acknowledged readings."""

    def __init__(self, cluster: Processes) -> None:
        self._port = cluster.member(1).web_port
        self._start_ms = int(time.time()) * 1_000 - HISTORY_HOURS * HOUR_MS
        self.acknowledged: dict[str, set[int]] = {name: set() for name in TABLE_MISTAKES | TREE_MISTAKES}

    def _post(self, path: str, body: str, who: str = ROOT) -> tuple[int, Any]:
        with closing(HttpCaller(self._port)) as caller:
            return caller.call("POST", path, body, who)

    def sql(self, statement: str, route: str = "table/v1/nonQuery") -> Any:
        status, response = self._post(f"/rest/{route}", json.dumps({"sql": statement}))
        assert (status, response.get("code", 200)) == (200, 200), (statement, response)
        return response

    def _time(self, number: int) -> int:
        return self._start_ms + min(number, HISTORY_HOURS) * HOUR_MS + number

    def reading(self, number: int) -> list[Any]:
        return [self._time(number), f"m{number % 5}", number / 4, None if number % 3 == 1 else 230.5 + number]

    def send(self, database: str, numbers: range) -> None:
        if database in TREE_MISTAKES:
            values = ", ".join(f"({self._time(number)}, {number})" for number in numbers)
            body = json.dumps({"sql": f"INSERT INTO {database}.d (time, wh) VALUES {values}"})
            is_stored = self._post("/rest/v2/nonQuery", body)[1].get("code") == 200
        else:
            lines = "\n".join(
                f"m,meter={meter} kw={kw}{f',volts={volts}' if volts else ''} {stamp}"
                for stamp, meter, kw, volts in map(self.reading, numbers)
            )
            is_stored = self._post(f"/write?db={database}&precision=ms", lines, TABLE_MISTAKES[database][0])[0] == 204
        if is_stored:
            self.acknowledged[database].update(numbers)

    def create(self) -> None:
        for user in ("bridge", "gateway", "member"):
            self.sql(f"CREATE USER {user} '{user}-secret'")
        self.sql("CREATE ROLE writers")
        self.sql("GRANT ROLE writers TO member")
        for grantee in ("USER bridge", "USER gateway", "ROLE writers"):
            self.sql(f"GRANT INSERT ON ANY TO {grantee}")
        for name in TABLE_MISTAKES:
            self.sql(f"CREATE DATABASE {name}")
            self.sql(f"CREATE TABLE {name}.m (meter TAG, kw DOUBLE, volts DOUBLE) WITH (TTL=365d)")
            query = f"SELECT date_bin(1d, time) AS time, count(kw) AS n FROM {name}.m GROUP BY 1"
            self.sql(f"CREATE MATERIALIZED VIEW {name}.daily AS {query}")
        for name in TREE_MISTAKES:
            self.sql(f"CREATE TIMESERIES {name}.d.wh(energy) INT64", "v2/nonQuery")
        for name in self.acknowledged:
            self.send(name, range(HISTORY_HOURS))
        self.sql("FLUSH")

    @contextmanager
    def sending(self) -> Iterator[None]:
        has_ended = threading.Event()

        def send_all() -> None:
            for number in count(HISTORY_HOURS):
                for name in self.acknowledged:
                    with suppress(OSError, http.client.HTTPException):  # the node is down
                        self.send(name, range(number, number + 1))
                if has_ended.wait(0.1):
                    return

        with ThreadPoolExecutor(1) as pool:
            sender = pool.submit(send_all)
            try:
                yield
            finally:
                has_ended.set()
            sender.result()

    def wait_for_readings(self, names: list[str]) -> None:
        """Wait until each of these databases has acknowledged further readings."""
        targets = {name: len(self.acknowledged[name]) + 3 for name in names}
        end = time.monotonic() + PATIENCE_S
        while late := [name for name in names if len(self.acknowledged[name]) < targets[name]]:
            assert time.monotonic() < end, late
            time.sleep(0.05)

    def check(self) -> None:
        for name in TABLE_MISTAKES:
            rows = self.sql(f"SELECT time, meter, kw, volts FROM {name}.m", "table/v1/query")["values"]
            numbers = [(row[0] - self._start_ms) % HOUR_MS for row in rows]
            stored = dict(zip(numbers, rows, strict=True))
            assert [number for number in self.acknowledged[name] if stored.get(number) != self.reading(number)] == []
            self.sql(f"REFRESH MATERIALIZED VIEW {name}.daily")
            total = self.sql(f"SELECT sum(n) FROM {name}.daily", "table/v1/query")["values"]
            assert total == [[sum(kw is not None for _, _, kw, _ in rows)]], name
            assert str(365 * 24 * HOUR_MS) in str(self.sql(f"SHOW TABLES FROM {name}", "table/v1/query")), name
        for name in TREE_MISTAKES:
            response = self.sql(f"SELECT energy FROM {name}.d", "v2/query")
            stored = dict(zip(response["timestamps"], response["values"][0], strict=True))
            assert [number for number in self.acknowledged[name] if stored.get(self._time(number)) != number] == []
            assert {type(value) for value in stored.values()} == {int}


@pytest.mark.parametrize("nodes", [1, 4])
def test_no_acknowledged_reading_is_lost(new_cluster: Callable[..., Processes], nodes: int) -> None:
    with new_cluster(nodes=nodes) as cluster:
        plant = Plant(cluster)
        plant.create()
        with plant.sending():
            plant.wait_for_readings(list(plant.acknowledged))
            for _, statement in TABLE_MISTAKES.values():
                plant.sql(statement)
            for statement in TREE_MISTAKES.values():
                plant.sql(statement, "v2/nonQuery")
            accepting = ["d3", "d5", "d6", "d7", "d8", *TREE_MISTAKES]
            plant.wait_for_readings(accepting)

            numbers = range(1, nodes + 1)
            for number in numbers:
                cluster.kill(number)
            cluster.launch(*numbers)
            cluster.wait()
            plant.wait_for_readings(accepting)
            plant.sql("FLUSH")
            execute_as_0_12(cluster.ports[0], "MERGE")
            cluster.add()
            if nodes > 1:
                cluster.kill(2)
                cluster.remove(2, through=1)

            for number, *_ in plant.sql("SHOW UNDO", "table/v1/query")["values"]:
                plant.sql(f"UNDO {number}")
            plant.wait_for_readings(list(plant.acknowledged))
        plant.check()
        assert cluster.complaints() == []
