"""The model of a database with sources and views, and the operator who sends statements to it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from iotdb_cluster.common.limits import INT64_MIN
from tests.installation.joining.queries import Query
from tests.installation.joining.tables import ATTRIBUTE, FIELDS, Kind, Row, Table, Tables, empty_sources
from tests.installation.sessions import Sessions
from tests.installation.times import HOUR

PREFIX = "park"  # of all names of tables, and of the database in the tree
NEVER_FROZEN = INT64_MIN


@dataclass
class View:
    """A view, whose rows are among the tables. `frozen` has the sources as they were when each window froze."""

    query: Query
    frozen_before: int = NEVER_FROZEN
    frozen: list[tuple[range, Tables]] = field(default_factory=list)


@dataclass
class Unchecked:
    """What has happened since the last check, as far as it matters to frozen windows."""

    facts: Tables  # the reference tables at that check
    inserts: list[tuple[str, Row]] = field(default_factory=list)  # into the other tables
    earliest_writes: dict[str, int] = field(default_factory=dict)  # by table; only these can cause a gap
    recomputed: set[str] = field(default_factory=set)  # the views whose frozen windows a REFRESH has selected
    may_freeze_early: bool = False  # before a change has reached a window


@dataclass
class Park:
    database: str
    tables: Tables = field(default_factory=empty_sources)
    views: dict[str, View] = field(default_factory=dict)  # each after its sources
    renamed: dict[str, str] = field(default_factory=dict)  # by placeholder
    replaced: set[str] = field(default_factory=set)  # the views whose query was replaced, and those above them
    unchecked: Unchecked = field(default_factory=lambda: Unchecked({}))

    @property
    def sources(self) -> list[Table]:
        """The tables that some view reads, and that can be written."""
        read = {name for view in self.views.values() for name in view.query.sources}
        return [table for table in self.tables.values() if table.id in read and table.kind is not Kind.VIEW]

    def name_of(self, table: str) -> str:
        return self.renamed.get(table, f"{PREFIX}_{table}")

    def render(self, template: str) -> str:
        names = {}
        for table in self.tables.values():
            names[table.id] = f"{self.database}.{self.name_of(table.id)}"
            for name in ("time", *table.tags, ATTRIBUTE, *FIELDS):
                default = "since" if name == "time" and table.kind is Kind.DATED else name
                names[f"{table.id}_{name}"] = self.renamed.get(f"{table.id}_{name}", default)
        return template.format_map(names)

    def note_write(self, table: Table, time: int = INT64_MIN) -> None:
        writes = self.unchecked.earliest_writes
        writes[table.id] = INT64_MIN if table.is_reference else min(time, writes.get(table.id, time))

    def note_replacement(self, replaced: str) -> None:
        for name, view in self.views.items():
            if name == replaced or not self.replaced.isdisjoint(view.query.sources):
                self.replaced.add(name)


class Operator:
    """Sends templates with the present names. Statements are repeated until they succeed, so all are idempotent."""

    def __init__(self, edge: Sessions, note: Callable[[str], None], counts: Counter[str], park: Park) -> None:
        self.edge = edge
        self.note = note
        self.counts = counts
        self.park = park
        self.now_ms = edge.cluster.world.clock.wall_ms

    @property
    def current_hour(self) -> int:
        return self.now_ms() // HOUR * HOUR

    async def execute(self, template: str, repeated: str = "", *, tables: bool = True) -> None:
        await self.edge.execute(self.park.render(template), repeated=repeated, tables=tables)

    async def records(self, template: str) -> list[dict[str, Any]]:
        return await self.edge.records(self.park.render(template))

    async def define(self, view: str, *, replaces: bool = False) -> None:
        head = "CREATE OR REPLACE MATERIALIZED VIEW" if replaces else "CREATE MATERIALIZED VIEW IF NOT EXISTS"
        await self.execute(f"{head} {{{view}}} AS {self.park.views[view].query.sql}")
        if replaces:
            self.park.note_replacement(view)

    async def refresh(self, view: str) -> None:
        await self.execute(f"REFRESH MATERIALIZED VIEW {{{view}}}")

    async def refresh_all(self) -> None:
        for view in self.park.views:
            await self.refresh(view)
