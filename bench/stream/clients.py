"""The gateway that sends a fleet's rows, and the statements on its views."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import numpy as np

from bench.harness.launcher import FAILURES, Server
from bench.harness.measuring import WrongResult
from bench.harness.thrift import DOUBLE, FIELD, STRING, TAG, THRIFT, ResultSet, Session
from bench.stream.fleet import Fleet, Rows

DATABASE = "grid"
TIMEOUT_S = 1_800
RETRY_PAUSE_S = 0.5


class TableSession:
    """A table session. For up to `retry_s` after a request first fails, it repeats it on the next node."""

    def __init__(self, server: Server, retry_s: float = 0) -> None:
        self._cluster = server.processes
        self._retry_s = retry_s
        self._session: Session | None = None
        self.retries = 0

    def close(self) -> None:
        if self._session is not None:
            self._session.close()
        self._session = None

    def request[T](self, send: Callable[[Session], T]) -> T:
        deadline = math.inf
        while True:
            try:
                if self._session is None:
                    ports = self._cluster.ports
                    self._session = Session(ports[self.retries % len(ports)], TIMEOUT_S)
                    for sql in ("SET SQL_DIALECT = TABLE", "CREATE DATABASE IF NOT EXISTS {}", "USE {}"):
                        self._session.execute(sql.format(DATABASE))
                return send(self._session)
            except FAILURES:
                deadline = min(deadline, time.monotonic() + self._retry_s)
                if time.monotonic() >= deadline:
                    raise
                self.close()
                self.retries += 1
                time.sleep(RETRY_PAUSE_S)

    def execute(self, sql: str) -> ResultSet:
        return self.request(lambda session: session.execute(sql))

    def numbers(self, sql: str) -> np.ndarray:
        """Return a numeric result, with a row for each column."""
        return np.array(list(self.execute(sql).decode()[1].values()))

    def lag_s(self) -> float:
        """Return the largest lag of any view."""
        lags = self.numbers("SELECT lag_seconds FROM information_schema.materialized_views")
        return float(np.nanmax(lags, initial=0))

    def create_view(self, name: str, query: str) -> None:
        self.execute(f"CREATE MATERIALIZED VIEW {name} AS {query}")
        self.execute(f"REFRESH MATERIALIZED VIEW {name}")

    def check_view(self, name: str, query: str, fields: list[str]) -> None:
        """Raise WrongResult unless a view and its query have equal totals for each window and site."""
        self.execute(f"REFRESH MATERIALIZED VIEW {name}")
        totals = ", ".join(f"sum({field}) AS {field}" for field in fields)
        stored, computed = (
            self.numbers(f"SELECT count(*) AS n, {totals} FROM {source} GROUP BY time, site ORDER BY time, site")
            for source in (name, f"({query})")
        )
        if stored.shape != computed.shape or not np.allclose(stored, computed, rtol=1e-11, equal_nan=True):
            raise WrongResult(f"the view {name} differs from its query")


class Gateway(TableSession):
    """Creates the table `t`, and sends a fleet's ticks in order. It adds up what the server has acknowledged."""

    def __init__(self, server: Server, fleet: Fleet, retry_s: float = 0) -> None:
        super().__init__(server, retry_s)
        self.fleet = fleet
        self.mirror: Gateway | None = None  # that of another cluster, which gets the same rows
        self.tick = 0
        self.rows = 0
        self.slowest_s = 0.0
        self._last_field_total = 0.0
        self._tags = [np.array([len(tag).to_bytes(4) + tag.encode() for tag in tags]) for tags in fleet.tags.values()]
        self.execute(f"CREATE TABLE t (site TAG, device TAG, {', '.join(f'{name} DOUBLE' for name in fleet.fields)})")

    def send(self, rows: Rows) -> None:
        cells = [tags[rows.devices] for tags in self._tags] + [values.astype(">f8") for values in rows.values.values()]
        request = THRIFT.TSInsertTabletReq(
            0,
            "t",
            [*self.fleet.tags, *rows.values],
            b"".join(cells),
            rows.times.astype(">i8").tobytes(),
            [STRING] * len(self._tags) + [DOUBLE] * len(rows.values),
            len(rows),
        )
        request.writeToTable = True
        request.columnCategories = [TAG] * len(self._tags) + [FIELD] * len(rows.values)

        def insert(session: Session) -> None:
            request.sessionId = session.id
            session.call("insertTablet", request)

        began = time.monotonic()
        self.request(insert)
        self.slowest_s = max(self.slowest_s, time.monotonic() - began)
        self.rows += len(rows)
        self._last_field_total += float(rows.values[self.fleet.fields[-1]].sum())
        if self.mirror is not None:
            self.mirror.send(rows)

    def calls(self, ticks: int, *, with_late_rows: bool = False) -> Iterator[Rows]:
        """Yield the calls of the next ticks."""
        for _ in range(ticks):
            if with_late_rows:
                yield from self.fleet.late_rows(self.tick).calls()
            yield from self.fleet.rows(self.tick).calls()
            self.tick += 1

    def load(self, ticks: int) -> None:
        """Send the next ticks as fast as possible."""
        for rows in self.calls(ticks):
            self.send(rows)

    def catch_up(self) -> None:
        """Send ticks as fast as possible until the next one is not yet due."""
        deadline = time.monotonic() + 2 * TIMEOUT_S
        while self.fleet.time_of(self.tick + 1) < 1_000 * time.time():
            if time.monotonic() > deadline:
                raise TimeoutError("the server does not catch up with the fleet")
            self.load(1)

    def keep_pace(self, duration_s: float, *, with_late_rows: bool) -> None:
        """Send each call when the clock reaches the time of its last row."""
        ticks = max(1, round(1_000 * duration_s / self.fleet.interval_ms))
        for rows in self.calls(ticks, with_late_rows=with_late_rows):
            time.sleep(max(0, rows.times[-1] / 1_000 - time.time()))
            self.send(rows)

    def keep_pace_during(self, work: Callable[[], object], *, with_late_rows: bool = False) -> None:
        """Keep the fleet's pace while another thread does some work, and raise its error."""
        with ThreadPoolExecutor(1) as pool:
            task = pool.submit(work)
            while not task.done():
                self.keep_pace(0, with_late_rows=with_late_rows)
            task.result()

    def check_table(self) -> None:
        """Raise WrongResult unless the table has the acknowledged rows."""
        count, total = self.numbers(f"SELECT count(*) AS n, sum({self.fleet.fields[-1]}) AS s FROM t").ravel()
        if count != self.rows or not np.isclose(total, self._last_field_total, rtol=1e-11):
            raise WrongResult(f"{count:.0f} rows add up to {total}, not {self.rows} to {self._last_field_total}")


def means_query(window: str, fleet: Fleet) -> str:
    means = ", ".join(f"avg({field}) AS {field}" for field in fleet.fields)
    return f"SELECT {window} AS time, site, device, {means} FROM t GROUP BY 1, 2, 3"


@contextmanager
def repeating(action: Callable[[], object], pause_s: float) -> Iterator[None]:
    """Repeat an action on another thread during a block, and raise its error at the end."""
    has_ended = threading.Event()

    def repeat() -> None:
        while not has_ended.wait(pause_s):
            action()

    with ThreadPoolExecutor(1) as pool:
        outcome = pool.submit(repeat)
        try:
            yield
        finally:
            has_ended.set()
        outcome.result()
