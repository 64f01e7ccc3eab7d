"""Clients that write and read many devices per request, and record the history of each series for the checker."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import count
from typing import Any

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.runtime.world import World
from tests.simulator.client import UNKNOWN_OUTCOME_CODES, CellValue, InsertRow, SimulatedClient
from tests.simulator.history import (
    Action,
    ClientOperation,
    CountCells,
    DeleteCells,
    ReadCells,
    ReadLast,
    SeriesHistory,
    WriteCell,
)
from tests.simulator.linearizability import check_history, count_bounds
from tests.simulator.nodes import CLIENT_PORT

DATABASE = "root.fleet"
DEVICES, SITES, CELLS = 12, 3, 6
MEASUREMENTS: dict[str, Callable[[int], CellValue]] = {"v": float, "n": int, "t": lambda number: b"%d" % number}
MODELS = (("v",), ("v", "n"), ("v", "n", "t"), ("n", "t"))
CELL_STEP = 100  # a device's timestamps are offset by its number, so they differ between devices
MISSING_SHARE = 0.2
READS = ("rows", "last", "counts", "total")
WEIGHTS = {
    "records": 30, "tablets": 12, "delete": 7, "delete series": 2, "flush": 9, "merge": 4,
    "rows": 12, "last": 10, "counts": 5, "total": 7,
}  # fmt: skip


@dataclass(frozen=True)
class FleetDevice:
    """A device of the many-device workload, with the timestamps at which clients may write its rows.

    It is `narrow` if those timestamps are all in one time partition.
    """

    path: str
    site: str
    measurements: tuple[str, ...]
    times: tuple[int, ...]
    narrow: bool


def make_devices(partition: int) -> list[FleetDevice]:
    """Return devices of several models and depths. `partition` is the length of a time partition."""
    fleet = []
    for number in range(DEVICES):
        site, narrow = f"{DATABASE}.site{number % SITES}", number % 5 != 4
        times = [2 * partition + cell * CELL_STEP + number for cell in range(CELLS)]
        times[-1] += 0 if narrow else 3 * partition
        path = f"{site}{'.line' if number % 7 == 6 else ''}.d{number}"
        fleet.append(FleetDevice(path, site, MODELS[number % len(MODELS)], tuple(times), narrow))
    return fleet


@dataclass(frozen=True)
class _Row:
    """A row to insert, with a unique number for each of its measurements."""

    device: FleetDevice
    cell: int
    numbers: dict[str, int]

    def record(self) -> InsertRow:
        values = {name: MEASUREMENTS[name](number) for name, number in self.numbers.items()}
        return InsertRow(self.device.path, self.device.times[self.cell], values)


@dataclass(frozen=True)
class _Total:
    """The number of points that a `GROUP BY LEVEL` query counted in a site, and when the query ran."""

    site: str
    invoked: int
    returned: int
    points: int


class FleetSessions:
    """A client's two sessions with one node: a 0.12 session for changes and a 2.0 session for queries.

    Changes use 0.12 because `Status` has the status codes of that version.
    """

    def __init__(self, world: World, node: str, timeout_ms: float) -> None:
        self.changes = SimulatedClient(world, node, CLIENT_PORT, timeout_ms)
        self.queries = SimulatedClient(world, node, CLIENT_PORT, timeout_ms, version="V_1_0")

    def disconnect(self) -> None:
        self.changes.disconnect()
        self.queries.disconnect()


class FleetClients:
    """All fleet clients of a run, and what they wrote and saw."""

    def __init__(self, partition: int) -> None:
        self.devices = make_devices(partition)
        self.histories = {
            f"{device.path}.{name}": SeriesHistory(CELLS, device.narrow)
            for device in self.devices
            for name in device.measurements
        }
        self.last_error = ""
        self._totals: list[_Total] = []
        self._event_counter = count(1)
        self._numbers = count(1)

    async def run(
        self, world: World, name: str, rng: random.Random, nodes: Sequence[str], pauses_s: Iterable[float]
    ) -> None:
        """Run bursts of operations through random nodes. `pauses_s` has the mean pause after each burst."""
        for pause_s in pauses_s:
            sessions = FleetSessions(world, rng.choice(nodes), rng.choice((1_500, 8_000)))
            burst = rng.randint(1, 6)
            for action in rng.choices(list(WEIGHTS), list(WEIGHTS.values()), k=burst):
                if not await self.act(name, rng, sessions, action):
                    break
            sessions.disconnect()
            await asyncio.sleep(rng.uniform(0.0, 2.0) * pause_s)

    async def act(self, name: str, rng: random.Random, sessions: FleetSessions, action: str) -> bool:
        """Run one operation, and return whether it succeeded."""
        try:
            if action in READS:
                await self._read(name, rng, sessions.queries, action)
            elif action in ("records", "tablets"):
                await self._insert(name, rng, sessions.changes, tablets=action == "tablets")
            elif action in ("flush", "merge"):
                await sessions.changes.execute("FLUSH" if action == "flush" else "FULL MERGE")
            else:
                await self._delete(name, rng, sessions.changes, whole_series=action == "delete series")
        except CallerError as error:
            self.last_error = f"{action}: {int(error.code)} {error.message}"
            return False
        return True

    async def read_through(self, world: World, nodes: Sequence[str]) -> None:
        """Insert once, then run every kind of query through each node. All of it must succeed."""
        rng = random.Random(0)
        for node in nodes:
            sessions = FleetSessions(world, node, 10_000)
            for action in ("records", *READS) if node == nodes[0] else READS:
                if not await self.act("reader", rng, sessions, action):
                    raise AssertionError(f"a fleet request through {node} failed: {self.last_error}")
            sessions.disconnect()

    def check(self) -> None:
        """Raise AssertionError unless each series is linearizable and each site total was possible when it was read."""
        for series, history in self.histories.items():
            check_history(series, history)
        for total in self._totals:
            histories = [history for series, history in self.histories.items() if series.startswith(f"{total.site}.")]
            bounds = [count_bounds(history, total.invoked, total.returned) for history in histories]
            low, high = map(sum, zip(*bounds, strict=True))
            if not low <= total.points <= high:
                raise AssertionError(f"{total} is impossible: the site had {low} to {high} points then")

    def _record(self, device: FleetDevice, measurement: str, operation: ClientOperation) -> None:
        self.histories[f"{device.path}.{measurement}"].operations.append(operation)

    # --- changes ------------------------------------------------------------------------------------------------------

    def _draw_row(self, rng: random.Random, device: FleetDevice, cell: int, measurements: Sequence[str]) -> _Row:
        present = [name for name in measurements if rng.random() >= MISSING_SHARE] or measurements[:1]
        return _Row(device, cell, {name: next(self._numbers) for name in present})

    def _draw_parts(self, rng: random.Random, *, tablets: bool) -> list[list[_Row]]:
        """Draw the parts of a request: single rows, or the rows of each tablet. Cells may repeat, in any order."""
        chosen = rng.sample(self.devices, rng.randint(2, 4 if tablets else DEVICES))
        chosen += rng.choices(chosen, k=rng.randint(0, 3))
        tick, parts = rng.randrange(CELLS), []
        for device in chosen:
            order = rng.sample(device.measurements, len(device.measurements)) if rng.random() < 0.2 else None
            cells = [tick if rng.random() < 0.7 else rng.randrange(CELLS)]
            if tablets:
                cells += rng.sample(range(CELLS), rng.randint(0, CELLS))
            parts.append([self._draw_row(rng, device, cell, order or device.measurements) for cell in cells])
        return parts

    async def _insert(self, name: str, rng: random.Random, session: SimulatedClient, *, tablets: bool) -> None:
        parts = self._draw_parts(rng, tablets=tablets)
        records = [[row.record() for row in part] for part in parts]
        invoked = next(self._event_counter)
        try:
            await (session.insert_tablets(records) if tablets else session.insert_records([row for (row,) in records]))
        except CallerError as error:
            self._record_inserts(name, invoked, parts, error.parts or [error] * len(parts))
            raise
        self._record_inserts(name, invoked, parts, [None] * len(parts))

    def _record_inserts(
        self, name: str, invoked: int, parts: list[list[_Row]], errors: Sequence[CallerError | None]
    ) -> None:
        """Record a write per cell. No read may return a value that a later row of the same request overwrote."""
        returned = next(self._event_counter)
        overwritten: set[tuple[str, str, int]] = set()
        for part, error in reversed(list(zip(parts, errors, strict=True))):
            # A tablet that spans two partitions is stored in two steps, so any error can leave half of it.
            if (
                error is not None
                and error.code not in UNKNOWN_OUTCOME_CODES
                and (part[0].device.narrow or len(part) == 1)
            ):
                continue
            for row in reversed(part):
                for measurement, number in row.numbers.items():
                    key = (row.device.path, measurement, row.cell)
                    if key not in overwritten:
                        write = WriteCell(row.cell, float(number))
                        self._record(
                            row.device, measurement, ClientOperation(name, invoked, None if error else returned, write)
                        )
                    if error is None:
                        overwritten.add(key)

    async def _delete(self, name: str, rng: random.Random, session: SimulatedClient, *, whole_series: bool) -> None:
        """Delete one series of a device, or a range of a site's series. The ranges end before the second partition."""
        device = rng.choice(self.devices)
        measurement = rng.choice(device.measurements)
        if whole_series:
            targets, delete = [(device, measurement)], DeleteCells(0, CELLS - 1)
            statement = f"DELETE TIMESERIES {device.path}.{measurement}"
        else:
            first = rng.randrange(CELLS - 1)
            delete = DeleteCells(first, rng.randrange(first, CELLS - 1))
            targets = [
                (other, series_name)
                for other in self.devices
                if other.site == device.site
                for series_name in other.measurements
            ]
            paths = f"{device.site}.*"
            if rng.random() < 0.5:
                targets = [target for target in targets if target[1] == measurement]
                paths = f"{device.site}.*.{measurement}, {device.site}.line.*.{measurement}"
            begin, end = (self.devices[0].times[0] + cell * CELL_STEP for cell in (delete.first, delete.last + 1))
            statement = f"DELETE FROM {paths} WHERE time >= {begin} AND time < {end}"
        invoked, returned = next(self._event_counter), None
        try:
            await session.execute(statement)
            returned = next(self._event_counter)
        except CallerError as error:
            if not UNKNOWN_OUTCOME_CODES & {error.code, *(part.code for part in error.parts if part is not None)}:
                targets = []
            raise
        finally:
            for target in targets:
                self._record(*target, ClientOperation(name, invoked, returned, delete))

    # --- queries ------------------------------------------------------------------------------------------------------

    async def _read(self, name: str, rng: random.Random, session: SimulatedClient, kind: str) -> None:
        site = rng.choice([DATABASE, DATABASE, rng.choice(self.devices).site])
        statement = {
            "rows": f"SELECT * FROM {site}.** ALIGN BY DEVICE",
            "last": f"SELECT LAST * FROM {site}.**",
            "counts": f"SELECT count(*) FROM {site}.** ALIGN BY DEVICE",
            "total": f"SELECT count(*) FROM {DATABASE}.** GROUP BY LEVEL = 1, 2",
        }[kind]
        invoked = next(self._event_counter)
        rows = await session.select(statement)
        returned = next(self._event_counter)
        if kind == "total":
            for prefix in sorted({device.site for device in self.devices}):
                counts = [value for row in rows for key, value in row.items() if key.startswith(f"count({prefix}.")]
                self._totals.append(_Total(prefix, invoked, returned, sum(counts)))
            return
        matched = [device for device in self.devices if device.path.startswith(f"{site}.")]
        by_device: dict[str, list[dict[str, Any]]] = {device.path: [] for device in matched}
        for row in rows:
            path = row["Timeseries"].decode().rpartition(".")[0] if kind == "last" else row["Device"].decode()
            if path not in by_device:
                raise AssertionError(f"{statement} returned a row of another device: {row}")
            by_device[path].append(row)
        for device in matched:
            for measurement in MEASUREMENTS:
                seen = _observation(kind, device, measurement, by_device[device.path])
                if measurement in device.measurements:
                    self._record(device, measurement, ClientOperation(name, invoked, returned, seen))
                elif seen.apply((None,) * CELLS) is None:
                    raise AssertionError(f"{statement} returned {seen} for {measurement}, which {device.path} lacks")


def _observation(kind: str, device: FleetDevice, measurement: str, rows: list[dict[str, Any]]) -> Action:
    """Convert a device's result rows to the read action that they imply for one of its series."""
    if kind == "last":
        rows = [row for row in rows if row["Timeseries"].decode() == f"{device.path}.{measurement}"]
    times = [row.get("Time", device.times[0]) for row in rows]
    if len(set(times)) != len(times) or not set(times) <= set(device.times) or (kind != "rows" and len(rows) > 1):
        raise AssertionError(f"{device.path} has duplicate rows, or rows that no client wrote: {rows}")
    if kind == "counts":
        return CountCells(0, CELLS - 1, sum(row.get(f"count({measurement})") or 0 for row in rows))
    if kind == "last":
        return ReadLast(device.times.index(times[0]), float(rows[0]["Value"])) if rows else ReadLast(-1, None)
    values = {row["Time"]: float(row[measurement]) for row in rows if row.get(measurement) is not None}
    return ReadCells(0, tuple(map(values.get, device.times)))
