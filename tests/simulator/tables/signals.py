"""A workload on a wide table, of whose signals each row has a few."""

from __future__ import annotations

import random
from collections import defaultdict

from tests.simulator.tables.models import DEVICES, TableWorkload, require
from tests.simulator.tables.sessions import SimulatedTableSession

TYPES = {f"s{number}": ("DOUBLE", "INT64", "STRING")[number % 3] for number in range(48)}
BATCH_ROWS = 40  # enough for its columns to be stored as sparse ones
ROW_SIGNALS = 3
BATCHES_MAX = 24  # since each has times of its own

Cell = tuple[str, int, str]  # device, time and signal
Value = float | str | None


class SignalWorkload(TableWorkload):
    """Checks each cell of a sparse table under writes, overwrites, corrections, flushes and widenings.

    One client changes a batch of rows, request by request, until the outcome of one is unknown.
    """

    setup = (f"CREATE TABLE plant.bus (k TAG, {', '.join(f'{name} {kind}' for name, kind in TYPES.items())})",)

    def __init__(self, partition: int) -> None:
        super().__init__(partition)
        self._batches = 0
        self._possible: defaultdict[Cell, set[Value]] = defaultdict(lambda: {None})

    async def act(self, session: SimulatedTableSession, rng: random.Random) -> None:
        if self._batches == BATCHES_MAX or rng.random() < 0.4:
            integer = rng.choice([name for name, kind in TYPES.items() if kind == "INT64"])
            widening = f"ALTER TABLE plant.bus ALTER COLUMN {integer} SET DATA TYPE DOUBLE"
            await session.execute(rng.choice(("FLUSH", widening)), may_be_rejected=True)
            return
        first = rng.randrange(2) * self._partition + self._batches * BATCH_ROWS
        self._batches += 1
        rows = [(rng.choice(DEVICES), time) for time in range(first, first + BATCH_ROWS)]
        cells = [(*row, name) for row in rows for name in rng.sample(sorted(TYPES), ROW_SIGNALS)]
        overwritten = rng.sample(cells, BATCH_ROWS) + [(*row, rng.choice(sorted(TYPES))) for row in rows]
        if await self._write(session, cells) and await self._write(session, overwritten):
            await self._clear(session, rows, rng.choice(cells)[2])

    async def _write(self, session: SimulatedTableSession, cells: list[Cell]) -> bool:
        """Write a new value to each cell, and return whether that was acknowledged."""
        values: dict[Cell, Value] = {}
        fields: defaultdict[tuple[str, int], list[str]] = defaultdict(list)
        for device, time, name in dict.fromkeys(cells):
            number = next(self._numbers)
            values[device, time, name] = f"code {number}" if TYPES[name] == "STRING" else number
            text = {"DOUBLE": f"{number}.0", "INT64": f"{number}i", "STRING": f'"code {number}"'}[TYPES[name]]
            fields[device, time].append(f"{name}={text}")
        lines = [f"bus,k={device} {','.join(texts)} {time}" for (device, time), texts in fields.items()]
        request = await session.write_lines("plant", "\n".join(lines))
        self._record(values, is_certain=request.succeeded)
        return request.succeeded

    async def _clear(self, session: SimulatedTableSession, rows: list[tuple[str, int]], name: str) -> None:
        where = f"{name} IS NOT NULL AND time BETWEEN {rows[0][1]} AND {rows[-1][1]}"
        request = await session.execute(f"UPDATE plant.bus SET {name} = NULL WHERE {where}", may_be_rejected=True)
        self._record({(*row, name): None for row in rows}, is_certain=request.succeeded)

    def _record(self, values: dict[Cell, Value], *, is_certain: bool) -> None:
        for cell, value in values.items():
            self._possible[cell] = {value} if is_certain else {value, *self._possible[cell]}

    async def check(self, session: SimulatedTableSession) -> None:
        stored: dict[Cell, Value] = {}
        for time, device, *values in await session.select("SELECT * FROM plant.bus"):
            stored |= {(device, time, name): value for name, value in zip(TYPES, values, strict=True)}
        for cell in sorted(stored.keys() | self._possible.keys()):
            possible = self._possible.get(cell, {None})
            require(stored.get(cell) in possible, f"{cell} has {stored.get(cell)!r}", sorted(map(repr, possible)))
        (counts,) = await session.select(f"SELECT {', '.join(f'count({name})' for name in TYPES)} FROM plant.bus")
        present = [cell for cell, value in stored.items() if value is not None]
        require(sum(counts) == len(present), f"the counts add up to {sum(counts)}, but rows have {len(present)} values")
        for device, time, name in [cell for cell in present if TYPES[cell[2]] == "STRING"][::100]:
            rows = await session.select(f"SELECT k, time FROM plant.bus WHERE {name} = '{stored[device, time, name]}'")
            require(rows == [(device, time)], f"a lookup in {name} missed the row of {device} at {time}", rows)
