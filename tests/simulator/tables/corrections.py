"""The workloads of corrections: UPDATE of fields, and DELETE by value."""

from __future__ import annotations

import random
import re
from datetime import datetime
from itertools import combinations, product
from typing import NamedTuple

from iotdb_cluster.common.precision import from_ms
from tests.simulator.tables.models import DEVICES, TableWorkload, require
from tests.simulator.tables.sessions import FinishedRequest, SimulatedTableSession

TIMES = 6  # rows of each device
_INTERRUPTED = re.compile(r"interrupted: (.*); the rows with time >= (\S+) remain")
_Row = tuple[int, str]  # time and device


class _Update(NamedTuple):
    request: FinishedRequest
    rows: set[_Row]


def _interrupted(session: SimulatedTableSession) -> dict[str, int]:
    """Return the statements that `iotdb doctor` lists as interrupted, with the first time of their remaining rows."""
    statements = {}
    for precision, description in session.correction_findings():
        if match := _INTERRUPTED.fullmatch(description):
            statement, time = match.groups()
            is_date = time.endswith("Z")
            time_ms = round(1_000 * datetime.fromisoformat(time).timestamp()) if is_date else 0
            statements[statement] = from_ms(time_ms, precision) if is_date else int(time)
    return statements


class CalibrationWorkload(TableWorkload):
    """Checks that an UPDATE changes each selected row once, or is listed with exactly the rows that remain.

    Each statement subtracts from `t`, appends its number to `trail`, and sets `odd` to null or to true in turn.
    """

    def __init__(self, partition: int) -> None:
        super().__init__(partition)
        self._times = [row * 2 * partition // 5 for row in range(TIMES)]
        self._updates: dict[str, _Update] = {}
        rows = ", ".join(f"({time}, '{device}', 0, '')" for time, device in product(self._times, DEVICES))
        self.setup = (
            "CREATE TABLE plant.gauges (k TAG, t DOUBLE, trail STRING, odd BOOLEAN)",
            f"INSERT INTO plant.gauges (time, k, t, trail) VALUES {rows}",
        )

    async def act(self, session: SimulatedTableSession, rng: random.Random) -> None:
        number, low = str(next(self._numbers)), rng.choice(self._times[:3])
        devices = rng.sample(DEVICES, rng.choice((1, 3, len(DEVICES))))
        bound = "(SELECT min(t) FROM plant.gauges) <= t" if rng.random() < 0.2 else "t <= 0"  # true for every row
        request = await session.execute_with_resend(
            f"UPDATE plant.gauges SET t = t - 0.5, trail = concat(trail, ' {number}'), "
            "odd = CASE WHEN odd IS NULL THEN true END "
            f"WHERE k IN ({', '.join(map(repr, devices))}) AND time >= {low} AND {bound}",
            rng,
            may_be_rejected=True,
        )
        require(request.outcome.name != "REJECTED" or "unfinished" in request.message, "a final error", request)
        self._updates[number] = _Update(request, {row for row in product(self._times, devices) if row[0] >= low})

    async def _trails(self, session: SimulatedTableSession) -> dict[_Row, list[str]]:
        trails = {}
        for time, device, t, text, odd in await session.select("SELECT * FROM plant.gauges"):
            trail = trails[time, device] = text.split()
            require(len(set(trail)) == len(trail), "an UPDATE was applied twice to a row", time, device, trail)
            is_whole = (t, odd) == (-0.5 * len(trail), True if len(trail) % 2 else None)
            require(is_whole, "an UPDATE changed only some fields of a row", time, device, t, trail, odd)
        require(len(trails) == TIMES * len(DEVICES), "an UPDATE added or removed rows", sorted(trails))
        return trails

    async def check(self, session: SimulatedTableSession) -> None:
        trails, interrupted = await self._trails(session), _interrupted(session)
        for trail in trails.values():
            for first, second in combinations([self._updates[number].request for number in trail], 2):
                require(not second.precedes(first), "two UPDATEs took effect in the wrong order", first, second)
        for number, (request, rows) in self._updates.items():
            changed = {row for row, trail in trails.items() if number in trail}
            if request.text in interrupted:
                possible = [{row for row in rows if row[0] < interrupted[request.text]}]
                require(request.may_take_effect and not request.succeeded, "a wrong outcome", request)
                await session.execute_all(request.text)
                finished = {row for row, trail in (await self._trails(session)).items() if number in trail}
                require(finished == rows, "repeating an interrupted UPDATE did not finish it", request, finished)
            else:
                possible = [rows] * request.may_take_effect + [set()] * (not request.succeeded)
            require(changed in possible, "an UPDATE changed other rows than reported", request, sorted(changed))
        left = [statement for statement in _interrupted(session) if "plant.gauges" in statement]
        require(not left, "a finished statement is still listed", left)


class SpikeWorkload(TableWorkload):
    """Checks that removing spikes by value keeps all other values, including those that are written afterwards.

    Each batch has its own tag and a spike in every other row.
    """

    setup = ("CREATE TABLE plant.spikes (batch TAG, k TAG, v DOUBLE, w DOUBLE)",)

    def __init__(self, partition: int) -> None:
        super().__init__(partition)
        self._rows = list(product([row * 2 * partition // 5 for row in range(4)], DEVICES[:3]))
        self._batches: dict[str, tuple[FinishedRequest, FinishedRequest | None]] = {}  # the removal and the rewrite

    def _insert(self, batch: str, spike: int) -> str:
        rows = [f"({time}, '{batch}', '{k}', {spike * (n % 2)}, 1)" for n, (time, k) in enumerate(self._rows)]
        return f"INSERT INTO plant.spikes VALUES {', '.join(rows)}"

    async def act(self, session: SimulatedTableSession, rng: random.Random) -> None:
        batch = str(next(self._numbers))
        if not (await session.execute(self._insert(batch, 99))).succeeded:
            return
        action = rng.choice(("DELETE FROM plant.spikes", "UPDATE plant.spikes SET v = NULL"))
        removal = await session.execute(f"{action} WHERE batch = '{batch}' AND v > 95")
        rewrite = await session.execute(self._insert(batch, 7)) if removal.succeeded and rng.random() < 0.5 else None
        self._batches[batch] = removal, rewrite

    async def check(self, session: SimulatedTableSession) -> None:
        interrupted = _interrupted(session)
        stored = {row[:3]: row[3:] for row in await session.select("SELECT * FROM plant.spikes")}
        for batch, (removal, rewrite) in self._batches.items():
            values = [stored.get((time, batch, device)) for time, device in self._rows]
            require(set(values[::2]) == {(0, 1)}, "a row without a spike has changed", removal, values)
            removed = None if removal.text.startswith("DELETE") else (None, 1)
            if rewrite is not None:
                allowed = {(7, 1)} if rewrite.succeeded else {(7, 1), removed}
                require(set(values[1::2]) <= allowed, "a correction has undone a later write", removal, values)
                continue
            limits = [self._rows[-1][0] + 1] * removal.may_take_effect + [0] * (not removal.succeeded)
            limits = [interrupted[removal.text]] if removal.text in interrupted else limits
            possible = [[removed if time < limit else (99, 1) for time, _ in self._rows[1::2]] for limit in limits]
            require(values[1::2] in possible, "other spikes were removed than reported", removal, values)


CORRECTION_MODELS = (CalibrationWorkload, SpikeWorkload)
