"""The workload of the power-cut test: writers that insert and delete, and one client that flushes and merges.

Each writer has its own series and sends one request at a time, so their final content is known. A request without a
response may have taken effect, or may still do so: its points may or may not exist. A series or database whose drop got
no response is not used again, since the drop may happen at any time.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from iotdb_cluster.common.errors import CallerError
from tests.simulator.client import UNKNOWN_OUTCOME_CODES, CellValue, InsertRow, SimulatedClient
from tests.simulator.nodes import FLEET_NODE, WrittenPoints

TIME_STEP = 97
FLUSH_S = 0.4  # pause between two flushes
PAUSE_S = 0.02  # longest pause between two requests of a writer
REFUSED_S = 0.05
ACTION_WEIGHTS = {"insert": 64, "insert fleet": 22, "delete": 8, "delete fleet": 3, "delete series": 2, "drop group": 1}
FLEET_DEVICES = 6  # per writer
LATE_SHARE, LATE_CALLS_MAX = 0.2, 40


@dataclass(slots=True)
class WorkloadPoints(WrittenPoints):
    """The points that the writers have inserted and not deleted. Setting `stop` ends the workload."""

    deletes: int = 0
    stop: bool = False

    def record_delete(self, series: str, low: int, high: int, *, acknowledged: bool) -> None:
        """Record a delete of the times low <= t <= high. Unless it was `acknowledged`, the points may still exist."""
        points = self.acknowledged.setdefault(series, {})
        for time in [time for time in points if low <= time <= high]:
            value = points.pop(time)
            if not acknowledged:
                self.maybe.setdefault(series, {})[time] = value


@dataclass(slots=True)
class _Writer:
    number: int
    rng: random.Random
    clients: Sequence[SimulatedClient]
    points: WorkloadPoints
    count: int = 0  # requests so far; determines each insert's time and value
    generations: dict[str, int] = field(default_factory=dict)  # by base name: how many names were abandoned
    undecided_until: int = -1  # a delete of the fleet up to this time may still take effect

    def _name(self, base_name: str) -> str:
        return f"{base_name}{self.generations.get(base_name, 0) or ''}"

    def _devices(self) -> list[tuple[str, str]]:
        """Return (base name, path) of the writer's devices: two in shared databases, and one in its own."""
        shared = [f"root.cut{database}.d{self.number}x" for database in (0, 1)]
        own = f"root.gone{self.number}x"
        return [*((base_name, self._name(base_name)) for base_name in shared), (own, f"{self._name(own)}.d")]

    async def step(self) -> bool:
        """Send one random request. Return whether it succeeded or may have."""
        self.count += 1
        (action,) = self.rng.choices(list(ACTION_WEIGHTS), list(ACTION_WEIGHTS.values()))
        base_name, device = self.rng.choice(self._devices())
        if action == "insert":
            return await self._insert(f"{device}.s1", self.count * TIME_STEP)
        if action == "insert fleet":
            return await self._insert_fleet()
        if action == "delete":
            return await self._delete(f"{device}.s1", [f"{device}.s1"])
        if action == "delete fleet":
            series = [f"{self._fleet}.d{number}.s1" for number in range(FLEET_DEVICES)]
            return await self._delete(f"{self._fleet}.*.s1", series)
        if action == "delete series" or not base_name.startswith("root.gone"):
            return await self._drop(base_name, f"{device}.s1", f"DELETE TIMESERIES {device}.s1")
        return await self._drop(base_name, f"{device}.s1", f"DELETE STORAGE GROUP {self._name(base_name)}")

    async def _insert(self, series: str, time: int) -> bool:
        client = self.rng.choice(self.clients)
        return await _outcome(lambda: self.points.insert(client, series, time, float(self.count))) is not False

    @property
    def _fleet(self) -> str:
        return f"root.cut0.{FLEET_NODE}.w{self.number}"

    async def _insert_fleet(self) -> bool:
        """Insert a row into most devices. Some rows are late, and every second device has a second measurement."""
        rows = []
        for number in self.rng.sample(range(FLEET_DEVICES), self.rng.randint(2, FLEET_DEVICES)):
            late = self.rng.randint(1, LATE_CALLS_MAX) if self.rng.random() < LATE_SHARE else 0
            time = (self.count - late) * TIME_STEP + late  # no other call has this time
            if time > self.undecided_until:
                names = self.rng.choice([["s1", "s2"], ["s1", "s2"], ["s2"]]) if number % 2 else ["s1"]
                values: dict[str, CellValue] = {name: self.count + number / 8 + int(name[1]) / 64 for name in names}
                rows.append(InsertRow(f"{self._fleet}.d{number}", time, values))
        client = self.rng.choice(self.clients)
        return not rows or await _outcome(lambda: self.points.insert_records(client, rows)) is not False

    async def _delete(self, path: str, matched: Sequence[str]) -> bool:
        high = self.rng.randrange(self.count) * TIME_STEP
        low = max(0, high - self.rng.choice((0, 5, 20)) * TIME_STEP)
        outcome = await self._change(f"DELETE FROM {path} WHERE time >= {low} AND time <= {high}")
        if outcome is None and len(matched) > 1:
            self.undecided_until = max(self.undecided_until, high)
        for series in matched if outcome is not False else ():
            self.points.record_delete(series, low, high, acknowledged=outcome is True)
        return outcome is not False

    async def _drop(self, base_name: str, series: str, statement: str) -> bool:
        outcome = await self._change(statement)
        if outcome is not False:
            self.points.record_delete(series, 0, self.count * TIME_STEP, acknowledged=outcome is True)
        if outcome is None:
            self.generations[base_name] = self.generations.get(base_name, 0) + 1
        return outcome is not False

    async def _change(self, statement: str) -> bool | None:
        client = self.rng.choice(self.clients)
        outcome = await _outcome(lambda: client.execute(statement))
        self.points.deletes += outcome is True
        return outcome


async def _outcome(call: Callable[[], Awaitable[None]]) -> bool | None:
    """Run a request. Return True if it succeeded, False if it was rejected, and None if the outcome is unknown."""
    try:
        await call()
    except CallerError as error:
        codes = {error.code, *(part.code for part in error.parts if part is not None)}
        return None if codes & UNKNOWN_OUTCOME_CODES else False
    return True


async def write(clients: Sequence[SimulatedClient], number: int, points: WorkloadPoints) -> None:
    """Insert unique values and delete them until `points.stop` is set, recording each outcome in `points`."""
    writer = _Writer(number, random.Random(f"powercut:{number}"), clients, points)
    while not points.stop:
        if not await writer.step():
            await asyncio.sleep(REFUSED_S)
        await asyncio.sleep(writer.rng.uniform(0.0, PAUSE_S))


async def flush(clients: Sequence[SimulatedClient], points: WorkloadPoints) -> None:
    """Send FLUSH and FULL MERGE until stopped, so that files, manifests and checkpoints are written constantly."""
    turn = 0
    while not points.stop:
        await asyncio.sleep(FLUSH_S)
        turn += 1
        statement = "FLUSH" if turn % 3 else "FULL MERGE"
        await _outcome(partial(clients[turn % len(clients)].execute, statement))
