"""The client of the edge in the soak test of links: new rows, late rows, corrections and new definitions."""

from __future__ import annotations

import itertools
import random
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from threading import Event
from typing import Any

from iotdb_cluster.cli.client.connection import Disconnected, LoginOptions, RequestRefused, ServerConnection
from iotdb_cluster.dialects import CURRENT_DIALECT

HOUR_MS = 3_600_000
HISTORY_HOURS = 21 * 24
HISTORY_STEP_HOURS = 6
BOILERS = 5
TICK_S = 0.5
STATEMENT_MS_MAX = 120_000
TICKS_PER_DEFINITION = 4
SYNTAX_ERROR = 700  # the status code
TABLES = ("boilers", "events", "hourly", "meters", "readings")
DEFINITIONS = (
    "CREATE DATABASE plant",
    "CREATE TABLE plant.meters (meter TAG, line TAG, model ATTRIBUTE, kw DOUBLE, pulses INT32, running BOOLEAN)",
    "CREATE MATERIALIZED VIEW plant.hourly AS SELECT date_bin(1h, time) AS time, meter, max(kw) AS kw, count(*) AS n "
    "FROM plant.meters GROUP BY 1, 2",
    # A delete makes the link compare its time range, which would also repair lost rows. So this table has none.
    "CREATE TABLE plant.readings (meter TAG, kw DOUBLE)",
    "CREATE VIEW plant.boilers (boiler TAG, pressure DOUBLE FIELD) AS root.plant.**",
)
_LATER_DEFINITIONS = (
    "CREATE TABLE IF NOT EXISTS plant.events (meter TAG, owner ATTRIBUTE, message STRING)",
    "ALTER TABLE plant.meters ADD COLUMN IF NOT EXISTS note STRING",
    "ALTER TABLE plant.meters ALTER COLUMN pulses SET DATA TYPE INT64",
)


class SqlClient:
    """Executes each statement once, and connects to the next node after a failure."""

    def __init__(self, ports: Sequence[int]) -> None:
        self._ports = itertools.cycle(ports)
        self._connections: dict[bool, ServerConnection] = {}

    def execute(self, statement: str, *, tables: bool = True) -> list[dict[str, Any]]:
        """Return the rows of a statement. Raises Disconnected or RequestRefused."""
        try:
            if tables not in self._connections:
                login = LoginOptions("127.0.0.1", next(self._ports), "root", "root", "UTC")
                self._connections[tables] = login.connect(CURRENT_DIALECT, tables)
                self._connections[tables].timeout_ms = STATEMENT_MS_MAX
            result = self._connections[tables].execute(statement)
            return [
                {column.name: _plain(value) for column, value in zip(page.columns, row, strict=True)}
                for page in (() if isinstance(result, str) else result.pages())
                for row in zip(*(column.cells.tolist() for column in page.columns), strict=True)
            ]
        except Disconnected:
            self.close()
            raise

    def close(self) -> None:
        while self._connections:
            self._connections.popitem()[1].abandon()


def _plain(value: Any) -> Any:
    return value.decode() if isinstance(value, bytes) else value


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


class Changes:
    """Random statements on the edge's tables. `counts` has the number of successful ones by kind, and of failures."""

    def __init__(self, client: SqlClient, devices: int, seed: int) -> None:
        self._client = client
        self._devices = devices
        self._random = random.Random(seed)
        self._began_ms = _now_ms()
        self._definitions = list(_LATER_DEFINITIONS)
        self._kinds: list[str] = []
        self.counts = Counter[str]()

    def _insert(self, rows: Iterable[tuple[int, int]]) -> str:
        """Return an INSERT of rows with these times and devices. Some values and tags are null."""
        draw = self._random
        values = ", ".join(
            f"({timestamp}, 'm{device}', {'NULL' if device % 5 == 0 else repr(f'l{device % 3}')}, "
            f"{draw.uniform(0, 100):.2f}, {draw.choice(['NULL', draw.randrange(1000)])}, {draw.random() < 0.5})"
            for timestamp, device in rows
        )
        return f"INSERT INTO plant.meters(time, meter, line, kw, pulses, running) VALUES {values}"

    def _insert_boiler(self, timestamp: int) -> str:
        boiler = self._random.randrange(BOILERS)
        return f"INSERT INTO root.plant.b{boiler}(time, pressure) VALUES ({timestamp}, {self._random.random():.3f})"

    def write_history(self) -> None:
        for hour in range(0, HISTORY_HOURS, HISTORY_STEP_HOURS):
            timestamp = self._began_ms - hour * HOUR_MS
            self._client.execute(self._insert((timestamp, device) for device in range(self._devices)))
            self._client.execute(self._insert_boiler(timestamp), tables=False)

    def _time_range(self) -> tuple[int, int]:
        """Return a range of the last seconds, whose rows may still be in flight, of this run, or of the history."""
        draw = self._random
        now_ms = _now_ms()
        earlier_ms = draw.randint(self._began_ms, now_ms)
        history_ms = self._began_ms - draw.randrange(0, HISTORY_HOURS, HISTORY_STEP_HOURS) * HOUR_MS
        return draw.choice(
            [(now_ms - 2_000, now_ms), (earlier_ms, earlier_ms + 3_000), (history_ms, history_ms + HOUR_MS)]
        )

    def _candidates(self) -> dict[str, str]:
        """Return one random statement of each kind."""
        draw = self._random
        low, high = self._time_range()
        times = f"time >= {low} AND time <= {high}"
        meter = f"'m{draw.randrange(self._devices)}'"
        late = [(draw.choice([low, draw.randint(low, high)]), draw.randrange(self._devices)) for _ in range(20)]
        model = draw.choice(["'A1'", "'B2'", "''", "NULL"])
        statements = {
            "late rows": self._insert(late),
            "update": f"UPDATE plant.meters SET kw = kw + 1 WHERE {times} AND pulses < 300",
            "update to null": f"UPDATE plant.meters SET running = NULL WHERE {times} AND kw < 20",
            "attributes": f"UPDATE plant.meters SET model = {model} WHERE meter <= {meter} AND line = 'l1'",
            "delete by time": f"DELETE FROM plant.meters WHERE {times} AND line = 'l{draw.randrange(3)}'",
            "delete by value": f"DELETE FROM plant.meters WHERE {times} AND kw > 90",
            "tree late rows": self._insert_boiler(low),
            "tree delete": f"DELETE FROM root.plant.b{draw.randrange(BOILERS)}.pressure WHERE {times}",
        }
        if len(self._definitions) < len(_LATER_DEFINITIONS) - 1:
            events = ", ".join(f"({low}, 'm{device}', {model}, 'größer {draw.random()}')" for device in range(5))
            statements["new table"] = f"INSERT INTO plant.events VALUES {events}"
            # This compares all times, and so it has a table of its own.
            statements["delete devices"] = f"DELETE DEVICES FROM plant.events WHERE meter = 'm{draw.randrange(5)}'"
            statements["new column"] = f"UPDATE plant.meters SET note = 'checked' WHERE {times} AND kw < 10"
        return statements

    def _attempt(self, kind: str, statement: str) -> bool:
        """Execute a statement that may fail with any outcome: whatever the edge then has must reach the center."""
        try:
            self._client.execute(statement, tables=not kind.startswith("tree"))
        except (Disconnected, RequestRefused) as error:
            if isinstance(error, RequestRefused) and error.code == SYNTAX_ERROR:
                raise
            self.counts["failed"] += 1
            return False
        self.counts[kind] += 1
        return True

    def run(self, stop: Event) -> None:
        for tick in itertools.count(1):
            now_ms = _now_ms()
            self._attempt("new rows", self._insert((now_ms, device) for device in range(self._devices)))
            late_ms = now_ms - self._random.randrange(HISTORY_HOURS * HOUR_MS)
            readings = f"({now_ms}, 'm1', {tick}), ({late_ms}, 'm2', {tick})"
            self._attempt("readings", f"INSERT INTO plant.readings VALUES {readings}")
            self._attempt("tree new rows", self._insert_boiler(now_ms))
            candidates = self._candidates()
            self._kinds = self._kinds or self._random.sample(list(candidates), len(candidates))
            kind = self._kinds.pop()
            self._attempt(kind, candidates[kind])
            if (
                self._definitions
                and tick % TICKS_PER_DEFINITION == 0
                and self._attempt("definition", self._definitions[0])
            ):
                self._definitions.pop(0)
            if stop.wait(TICK_S):
                return

    def finish(self) -> None:
        """Execute each definition and kind of statement that has not succeeded yet. All nodes must be running."""
        self._client.close()
        while self._definitions:
            self._client.execute(self._definitions.pop(0))
        for kind, statement in self._candidates().items():
            if not self.counts[kind]:
                self._client.execute(statement, tables=not kind.startswith("tree"))
                self.counts[kind] += 1
