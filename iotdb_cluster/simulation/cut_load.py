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
from iotdb_cluster.simulation.client import UNKNOWN, Record, SimulatedClient, Value
from iotdb_cluster.simulation.nodes import FLEET_NODE, Written

TIME_STEP = 97
FLUSH_S = 0.4  # pause between two flushes
PAUSE_S = 0.02  # longest pause between two requests of a writer
REFUSED_S = 0.05
WISHES = {"insert": 64, "insert fleet": 22, "delete": 8, "delete fleet": 3, "delete series": 2, "drop group": 1}
FLEET_DEVICES = 6  # per writer
LATE_SHARE, LATE_CALLS_MAX = 0.2, 40


@dataclass(slots=True)
class Points(Written):
    """The points that the writers have inserted and not deleted. Setting `stop` ends the workload."""

    deletes: int = 0
    stop: bool = False

    def gone(self, series: str, low: int, high: int, *, surely: bool) -> None:
        """Record a delete of the times low <= t <= high. Unless it was `acknowledged`, the points may still exist."""
        points = self.acknowledged.setdefault(series, {})
        for time in [time for time in points if low <= time <= high]:
            value = points.pop(time)
            if not surely:
                self.maybe.setdefault(series, {})[time] = value


@dataclass(slots=True)
class _Writer:
    number: int
    rng: random.Random
    clients: Sequence[SimulatedClient]
    points: Points
    count: int = 0  # requests so far; determines each insert's time and value
    lives: dict[str, int] = field(default_factory=dict)  # by base name: how many names were abandoned
    undecided_until: int = -1  # a delete of the fleet up to this time may still take effect

    def _name(self, kind: str) -> str:
        return f"{kind}{self.lives.get(kind, 0) or ''}"

    def _devices(self) -> list[tuple[str, str]]:
        """Return (base name, path) of the writer's devices: two in shared databases, and one in its own."""
        shared = [f"root.cut{group}.d{self.number}x" for group in (0, 1)]
        own = f"root.gone{self.number}x"
        return [*((kind, self._name(kind)) for kind in shared), (own, f"{self._name(own)}.d")]

    async def step(self) -> bool:
        """Send one random request. Return whether it succeeded or may have."""
        self.count += 1
        (wish,) = self.rng.choices(list(WISHES), list(WISHES.values()))
        kind, device = self.rng.choice(self._devices())
        if wish == "insert":
            return await self._insert(f"{device}.s1", self.count * TIME_STEP)
        if wish == "insert fleet":
            return await self._insert_fleet()
        if wish == "delete":
            return await self._delete(f"{device}.s1", [f"{device}.s1"])
        if wish == "delete fleet":
            series = [f"{self._fleet}.d{number}.s1" for number in range(FLEET_DEVICES)]
            return await self._delete(f"{self._fleet}.*.s1", series)
        if wish == "delete series" or not kind.startswith("root.gone"):
            return await self._drop(kind, f"{device}.s1", f"DELETE TIMESERIES {device}.s1")
        return await self._drop(kind, f"{device}.s1", f"DELETE STORAGE GROUP {self._name(kind)}")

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
                values: dict[str, Value] = {name: self.count + number / 8 + int(name[1]) / 64 for name in names}
                rows.append(Record(f"{self._fleet}.d{number}", time, values))
        client = self.rng.choice(self.clients)
        return not rows or await _outcome(lambda: self.points.insert_records(client, rows)) is not False

    async def _delete(self, path: str, matched: Sequence[str]) -> bool:
        high = self.rng.randrange(self.count) * TIME_STEP
        low = max(0, high - self.rng.choice((0, 5, 20)) * TIME_STEP)
        done = await self._change(f"DELETE FROM {path} WHERE time >= {low} AND time <= {high}")
        if done is None and len(matched) > 1:
            self.undecided_until = max(self.undecided_until, high)
        for series in matched if done is not False else ():
            self.points.gone(series, low, high, surely=done is True)
        return done is not False

    async def _drop(self, kind: str, series: str, statement: str) -> bool:
        done = await self._change(statement)
        if done is not False:
            self.points.gone(series, 0, self.count * TIME_STEP, surely=done is True)
        if done is None:
            self.lives[kind] = self.lives.get(kind, 0) + 1
        return done is not False

    async def _change(self, statement: str) -> bool | None:
        client = self.rng.choice(self.clients)
        done = await _outcome(lambda: client.execute(statement))
        self.points.deletes += done is True
        return done


async def _outcome(call: Callable[[], Awaitable[None]]) -> bool | None:
    """Run a request. Return True if it succeeded, False if it was rejected, and None if the outcome is unknown."""
    try:
        await call()
    except CallerError as error:
        codes = {error.code, *(part.code for part in error.parts if part is not None)}
        return None if codes & UNKNOWN else False
    return True


async def write(clients: Sequence[SimulatedClient], number: int, points: Points) -> None:
    """Insert unique values and delete them until `points.stop` is set, recording each outcome in `points`."""
    writer = _Writer(number, random.Random(f"powercut:{number}"), clients, points)
    while not points.stop:
        if not await writer.step():
            await asyncio.sleep(REFUSED_S)
        await asyncio.sleep(writer.rng.uniform(0.0, PAUSE_S))


async def flush(clients: Sequence[SimulatedClient], points: Points) -> None:
    """Send FLUSH and FULL MERGE until stopped, so that files, manifests and checkpoints are written constantly."""
    turn = 0
    while not points.stop:
        await asyncio.sleep(FLUSH_S)
        turn += 1
        statement = "FLUSH" if turn % 3 else "FULL MERGE"
        await _outcome(partial(clients[turn % len(clients)].execute, statement))
