"""Changes the tables of a simulated edge at random, keeps their models, and compares them with the center."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Mapping
from itertools import count
from typing import Final

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.time_units import HOUR_MS
from iotdb_cluster.dialects.write_outcomes import WriteOutcome, outcome_of
from iotdb_cluster.simulation.links.clusters import Record, SimulatedCluster, until
from iotdb_cluster.simulation.links.model import ROW, Cell, Delete, EdgeTable, TableModel
from iotdb_cluster.simulation.tables.sessions import ALREADY_APPLIED
from iotdb_cluster.simulation.world import WALL_START_MS

MINUTE_MS: Final = 60_000
AGES: Final = 5  # old rows have ages of up to this many hours; TTLs end between them
DEVICES: Final = "abc"
CENTER_DEVICE: Final = "z"  # has rows only at the center
ATTEMPTS: Final = 60
RETRY_S: Final = 0.5
MAIN_TABLE: Final = "meters"  # is never dropped
SPARE_TABLE: Final = "pumps"
TREE_VIEW: Final = "grid"
FIELDS_MAX: Final = 4
_NO_FIELDS: Final = ("time", "site", "meter", "model")


class LinkWorkload:
    """One client of an edge. It repeats each statement until it is acknowledged, so the models are exact."""

    def __init__(self, edge: SimulatedCluster, rng: random.Random, now_ms: Callable[[], int]) -> None:
        self._edge = edge
        self._random = rng
        self._now_ms = now_ms
        self._numbers = count(1)
        self.sent_fields: set[tuple[str, str]] = set()  # these keep their names at the center
        self.models = {name: TableModel() for name in (MAIN_TABLE, SPARE_TABLE, TREE_VIEW)}
        self.outcomes = Counter[WriteOutcome]()
        self.steps: list[str] = []

    def note(self, *words: str) -> None:
        """Add a step to the digest, and to the report of a failure."""
        self._edge.simulation.trace(*words)
        self.steps.append(self._edge.simulation.lines[-1])

    async def execute(self, cluster: SimulatedCluster, statement: str) -> list[Record]:
        """Repeat a statement until it succeeds. A definition may be rejected if an earlier attempt has made it."""
        self.note(f"{cluster.database}:", statement)
        is_tree = "root." in statement and not statement.startswith("CREATE VIEW")
        may_be_done = False
        for _ in range(ATTEMPTS):
            try:
                rows = await cluster.execute(statement, tables=not is_tree)
            except CallerError as error:
                failure, outcome = error, outcome_of(error)
            else:
                self.outcomes[WriteOutcome.STORED] += 1
                return rows
            self.outcomes[outcome] += 1
            if outcome is WriteOutcome.REJECTED and (may_be_done or ALREADY_APPLIED in failure.message):
                return []
            if outcome is WriteOutcome.REJECTED or failure.code is Status.INTERNAL_SERVER_ERROR:
                break
            may_be_done = statement.startswith(("CREATE", "ALTER", "DROP"))
            await asyncio.sleep(RETRY_S)
        raise AssertionError(f"{statement} fails: {failure.message}")

    async def _run(self, statement: str) -> None:
        await self.execute(self._edge, statement)

    # --- definitions --------------------------------------------------------------------------------------------------

    async def create(self, table: str) -> None:
        """Create a table that does not exist. If it has existed before, that is a break."""
        model = self.models[table]
        if table == TREE_VIEW:
            await self._run("CREATE DATABASE root.grid")
            await self._run("CREATE VIEW grid (meter TAG, kw DOUBLE FIELD) AS root.grid.**")
        else:
            await self._run(f"CREATE TABLE {table} (meter TAG, model ATTRIBUTE, kw INT32)")
        if model.has_lost:
            model.break_edge(EdgeTable(), self._now_ms())
        model.edge.names["kw"] = "kw"

    async def create_or_drop(self) -> None:
        if not self.models[SPARE_TABLE].edge.names:
            await self.create(SPARE_TABLE)
            return
        await self._run(f"DROP TABLE {SPARE_TABLE}")
        self.models[SPARE_TABLE].break_edge(EdgeTable(), self._now_ms())

    async def alter(self) -> None:
        """Add, drop, rename or widen a field."""
        table, model = self._pick(views=False)
        names = model.edge.names
        column = self._random.choice(sorted(names))
        new = f"f{next(self._numbers)}"
        kind = self._random.choice(("add", "add", "drop", "rename", "widen"))
        if kind == "add" and len(names) < FIELDS_MAX:
            await self._run(f"ALTER TABLE {table} ADD COLUMN {new} INT32")
            names[new] = new
        elif kind == "drop" and column != "kw":
            await self._run(f"ALTER TABLE {table} DROP COLUMN {names[column]}")
            model.drop_column(column)
        elif kind == "rename" and column != "kw" and (table, column) in self.sent_fields:
            await self._run(f"ALTER TABLE {table} RENAME COLUMN {names[column]} TO {new}")
            names[column] = new
        else:
            await self._run(f"ALTER TABLE {table} ALTER COLUMN {names[column]} SET DATA TYPE DOUBLE")

    async def shorten_ttl(self) -> None:
        """Write some of the oldest rows of a table, and let all of that age expire."""
        table, model = self._pick()
        if (age := self._oldest_age(model)) < 2:
            return
        await self._insert(table, model, [self._old_time(age) for _ in range(3)])
        ttl_ms = age * HOUR_MS - HOUR_MS // 2
        statement = "SET TTL TO root.grid {}" if table == TREE_VIEW else f"ALTER TABLE {table} SET PROPERTIES TTL={{}}"
        await self._run(statement.format(ttl_ms))
        model.edge.cutoff = WALL_START_MS - ttl_ms
        await self._run("FLUSH")

    # --- rows ---------------------------------------------------------------------------------------------------------

    def _pick(self, *, views: bool = True) -> tuple[str, TableModel]:
        tables = [name for name, model in self.models.items() if model.edge.names and (views or name != TREE_VIEW)]
        table = self._random.choice([MAIN_TABLE, *tables])
        return table, self.models[table]

    def _oldest_age(self, model: TableModel) -> int:
        return min(AGES, (WALL_START_MS - model.edge.cutoff) // HOUR_MS)

    def _old_time(self, age: int) -> int:
        return WALL_START_MS - age * HOUR_MS + self._random.choice((0, 1, 2 * MINUTE_MS))

    def _time(self, model: TableModel) -> int:
        """Return the present, one of a few old times, or one in the future, which is beyond every horizon."""
        age = self._random.randint(-2, self._oldest_age(model))
        return self._now_ms() if age == 0 else self._old_time(min(age, -2) if age < 0 else age)

    def _range(self, model: TableModel) -> tuple[int, int]:
        low = self._time(model) - self._random.choice((0, 10_000))
        return low, low + self._random.choice((0, 10_000, 3 * MINUTE_MS, 3 * HOUR_MS))

    async def insert(self, table: str | None = None) -> None:
        table, model = self._pick() if table is None else (table, self.models[table])
        await self._insert(table, model, [self._time(model) for _ in range(self._random.randint(1, 6))])

    async def _insert(self, table: str, model: TableModel, times: list[int]) -> None:
        names = model.edge.names
        columns = self._random.sample(sorted(names), self._random.randint(1, len(names)))
        device = self._random.choice(DEVICES)
        rows = {time: {column: next(self._numbers) for column in columns} for time in times}
        constants = {} if table == TREE_VIEW else {"meter": device}
        if constants and self._random.random() < 0.2:
            constants["model"] = f"m{next(self._numbers)}"
        target = f"root.grid.{device}" if table == TREE_VIEW else table
        listed = ", ".join(["time", *constants, *map(names.__getitem__, columns)])
        tuples = ", ".join(repr((time, *constants.values(), *values.values())) for time, values in rows.items())
        await self._run(f"INSERT INTO {target} ({listed}) VALUES {tuples}")
        for time, values in rows.items():
            model.write(time, device, values)
        if "model" in constants:
            model.set_attribute(device, constants["model"])

    async def load_at_center(self, center: SimulatedCluster, site: str, time_factor: int) -> None:
        """Give the center rows of the site that the edge lacks, in the same minutes as those of the edge."""
        table, model = self._pick()
        await until(center.serving)
        if center.state.sites.named(site).table(table) is None:  # the rows would make its first declaration a break
            return
        rows = []
        for device in (CENTER_DEVICE, self._random.choice(DEVICES)):
            number = next(self._numbers)
            rows.append((self._old_time(self._random.choice((-2, *range(1, AGES)))) + 1 + number, device, number))
        tuples = ", ".join(repr((time * time_factor, site, device, kw)) for time, device, kw in rows)
        await self.execute(center, f"INSERT INTO {table} (time, site, meter, kw) VALUES {tuples}")
        for time, device, kw in rows:
            model.load_at_center(time, device, {"kw": kw})

    async def update(self) -> None:
        """Set a field of some rows, or an attribute, to a new value or to null."""
        table, model = self._pick(views=False)
        if not (rows := model.edge.rows(model.edge.cutoff)):
            return
        time, device, _ = self._random.choice(rows)
        value = self._random.choice((None, next(self._numbers), next(self._numbers)))
        if self._random.random() < 0.25:
            text = None if value is None else f"m{value}"
            await self._run(f"UPDATE {table} SET model = {repr(text) if text else 'NULL'} WHERE meter = '{device}'")
            model.set_attribute(device, text)
            return
        column = self._random.choice(sorted(model.edge.names))
        high = time + self._random.choice((0, 2 * HOUR_MS))
        condition = f"meter = '{device}' AND time >= {time} AND time <= {high}"
        await self._run(f"UPDATE {table} SET {model.edge.names[column]} = {value or 'NULL'} WHERE {condition}")
        for row in model.edge.rows(time, high, device):
            model.write(row.time, device, {column: value})

    async def delete(self) -> None:
        """Delete a time range, the rows with a value, or a device."""
        table, model = self._pick()
        edge, device = model.edge, self._random.choice(DEVICES)
        kind = "range" if table == TREE_VIEW else self._random.choice(("range", "range", "value", "device"))
        cells = [cell for cell in edge.cells if cell.column == "kw" and cell.time >= edge.cutoff]
        if kind == "value" and cells:
            value = edge.cells[self._random.choice(cells)]
            await self._run(f"DELETE FROM {table} WHERE kw = {value}")
            for cell in [cell for cell in cells if edge.cells[cell] == value]:
                model.delete(Delete(cell.device, cell.time, cell.time))
        elif kind == "device":
            await self._run(f"DELETE DEVICES FROM {table} WHERE meter = '{device}'")
            model.delete(Delete(device))
            model.set_attribute(device, None)
        else:
            low, high = self._range(model)
            low = INT64_MIN + 1 if self._random.random() < 0.15 else low
            target = f"root.grid.{device}.kw WHERE" if table == TREE_VIEW else f"{table} WHERE meter = '{device}' AND"
            await self._run(f"DELETE FROM {target} time >= {low} AND time <= {high}")
            model.delete(Delete(device, low, high))

    # --- comparisons --------------------------------------------------------------------------------------------------

    async def check(self, center: SimulatedCluster, site: str, time_factor: int, horizons: Mapping[str, int]) -> None:
        """Compare the center's rows of a site with the models, after a FLUSH LINK. Raises AssertionError.

        Only the tables in `horizons` may have a horizon in the future.
        """
        copies = {record["TableName"] for record in await self.execute(center, "SHOW TABLES")}
        for table, model in self.models.items():
            query = f"SELECT * FROM {table} WHERE site = '{site}'"
            cells: dict[Cell, int] = {}
            attributes: dict[str, str | None] = {}
            for record in await self.execute(center, query) if table in copies else ():
                values = {ROW: 1} | {name: value for name, value in record.items() if name not in _NO_FIELDS}
                key = record["time"] // time_factor, record["meter"]
                cells |= {Cell(*key, name): value for name, value in values.items() if value is not None}
                attributes[record["meter"]] = record.get("model")
            try:
                model.check(cells, attributes, max(self._now_ms(), horizons.get(table, 0)))
            except AssertionError as difference:
                raise AssertionError(f"{table}: {difference}") from None
            self.sent_fields |= {(table, column) for column in model.edge.names}
