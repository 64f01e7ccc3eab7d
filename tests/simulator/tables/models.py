"""Workloads on tables. Each records its requests, and checks the tables against them when the faults have ended."""

from __future__ import annotations

import asyncio
import random
from abc import ABC, abstractmethod
from collections import Counter
from contextlib import closing
from datetime import UTC, datetime
from itertools import combinations, count, product

from iotdb_cluster.common.time_units import DAY_MS
from tests.simulator.history import Action, ClientOperation, DeleteCells, ReadCells, SeriesHistory, WriteCell
from tests.simulator.linearizability import check_history
from tests.simulator.tables.sessions import ALREADY_APPLIED, FinishedRequest, SimulatedTableSession

DEVICES = ("a", "b", "c", "d", "e")
CENTURY_MS = 100 * 365 * DAY_MS  # no row expires under this TTL, but devices without rows do
REFRESH_SHARE = 0.5  # of the reads of a materialized view
HISTORY_SHARE = 0.4  # of these reads, the share that first freezes or recomputes windows
EXPIRED_S = 7  # until each group has had a round of expiry
DROPPED_S = 2  # until all groups have applied a drop


def require(condition: bool, problem: str, *evidence: object) -> None:
    if not condition:
        raise AssertionError("\n".join([problem, *map(str, evidence)]))


class TableWorkload(ABC):
    """A table workload together with a model of its expected results.

    `partition` is the length of a time partition. The statements of `setup` run before the faults begin.
    """

    setup: tuple[str, ...] = ()

    def __init__(self, partition: int) -> None:
        self._partition = partition
        self._numbers = count(1)

    async def set_up(self, session: SimulatedTableSession) -> None:
        await session.execute_all(*self.setup)

    @abstractmethod
    async def act(self, session: SimulatedTableSession, rng: random.Random) -> None:
        """Send a random request. Raises CallerError if a query fails."""

    @abstractmethod
    async def check(self, session: SimulatedTableSession) -> None:
        """Raise AssertionError if the requests cannot explain the final content."""


class RowWorkload(TableWorkload):
    """Checks that each row is a linearizable register under INSERT, line protocol, DELETE and DELETE DEVICES."""

    setup = (f"CREATE TABLE plant.readings (k TAG, v DOUBLE) WITH (TTL={CENTURY_MS})",)

    def __init__(self, partition: int) -> None:
        super().__init__(partition)
        self._times = [cell * 2 * partition // 3 for cell in range(4)]
        self._histories = {device: SeriesHistory(len(self._times), narrow=False) for device in DEVICES}

    def _record(self, device: str, request: FinishedRequest, action: Action) -> None:
        returned = request.returned if request.succeeded else None
        self._histories[device].operations.append(ClientOperation(request.text, request.invoked, returned, action))

    async def act(self, session: SimulatedTableSession, rng: random.Random) -> None:
        devices = rng.sample(DEVICES, rng.choice((1, 2, len(DEVICES))))
        cells = rng.sample(range(len(self._times)), 2)
        kind = rng.choice(("insert", "insert", "lines", "lines", "delete", "delete", "devices", "read", "read"))
        if kind == "read":
            await self._read(session)
        elif kind in ("insert", "lines"):
            rows = [(device, rng.choice(cells), float(next(self._numbers))) for device in devices]
            if kind == "insert":
                values = ", ".join(f"({self._times[cell]}, '{device}', {value})" for device, cell, value in rows)
                request = await session.execute(f"INSERT INTO plant.readings VALUES {values}")
            else:
                lines = [f"readings,k={device} v={value} {self._times[cell]}" for device, cell, value in rows]
                request = await session.write_lines("plant", "\n".join(lines))
            for device, cell, value in rows:
                self._record(device, request, WriteCell(cell, value))
        else:
            where = f"WHERE k IN ({', '.join(map(repr, devices))})"
            if kind == "delete":
                times = " OR ".join(f"time = {self._times[cell]}" for cell in cells)
                request = await session.execute(f"DELETE FROM plant.readings {where} AND ({times})")
            else:
                cells = list(range(len(self._times)))
                request = await session.execute(f"DELETE DEVICES FROM plant.readings {where}")
            for device, cell in product(devices, cells if request.may_take_effect else ()):
                self._record(device, request, DeleteCells(cell, cell))

    async def _read(self, session: SimulatedTableSession) -> None:
        invoked = next(session.events)
        rows = await session.select("SELECT k, time, v FROM plant.readings")
        values = {(device, time): value for device, time, value in rows}
        is_valid = len(values) == len(rows) and values.keys() <= set(product(DEVICES, self._times))
        require(is_valid and None not in values.values(), "a query returned rows that no client wrote", rows)
        for device, history in self._histories.items():
            read = ReadCells(0, tuple(values.get((device, time)) for time in self._times))
            history.operations.append(ClientOperation(session.node, invoked, next(session.events), read))

    async def check(self, session: SimulatedTableSession) -> None:
        await self._read(session)
        for device, history in self._histories.items():
            check_history(f"device {device} of plant.readings", history)


class UpdateWorkload(TableWorkload):
    """Checks that UPDATEs are atomic and ordered: each appends its number to an attribute of all devices."""

    setup = (
        "CREATE TABLE plant.assets (k TAG, trail ATTRIBUTE)",
        "INSERT INTO plant.assets VALUES " + ", ".join(f"(0, '{device}', '')" for device in DEVICES),
    )

    def __init__(self, partition: int) -> None:
        super().__init__(partition)
        self._updates: dict[str, FinishedRequest] = {}

    async def act(self, session: SimulatedTableSession, rng: random.Random) -> None:
        number = str(next(self._numbers))
        statement = f"UPDATE plant.assets SET trail = concat(trail, ' {number}')"
        self._updates[number] = await session.execute_with_resend(statement, rng)

    async def check(self, session: SimulatedTableSession) -> None:
        rows = await session.select("SELECT trail FROM plant.assets")
        require(rows == rows[:1] * len(DEVICES), "an UPDATE changed only some devices", rows)
        trail = rows[0][0].split()
        for number, update in self._updates.items():
            executions = trail.count(number)
            is_possible = update.succeeded <= executions <= update.may_take_effect
            require(is_possible, f"an UPDATE took effect {executions} times", update)
        for first, second in combinations(map(self._updates.__getitem__, trail), 2):
            require(not second.precedes(first), "two UPDATEs took effect in the wrong order", first, second)


class DeleteWorkload(TableWorkload):
    """Checks that a delete of several steps is atomic, by inserting batches of rows and deleting each."""

    setup = ("CREATE TABLE plant.batches (batch TAG, k TAG, label ATTRIBUTE)",)

    def __init__(self, partition: int) -> None:
        super().__init__(partition)
        self._deletes: dict[str, FinishedRequest] = {}

    async def act(self, session: SimulatedTableSession, rng: random.Random) -> None:
        batch, times = str(next(self._numbers)), [row * self._partition // 2 for row in range(3)]
        values = ", ".join(f"({time}, '{batch}', 'd{time}', '{batch}')" for time in times)
        if (await session.execute(f"INSERT INTO plant.batches VALUES {values}")).succeeded:
            ranges = " OR ".join(f"time = {time}" for time in times)
            by_time = f"DELETE FROM plant.batches WHERE batch = '{batch}' AND ({ranges})"
            by_attribute = f"DELETE DEVICES FROM plant.batches WHERE label = '{batch}'"
            self._deletes[batch] = await session.execute(rng.choice((by_time, by_attribute)))

    async def check(self, session: SimulatedTableSession) -> None:
        rows = Counter(await session.select("SELECT batch, label FROM plant.batches"))
        for batch, delete in self._deletes.items():
            possible = (0,) if delete.succeeded else (0, 3) if delete.may_take_effect else (3,)
            left = rows[batch, batch]
            require(left in possible, f"a delete left {left} of 3 rows", delete)
            require(not rows[batch, None], f"acknowledged rows of batch {batch} lack their attribute")


class RenameWorkload(TableWorkload):
    """Checks that each value is stored exactly once if it is written while its table and field are renamed."""

    setup = ("CREATE DATABASE rotated",)

    def __init__(self, partition: int) -> None:
        super().__init__(partition)
        self._writes: dict[int, FinishedRequest] = {}

    async def act(self, session: SimulatedTableSession, rng: random.Random) -> None:
        number = next(self._numbers)
        if rng.random() < 0.7:
            line = f"events,k={rng.choice(DEVICES)} v={number} {number}"
            self._writes[number] = await session.write_lines("rotated", line)
        else:
            change = rng.choice((f"TO events{number}", f"TO events{number}", f"COLUMN v TO v{number}"))
            await session.execute(f"ALTER TABLE rotated.events RENAME {change}", may_be_rejected=True)

    async def check(self, session: SimulatedTableSession) -> None:
        values: Counter[float] = Counter()
        for table, *_ in await session.select("SHOW TABLES FROM rotated"):
            rows = await session.select(f"SELECT * FROM rotated.{table}")
            values.update(cell for row in rows for cell in row if isinstance(cell, float))
        for number, write in self._writes.items():
            require(write.succeeded <= values[number] <= 1, f"a line is stored {values[number]} times", write)


class DropWorkload(TableWorkload):
    """Checks line protocol writes that race with drops of a field, table or database, and create them again."""

    def __init__(self, partition: int) -> None:
        super().__init__(partition)
        self._writes: dict[int, FinishedRequest] = {}
        self._drops: dict[str, list[FinishedRequest]] = {"v": [], "w": []}  # by the field whose values they remove

    async def act(self, session: SimulatedTableSession, rng: random.Random) -> None:
        if rng.random() < 0.7:
            number = next(self._numbers)
            line = f"samples,k={rng.choice(DEVICES)} v={number},w={number} {number}"
            self._writes[number] = await session.write_lines("scratch", line)
            return
        column = "ALTER TABLE IF EXISTS scratch.samples DROP COLUMN IF EXISTS w"
        others = "DROP TABLE IF EXISTS scratch.samples", "DROP DATABASE IF EXISTS scratch"
        drop = await session.execute(column if rng.random() < 0.6 else rng.choice(others))
        if drop.may_take_effect:
            for field in ("w",) if drop.text == column else ("v", "w"):
                self._drops[field].append(drop)

    async def check(self, session: SimulatedTableSession) -> None:
        last = await session.write_lines("scratch", "samples,k=a v=0,w=0 0")
        require(last.succeeded, "a write failed after the faults", last)
        for field, drops in self._drops.items():
            values = {value for (value,) in await session.select(f"SELECT {field} FROM scratch.samples")}
            for number, write in self._writes.items():
                if any(drop.succeeded and write.precedes(drop) for drop in drops):
                    require(number not in values, f"a value of {field} survived a drop", write, *drops)
                elif write.succeeded and all(drop.precedes(write) for drop in drops):
                    require(number in values, f"an acknowledged value of {field} is lost", write, *drops)


class ChurnWorkload(TableWorkload):
    """Checks that no row is lost when emptied devices and partitions are rewritten while the cleanup removes them."""

    setup = (f"CREATE TABLE plant.pods (k TAG, v DOUBLE) WITH (TTL={CENTURY_MS})",)

    def __init__(self, partition: int) -> None:
        super().__init__(partition)
        self._kept: dict[int, FinishedRequest] = {}  # by time

    async def act(self, session: SimulatedTableSession, rng: random.Random) -> None:
        start = next(self._numbers) * self._partition
        await session.write_lines("plant", f"pods,k=p{start} v=0 {start}")
        await session.execute(f"DELETE FROM plant.pods WHERE time = {start}")
        await asyncio.sleep(rng.uniform(0.0, 0.5))
        self._kept[start + 1] = await session.write_lines("plant", f"pods,k=p{start} v=1 {start + 1}")

    async def check(self, session: SimulatedTableSession) -> None:
        rows = set(await session.select("SELECT time, k, v FROM plant.pods"))
        for time, write in self._kept.items():
            require((time, f"p{time - 1}", 1.0) in rows or not write.succeeded, "an acknowledged row is lost", write)


class RollupWorkload(TableWorkload):
    """Checks that a materialized view, and a view of it, match their source under late rows, deletes and updates.

    The row of the device `fixed` never changes, so it must stay visible while its window is recomputed. The second view
    is also frozen and recomputed by statements.
    """

    def __init__(self, partition: int) -> None:
        super().__init__(partition)
        self._width = partition * 2 // 3  # some windows span two partitions
        self._frozen_before = -3 * self._width  # no window of the second view that starts here or later is frozen
        self.setup = (
            f"CREATE TABLE plant.raw (k TAG, kind ATTRIBUTE, v DOUBLE, w DOUBLE) WITH (TTL={CENTURY_MS})",
            "INSERT INTO plant.raw (time, k, v) VALUES (0, 'fixed', 0)",
            f"CREATE MATERIALIZED VIEW plant.fine AS SELECT date_bin({self._width}, time) AS time, k, kind, "
            "count(*) AS n, sum(v) AS v, max(w) AS w FROM plant.raw GROUP BY 1, 2, 3",
            f"CREATE MATERIALIZED VIEW plant.coarse AS SELECT date_bin({3 * self._width}, time) AS time, "
            "sum(n) AS n FROM plant.fine GROUP BY 1",
            "REFRESH MATERIALIZED VIEW plant.coarse",
        )

    async def act(self, session: SimulatedTableSession, rng: random.Random) -> None:
        times = [cell * self._width // 2 for cell in range(-2, 8)]
        kind = rng.choice(("insert", "insert", "insert", "delete", "delete", "devices", "update", "read", "read"))
        selected = f"k IN ({', '.join(map(repr, rng.sample(DEVICES, rng.choice((1, 2, 3)))))})"
        if kind == "insert":
            rows = [f"({rng.choice(times)}, '{device}', {next(self._numbers)})" for device in DEVICES * 2]
            await session.execute(f"INSERT INTO plant.raw (time, k, {rng.choice('vw')}) VALUES {', '.join(rows)}")
        elif kind == "delete":
            low, high = sorted(rng.choices(times, k=2))
            await session.execute(f"DELETE FROM plant.raw WHERE {selected} AND time BETWEEN {low} AND {high}")
        elif kind == "devices":
            await session.execute(f"DELETE DEVICES FROM plant.raw WHERE {selected}")
        elif kind == "update":
            statement = f"UPDATE plant.raw SET kind = 'kind{rng.randrange(3)}' WHERE {selected}"
            update = await session.execute(statement, may_be_rejected=True)  # an equal one may have lost its result
            require(update.outcome.name != "REJECTED" or ALREADY_APPLIED in update.message, "a final error", update)
        else:
            if rng.random() < HISTORY_SHARE:
                await self._change_history(session, rng)
            if rng.random() < REFRESH_SHARE:
                await self._check_refresh(session, rng.choice(times))
            visible = await session.select("SELECT time, n FROM plant.fine WHERE k = 'fixed'")
            require(visible == [(0, 1)], "a refresh has hidden an unchanged row", visible)

    async def _change_history(self, session: SimulatedTableSession, rng: random.Random) -> None:
        start = 3 * self._width * rng.randint(-1, 1)
        if rng.choice((True, False)):
            await session.execute(f"REFRESH MATERIALIZED VIEW plant.coarse WHERE time >= {start}")
        else:
            self._frozen_before = max(self._frozen_before, start)
            await session.execute(f"ALTER MATERIALIZED VIEW plant.coarse FREEZE BEFORE {start}")

    async def _check_refresh(self, session: SimulatedTableSession, time: int) -> None:
        """Check that REFRESH reflects a late row and its deletion."""
        device = f"late{next(self._numbers)}"
        for statement, expected in (
            (f"INSERT INTO plant.raw (time, k, v) VALUES ({time}, '{device}', 1)", [(time - time % self._width, 1)]),
            (f"DELETE FROM plant.raw WHERE k = '{device}' AND time = {time}", []),
        ):
            for text in (statement, "REFRESH MATERIALIZED VIEW plant.fine"):
                if not (await session.execute(text)).succeeded:
                    return
            stored = await session.select(f"SELECT time, n FROM plant.fine WHERE k = '{device}'")
            require(stored == expected, "REFRESH has missed an acknowledged change", statement, stored)

    async def check(self, session: SimulatedTableSession) -> None:
        refresh = await session.execute(f"REFRESH MATERIALIZED VIEW plant.coarse WHERE time < {self._frozen_before}")
        require(refresh.succeeded, "a refresh fails after the faults", refresh)
        groups: dict[tuple[object, ...], list[tuple[float | None, float | None]]] = {}
        totals = Counter[int]()
        for time, device, kind, v, w in await session.select("SELECT * FROM plant.raw"):
            groups.setdefault((time - time % self._width, device, kind), []).append((v, w))
            totals[time - time % (3 * self._width)] += 1
        fine = []
        for key, rows in groups.items():
            vs, ws = ([cell for cell in cells if cell is not None] for cells in zip(*rows, strict=True))
            fine.append((*key, len(rows), sum(vs) if vs else None, max(ws, default=None)))
        for view, expected in (("coarse", list(totals.items())), ("fine", fine)):
            stored = await session.select(f"SELECT * FROM plant.{view}")
            if view == "coarse":  # frozen windows keep the rows whose source rows are gone
                stored = [row for row in stored if row[0] in totals or row[0] >= self._frozen_before]
            require(Counter(stored) == Counter(expected), f"the view {view} differs from its query", stored, expected)
        await self._check_refresh(session, 1)  # no concurrent change can conceal a missed one now
        for view in ("coarse", "fine"):
            await session.execute(f"DROP MATERIALIZED VIEW plant.{view}")  # the final checks need an idle cluster
        await asyncio.sleep(DROPPED_S)


class RollupExpiryWorkload(TableWorkload):
    """Checks that materialized views outlive the TTL of their source, and stop when their owner may not read it.

    A window has rows at its start and near its end, and TTLs end between them, further away than a clock can jump.
    The views list the devices of each window's rows. `kept` belongs to the administrator, and `shared` to a user.
    """

    WINDOWS, WINDOW_DAYS, ROW_DAYS, CUTOFF_DAY = 3, 10, (0, 8), 4

    def __init__(self, partition: int) -> None:
        super().__init__(partition)
        self._start_ms = 0
        self._required: list[set[str]] = [set() for _ in range(self.WINDOWS)]  # acknowledged before they could expire
        self._expiring = 0  # the number of windows that a TTL may have reached
        self._is_revoked = False

    def _time(self, window: int, day: int) -> str:
        time_ms = self._start_ms + (window * self.WINDOW_DAYS + day) * DAY_MS
        return datetime.fromtimestamp(time_ms // 1000, UTC).isoformat()

    def _expire(self, windows: int) -> str:
        """Return a statement that expires this many windows, the last one in part."""
        self._expiring = max(self._expiring, windows)
        days = (self.WINDOWS + 2 - windows) * self.WINDOW_DAYS - self.CUTOFF_DAY
        return f"ALTER TABLE plant.recent SET PROPERTIES TTL={days * DAY_MS}"

    async def set_up(self, session: SimulatedTableSession) -> None:
        # The windows have ended long enough ago for each TTL to exceed their length.
        self._start_ms = session.world.clock.wall_ms() - (self.WINDOWS + 1) * self.WINDOW_DAYS * DAY_MS
        rows = (f"({self._time(window, day)}, 'fixed')" for window, day in product(range(self.WINDOWS), self.ROW_DAYS))
        query = (
            f"SELECT date_bin({self.WINDOW_DAYS}d, time, {self._time(0, 0)}) AS time, "
            "string_agg(k, ' ' ORDER BY k) AS devices FROM plant.recent GROUP BY 1"
        )
        await session.execute_all(
            "CREATE TABLE plant.recent (k TAG, v DOUBLE)",
            f"INSERT INTO plant.recent (time, k) VALUES {', '.join(rows)}",
            f"CREATE MATERIALIZED VIEW plant.kept AS {query}",
            "CREATE USER anna 'anna'",
            "GRANT CREATE, SELECT ON DATABASE plant TO USER anna",
        )
        with closing(session.as_user("anna")) as owner:
            await owner.execute_all(f"CREATE MATERIALIZED VIEW plant.shared AS {query}")
        await session.execute_all("REFRESH MATERIALIZED VIEW plant.kept", "REFRESH MATERIALIZED VIEW plant.shared")

    async def act(self, session: SimulatedTableSession, rng: random.Random) -> None:
        (kind,) = rng.choices(("insert", "ttl", "flush", "revoke", "read"), (10, 4, 1, 1, 3))
        if kind == "insert":
            await self._insert(session, rng.randrange(self.WINDOWS), rng.choice(self.ROW_DAYS))
        elif kind == "ttl":
            await session.execute(self._expire(rng.randint(0, min(self._expiring + 1, self.WINDOWS - 1))))
        elif kind == "flush":
            await session.execute("FLUSH", may_be_rejected=True)
        elif kind == "revoke":
            await self._revoke(session)
        else:
            await self._read(session, rng.choice(("kept", "shared")))

    async def _revoke(self, session: SimulatedTableSession) -> None:
        if (await session.execute("REVOKE SELECT ON DATABASE plant FROM USER anna")).succeeded:
            self._is_revoked = True

    async def _insert(self, session: SimulatedTableSession, window: int, day: int) -> str | None:
        """Insert a row of a new device, and return that device if the row is acknowledged."""
        device = f"{'secret' if self._is_revoked else 'open'}{next(self._numbers)}"
        statement = f"INSERT INTO plant.recent (time, k) VALUES ({self._time(window, day)}, '{device}')"
        if not (await session.execute(statement, may_be_rejected=True)).succeeded:
            return None
        if window >= self._expiring:
            self._required[window].add(device)
        return device

    async def _read(self, session: SimulatedTableSession, view: str) -> list[list[str]]:
        """Return the devices in each window of a view, after checking what must hold at any time."""
        windows = [text.split() for (text,) in await session.select(f"SELECT devices FROM plant.{view} ORDER BY time")]
        is_complete = [devices.count("fixed") for devices in windows] == [len(self.ROW_DAYS)] * self.WINDOWS
        require(is_complete, f"the view {view} has lost expired rows", windows)
        require(view == "kept" or "secret" not in str(windows), "a view has rows that its owner may not read", windows)
        return windows

    async def check(self, session: SimulatedTableSession) -> None:
        await self._revoke(session)
        await self._insert(session, self.WINDOWS - 1, 0)
        await session.execute_all(self._expire(self.WINDOWS))
        await session.execute("FLUSH", may_be_rejected=True)  # it fails if a node stays down
        await asyncio.sleep(EXPIRED_S)
        await session.execute_all(self._expire(0))
        await session.execute_all("ALTER MATERIALIZED VIEW plant.kept ACCEPT GAPS")
        late = [await self._insert(session, window, self.ROW_DAYS[-1]) for window in range(self.WINDOWS)]
        await session.execute_all("REFRESH MATERIALIZED VIEW plant.kept")
        states = await session.select(
            "SELECT state FROM information_schema.materialized_views WHERE table_name = 'kept'"
        )
        for required, device, devices in zip(self._required, late, await self._read(session, "kept"), strict=True):
            require(required <= set(devices), "a row expired before it reached the view", sorted(required), devices)
            is_accounted_for = device is None or device in devices or states[0][0] != "CURRENT"
            require(is_accounted_for, "a view that lacks a late row is CURRENT", device, devices)
        await self._read(session, "shared")
        await session.execute_all("DROP MATERIALIZED VIEW plant.kept", "DROP MATERIALIZED VIEW plant.shared")
        await asyncio.sleep(DROPPED_S)


ROLLUP_MODELS = (RollupWorkload, RollupExpiryWorkload)
STATEMENT_MODELS = (RowWorkload, ChurnWorkload, UpdateWorkload, DeleteWorkload, RenameWorkload, DropWorkload)
