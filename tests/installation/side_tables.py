"""Two small, linked tables that only the operator writes: `cold.pumps`, and `cold.grid`, a view over the tree.

Each has weeks of history, rows in the future, a TTL and an hourly view. The first step that needs one creates it.
"""

from __future__ import annotations

from collections.abc import Iterable
from random import Random

from tests.installation import lasting
from tests.installation.copies import CopyModel
from tests.installation.installation import Installation
from tests.installation.model import SITES, Row
from tests.installation.state import FIRST_NAMES, SideRows
from tests.installation.times import HOUR
from tests.installation.views import HOURLY_VIEW

NAMES = ("grid", "pumps")
UNITS = ("a", "b")
AGE_MS = 8 * 24 * HOUR  # the unit of ages; longer than any time partition
OLDEST_AGE = 3


class SideTable:
    """Sends the statements of one side table, and keeps its model."""

    def __init__(self, installation: Installation, name: str, rng: Random) -> None:
        self.name = name
        self.is_in_tree = name == "grid"
        self._installation = installation
        self._random = rng

    @property
    def rows(self) -> SideRows:
        return self._installation.defined.side_tables[self.name]

    @property
    def ttl_ms(self) -> int:
        return self.rows.oldest_age * AGE_MS + AGE_MS // 2

    async def _execute(self, for_tree: str, for_table: str, repeated: str = "") -> None:
        statement = for_tree if self.is_in_tree else for_table
        await self._installation.edge.execute(statement, tables=not self.is_in_tree, repeated=repeated)

    async def create(self) -> None:
        """Create and fill the table. If the center has had it before, that is a break."""
        installation = self._installation
        edge = installation.edge
        installation.defined.side_tables[self.name] = SideRows(OLDEST_AGE)
        columns = "site TAG, unit TAG, temp DOUBLE FIELD"
        await self._execute(
            f"CREATE DATABASE root.grid WITH TTL={self.ttl_ms}",
            f"CREATE TABLE cold.pumps ({columns}) WITH (TTL={self.ttl_ms})",
            repeated="already",
        )
        if self.is_in_tree:
            await edge.execute(
                f"CREATE VIEW cold.grid ({columns}, door TEXT FIELD) WITH (TTL='INF') AS root.grid.**",
                repeated="already",
            )
        await edge.execute("FLUSH LINK up")
        copies = installation.at_center.copies
        if self.name in copies:
            copies[self.name].record_break(installation.now_ms())
        else:
            copies[self.name] = CopyModel(installation.start_ms)

        if not self.is_in_tree:  # the center must follow
            await edge.execute("ALTER TABLE cold.pumps ADD COLUMN IF NOT EXISTS door STRING")
        for unit in UNITS:
            await self.insert(unit, range(-1, OLDEST_AGE + 1))
        query = HOURLY_VIEW.sql.format_map(FIRST_NAMES | {"table": f"cold.{self.name}"})
        await edge.execute(f"CREATE MATERIALIZED VIEW IF NOT EXISTS cold.{self.name}_hourly AS {query}")
        await self.refresh_view()

    async def define_held_view(self) -> None:
        """Create the view over HOLD. This is done after a round, because the first may run on the previous release."""
        query = lasting.QUERY.format(source=f"cold.{self.name}")
        await self._installation.edge.execute(
            f"CREATE MATERIALIZED VIEW IF NOT EXISTS cold.{self.name}_held AS {query}"
        )
        self.rows.held_from = len(self.rows.expired)

    async def drop(self) -> None:
        edge = self._installation.edge
        await edge.execute(f"DROP MATERIALIZED VIEW IF EXISTS cold.{self.name}_growth")
        await edge.execute(f"DROP MATERIALIZED VIEW IF EXISTS cold.{self.name}_held")
        await edge.execute(f"DROP MATERIALIZED VIEW IF EXISTS cold.{self.name}_hourly")
        if self.is_in_tree:
            await edge.execute("DROP VIEW IF EXISTS cold.grid")
        await self._execute("DELETE DATABASE root.grid", "DROP TABLE IF EXISTS cold.pumps", repeated="not exist")
        del self._installation.defined.side_tables[self.name]

    async def refresh_view(self) -> None:
        await self._installation.edge.execute(f"REFRESH MATERIALIZED VIEW cold.{self.name}_hourly")

    async def set_ttl(self, ttl_ms: int) -> None:
        await self._execute(f"SET TTL TO root.grid {ttl_ms}", f"ALTER TABLE cold.pumps SET PROPERTIES TTL={ttl_ms}")

    async def shorten_ttl(self) -> None:
        """Let the rows of the oldest age expire, but never the current ones."""
        rows = self.rows
        rows.oldest_age = max(0, rows.oldest_age - 1)
        cutoff = self._installation.now_ms() - self.ttl_ms
        rows.expired += [rows.live.pop(key) for key in list(rows.live) if key[0] < cutoff]
        await self.set_ttl(self.ttl_ms)

    def time_of_age(self, age: int) -> int:
        time = self._installation.now_ms() - age * AGE_MS
        return self._installation.times.bound(self._random, time, AGE_MS // 2 - 6 * HOUR)

    async def insert(self, unit: str, ages: Iterable[int]) -> None:
        now_ms = self._installation.now_ms()
        times = [self.time_of_age(age) if age else now_ms for age in ages]
        await self.write([self._installation.new_row(self._random, unit, time) for time in times])

    async def write(self, rows: list[Row]) -> None:
        """Insert or overwrite rows of one unit."""
        self.rows.live |= {row.key: row for row in rows}
        self._installation.at_center.copies[self.name].record(rows)
        values = ", ".join(str(tuple(row)) for row in rows)
        points = ", ".join(str((row.time, float(row.temp), row.door)) for row in rows)
        await self._execute(
            f"INSERT INTO {device_path(rows[0].unit)} (time, temp, door) VALUES {points}",
            f"INSERT INTO cold.pumps (time, site, unit, temp, door) VALUES {values}",
        )

    async def delete(self, unit: str, low: int, high: int) -> None:
        live = self.rows.live
        self.rows.live = {key: row for key, row in live.items() if not (row.unit == unit and low <= row.time <= high)}
        times = f"time >= {low} AND time <= {high}"
        await self._execute(
            f"DELETE FROM {device_path(unit)}.* WHERE {times}",
            f"DELETE FROM cold.pumps WHERE unit = '{unit}' AND {times}",
        )


def device_path(unit: str) -> str:
    return f"root.grid.{SITES[0]}.{unit}"


async def pick_side_table(installation: Installation, rng: Random, name: str = "") -> SideTable:
    """Return a side table that exists, by default preferably one that earlier steps have used."""
    existing = list(installation.defined.side_tables)
    table = SideTable(installation, name or rng.choice([*NAMES, *existing, *existing]), rng)
    if table.name not in existing:
        await table.create()
    return table
