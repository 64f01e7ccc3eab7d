"""Clients that write, delete and read a few cells through random nodes, and record their histories."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from itertools import count

from iotdb_cluster.common.errors import CallerError, Status
from tests.simulator.client import UNKNOWN_OUTCOME_CODES, SimulatedClient
from tests.simulator.history import (
    Action,
    CellValues,
    ClientOperation,
    CountCells,
    DeleteCells,
    ReadCells,
    ReadLast,
    SeriesHistory,
    WriteCell,
)

MEASUREMENT = "s1"
REST_S = 0.5  # how often a pausing client checks whether it should hurry
CHASING = (2, 2)  # numbers of readers and writers that `chase` starts
CHASED_MAX = 250  # limit for their operations in one run


@dataclass(frozen=True)
class Register:
    """A series with a few cells, at `times`. It is `narrow` if they all lie in one time partition."""

    database: str
    device: str
    times: tuple[int, ...]
    narrow: bool

    @property
    def series(self) -> str:
        return f"{self.device}.{MEASUREMENT}"


def registers(partition: int) -> list[Register]:
    """Return the series of the workload, in two permanent databases and one that is repeatedly dropped.

    `partition` is the length of a time partition, in timestamp units.
    """
    narrow = tuple(partition * 3 + step for step in (100, 200, 300))
    wide = tuple(partition * step + 7 for step in (1, 4, 9))
    return [
        Register("root.sim0", "root.sim0.d0", narrow, narrow=True),
        Register("root.sim0", "root.sim0.d1", wide, narrow=False),
        Register("root.sim1", "root.sim1.d0", narrow, narrow=True),
        Register("root.sim1", "root.sim1.d1", narrow[:1], narrow=True),
        Register("root.gone", "root.gone.d0", narrow, narrow=True),
    ]


@dataclass(slots=True)
class RegisterWorkload:
    """The mix and pacing of client operations, drawn from the seed. The weights need not sum to one."""

    weights: dict[str, float]
    pause_ms: tuple[float, float] = (0.0, 80.0)
    burst: int = 8  # mean number of consecutive operations before a long pause
    same_node_rate: float = 0.7  # probability that a client uses the same node as before

    @classmethod
    def draw(cls, rng: random.Random) -> RegisterWorkload:
        weights = {"write": 35.0, "write several": 8.0, "point": 25.0, "all": 10.0, "last": 8.0, "count": 6.0}
        rare = {"delete": 5.0, "delete series": 2.0, "drop group": 0.7, "flush": 1.5, "create": 1.0}
        weights.update(
            {kind: weight * rng.choice((0.3, 1.0, 3.0)) for kind, weight in rare.items() if rng.random() < 0.7}
        )
        return cls(weights, (0.0, rng.choice((2.0, 10.0, 50.0))), rng.choice((1, 8, 30)), rng.choice((0.0, 0.7, 0.95)))


@dataclass
class RegisterClients:
    """The clients that write and read single series, with their histories and a counter that orders events."""

    registers: Sequence[Register]
    workload: RegisterWorkload
    histories: dict[str, SeriesHistory] = field(default_factory=dict)
    event_counter: count[int] = field(default_factory=lambda: count(1))
    values: count[int] = field(default_factory=lambda: count(1))
    chases: count[int] = field(default_factory=lambda: count(1))
    acknowledged: int = 0
    unknown: int = 0
    refused: int = 0
    begun: int = 0  # operations started by `run`
    chased: int = 0  # operations started by `chase`
    hurry: bool = False  # skip the pauses between bursts
    refusals: dict[str, int] = field(default_factory=dict)

    def __post_init__(self) -> None:
        for register in self.registers:
            self.histories[register.series] = SeriesHistory(len(register.times), register.narrow)

    async def run(
        self, name: str, rng: random.Random, sessions: Sequence[SimulatedClient], between_ms: float, operations: int
    ) -> None:
        """Run one client until all clients have started `operations`, in bursts averaging one per `between_ms`."""
        kinds, weights = list(self.workload.weights), list(self.workload.weights.values())
        session = rng.choice(sessions)
        low, high = self.workload.pause_ms
        burst_left = rng.randint(1, self.workload.burst)
        while self.begun < operations:
            if not burst_left:
                burst_left = rng.randint(1, 2 * self.workload.burst - 1)
                pause_s = rng.uniform(0.0, 2.0) * burst_left * between_ms / 1000
                while pause_s > 0 and not self.hurry:
                    await asyncio.sleep(min(pause_s, REST_S))
                    pause_s -= REST_S
            burst_left -= 1
            self.begun += 1
            if rng.random() >= self.workload.same_node_rate:
                session = rng.choice(sessions)
            (kind,) = rng.choices(kinds, weights)
            if not await self.act(name, rng, session, rng.choice(self.registers), kind):
                session = rng.choice(sessions)
                await asyncio.sleep(rng.uniform(0.01, 0.2))
            await asyncio.sleep(rng.uniform(low, high) / 1000)

    async def chase(
        self,
        rng: random.Random,
        chased: Callable[[], SimulatedClient],
        others: Callable[[], Sequence[SimulatedClient]],
        registers: Sequence[Register],
        should_stop: Callable[[], bool],
    ) -> None:
        """Provoke stale reads: read through one node while writing through the others, until `should_stop()`."""
        interval_s = rng.choice((0.05, 0.1, 0.15))

        def done() -> bool:
            self.chased += 1
            return should_stop() or self.chased > CHASED_MAX

        async def reads(name: str) -> None:
            session = chased()
            while not done():
                await self.read(name, rng, session, rng.choice(registers), rng.choice(("point", "all", "last")))
                await asyncio.sleep(rng.uniform(0.0, 2.0) * interval_s)
            session.disconnect()

        async def writes(name: str) -> None:
            sessions = others()
            while not done():
                await self.write(name, rng, rng.choice(sessions), rng.choice(registers))
                await asyncio.sleep(rng.uniform(0.0, 2.0) * interval_s)
            for session in sessions:
                session.disconnect()

        number = next(self.chases)
        await asyncio.gather(
            *(reads(f"chaser{number}r{index}") for index in range(CHASING[0])),
            *(writes(f"chaser{number}w{index}") for index in range(CHASING[1])),
        )

    async def act(self, name: str, rng: random.Random, session: SimulatedClient, register: Register, kind: str) -> bool:
        """Run one operation of the given kind, and return whether it succeeded."""
        if kind == "write":
            return await self.write(name, rng, session, register)
        if kind == "write several":
            return await self._write_several(name, rng, session, register)
        if kind == "delete":
            first = rng.randrange(len(register.times))
            last = rng.randrange(first, len(register.times))
            low, high = register.times[first], register.times[last]
            text = f"DELETE FROM {register.series} WHERE time >= {low} AND time <= {high}"
            return await self._change(name, [register], DeleteCells(first, last), lambda: session.execute(text))
        if kind == "delete series":
            delete_all = DeleteCells(0, len(register.times) - 1)
            return await self._change(
                name, [register], delete_all, lambda: session.execute(f"DELETE TIMESERIES {register.series}")
            )
        if kind == "drop group":
            return await self._drop_database(name, session)
        if kind in ("flush", "create"):
            text = "FLUSH"
            if kind == "create":
                text = f"CREATE TIMESERIES {register.series} WITH DATATYPE=DOUBLE, ENCODING=GORILLA"
            return await self._change(name, [], None, lambda: session.execute(text))
        return await self.read(name, rng, session, register, kind)

    async def write(self, name: str, rng: random.Random, session: SimulatedClient, register: Register) -> bool:
        cell, value = rng.randrange(len(register.times)), float(next(self.values))
        time = register.times[cell]
        text = f"INSERT INTO {register.device}(timestamp, {MEASUREMENT}) VALUES ({time}, {value})"
        if rng.random() < 0.25:
            return await self._change(name, [register], WriteCell(cell, value), lambda: session.execute(text))
        return await self._change(
            name, [register], WriteCell(cell, value), lambda: session.insert(register.device, MEASUREMENT, time, value)
        )

    async def _write_several(self, name: str, rng: random.Random, session: SimulatedClient, register: Register) -> bool:
        """Write a point to this and some other registers in one request, recording each point's own outcome."""
        others = [other for other in self.registers if other is not register]
        chosen = [register, *rng.sample(others, rng.randint(1, len(others)))]
        writes = [WriteCell(rng.randrange(len(target.times)), float(next(self.values))) for target in chosen]
        points = [
            (target.device, MEASUREMENT, target.times[write.cell], write.value)
            for target, write in zip(chosen, writes, strict=True)
        ]
        invoked = next(self.event_counter)
        errors: Sequence[CallerError | None] = [None] * len(chosen)
        try:
            await session.insert_several(points)
        except CallerError as error:
            errors = error.parts or [error] * len(chosen)
        returned = next(self.event_counter)
        for target, write, failure in zip(chosen, writes, errors, strict=True):
            if failure is None:
                self.acknowledged += 1
            elif failure.code in UNKNOWN_OUTCOME_CODES:
                self.unknown += 1
            else:
                self._count_refusal(failure)
                continue
            self._record([target], ClientOperation(name, invoked, returned if failure is None else None, write))
        return not any(errors)

    async def _drop_database(self, name: str, session: SimulatedClient) -> bool:
        database = self.registers[-1].database
        dropped = [register for register in self.registers if register.database == database]
        delete_all = DeleteCells(0, len(dropped[0].times) - 1)
        return await self._change(
            name, dropped, delete_all, lambda: session.execute(f"DELETE STORAGE GROUP {database}")
        )

    async def _change(
        self, name: str, targets: Sequence[Register], action: Action | None, call: Callable[[], Awaitable[None]]
    ) -> bool:
        """Run a request, and record its action in the registers' histories unless it was rejected."""
        invoked = next(self.event_counter)
        returned: int | None = None
        try:
            await call()
            returned = next(self.event_counter)
            self.acknowledged += 1
        except CallerError as error:
            codes = {error.code, *(part.code for part in error.parts if part is not None)}
            if not codes & UNKNOWN_OUTCOME_CODES:
                self._count_refusal(error)
                if isinstance(action, DeleteCells) and Status.TIMESERIES_NOT_EXIST in codes:
                    empty_read = ReadCells(0, (None,) * (action.last + 1))
                    self._record(targets, ClientOperation(name, invoked, next(self.event_counter), empty_read))
                    return True
                return False
            self.unknown += 1
        if action is not None:
            self._record(targets, ClientOperation(name, invoked, returned, action))
        return returned is not None

    def _count_refusal(self, error: CallerError) -> None:
        self.refused += 1
        text = f"{int(error.code)} {error.message[:60]}"
        self.refusals[text] = self.refusals.get(text, 0) + 1

    def _record(self, targets: Sequence[Register], operation: ClientOperation) -> None:
        for register in targets:
            self.histories[register.series].operations.append(operation)

    async def read(
        self, name: str, rng: random.Random, session: SimulatedClient, register: Register, kind: str
    ) -> bool:
        times = register.times
        first = rng.randrange(len(times))
        last = rng.randrange(first, len(times))
        invoked = next(self.event_counter)
        try:
            if kind == "point":
                action = await self._read_point(session, register, first)
            elif kind == "last":
                action = await self._read_last(session, register)
            elif kind == "count":
                action = await self._read_count(session, register, first, last)
            else:
                action = await self._read_all(session, register)
        except CallerError as error:
            if error.code not in UNKNOWN_OUTCOME_CODES:
                self._count_refusal(error)
            return False
        self._record([register], ClientOperation(name, invoked, next(self.event_counter), action))
        return True

    async def _read_point(self, session: SimulatedClient, register: Register, cell: int) -> Action:
        rows = await session.query(f"SELECT {MEASUREMENT} FROM {register.device} WHERE time = {register.times[cell]}")
        return ReadCells(cell, _cells(register, rows)[cell : cell + 1])

    async def _read_all(self, session: SimulatedClient, register: Register) -> Action:
        return ReadCells(0, _cells(register, await session.query(f"SELECT {MEASUREMENT} FROM {register.device}")))

    async def _read_last(self, session: SimulatedClient, register: Register) -> Action:
        rows = await session.query(f"SELECT LAST {MEASUREMENT} FROM {register.device}")
        if not rows:
            return ReadLast(-1, None)
        time, (_, value, *_) = rows[0]
        return ReadLast(register.times.index(time), float(value) if value is not None else None)

    async def _read_count(self, session: SimulatedClient, register: Register, first: int, last: int) -> Action:
        low, high = register.times[first], register.times[last]
        rows = await session.query(
            f"SELECT count({MEASUREMENT}) FROM {register.device} WHERE time >= {low} AND time <= {high}"
        )
        number = rows[0][1][0] if rows else 0
        return CountCells(first, last, int(number or 0))


def _cells(register: Register, rows: Sequence[tuple[int, tuple[object, ...]]]) -> CellValues:
    by_time = {time: value for time, (value,) in rows}
    if len(by_time) != len(rows) or not set(by_time) <= set(register.times):
        raise AssertionError(f"{register.series} has rows that no client wrote: {rows}")
    return tuple(value if isinstance(value, float) else None for value in map(by_time.get, register.times))
