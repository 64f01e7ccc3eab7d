"""Sends the statements of one history, records them in the model, and compares the database with that."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import count
from typing import Any, NamedTuple

from tests.installation.clients import execute_in, in_units, thrift_session
from tests.installation.installation import REPEATED_CORRECTION
from tests.installation.model import EXAMPLES_MAX, Key, Violation
from tests.installation.refusals import NO_PRIVILEGE
from tests.installation.sessions import Sessions, retry
from tests.installation.times import HOUR, HOURS, MINUTE
from tests.installation.undoing.model import ATTRIBUTE, Effect, Entry, History, Named, Table
from tests.installation.wire import RequestFailed

DATABASE = "workshop"
TREE = "root.workshop"
GUEST = "workshop_guest"
GUESTS = "workshop_guests"  # its role
UNITS = ("a", "b", "c")
AGES_HOURS = (300, 4, 3, 2)  # of the rows; the oldest lie in a partition of their own
Content = dict[Key, dict[str, Any]]  # the cells that are not null, by row and column name


class Grant(NamedTuple):
    """The guest's right to read a table, or all if the name is empty, and one unit, or all."""

    holder: str
    table: str
    unit: str


class Operator:
    """The administrator of the database `workshop`, which has tables or else is in the tree."""

    def __init__(self, sessions: Sessions, note: Callable[[str], None], counts: Counter[str], *, is_tree: bool) -> None:
        self.sessions = sessions
        self.note = note
        self.counts = counts
        self.is_tree = is_tree
        self.now_ms = sessions.cluster.world.clock.wall_ms
        self.hours = [HOURS.start(self.now_ms()) - age * HOUR for age in AGES_HOURS]
        self.times = [hour + minute * MINUTE for hour in self.hours for minute in (0, 10)]
        self.history = History(is_tree=is_tree)
        self.grants: list[Grant] = []
        self.backup: dict[str, Table] = {}
        self.lost_fields: dict[str, list[str]] = {}  # the names that senders still use, by table name
        self._ids = count(1)
        self._last_number = 0

    @property
    def tables(self) -> list[Table]:
        return list(self.history.state.tables.values())

    def table_named(self, name: str) -> Table | None:
        return next((table for table in self.tables if table.name == name), None)

    def new(self, name: str) -> Named:
        return Named(next(self._ids), name)

    def unused_name(self, stem: str) -> str:
        return f"{stem}{next(self._ids)}"

    def columns_of(self, table: Table | None, names: Sequence[str]) -> list[Named]:
        """Return the columns that a sender reaches under some names, or creates."""
        existing = {name: Named(column_id, name) for column_id, name in table.columns.items()} if table else {}
        return [existing.get(name) or self.new(name) for name in names]

    # --- statements ---------------------------------------------------------------------------------------------------

    async def send(self, statement: str, repeated: str = "") -> None:
        """Execute a statement that the model has no entry for."""
        await self.sessions.execute(statement, tables=TREE not in statement, repeated=repeated)

    async def available_numbers(self) -> list[int]:
        rows = await self.sessions.records("SHOW UNDO")
        own = [row for row in rows if row["Database"] in (DATABASE, TREE)]
        return [row["Number"] for row in own if row["State"] == "AVAILABLE"]

    async def new_numbers(self) -> list[int]:
        numbers = [number for number in await self.available_numbers() if number > self._last_number]
        self._last_number = max([self._last_number, *numbers])
        return numbers

    async def execute(self, statement: str, effect: Effect, repeated: str = "") -> None:
        """Execute a statement that cannot be undone."""
        await self.send(statement, repeated)
        self.history.append(Entry(statement, effect))

    async def destroy(self, statement: str, effect: Effect, *dropped: Named, repeated: str = "") -> None:
        """Execute a statement that can be undone, and that can run twice."""
        await self.send(statement, repeated or REPEATED_CORRECTION)
        self.record(Entry(statement, effect, await self.new_numbers(), dropped))

    async def load(self, text: str, attempt: Callable[[], Awaitable[object]], effect: Effect) -> None:
        """Repeat a load until it succeeds. If only a failed attempt has a number, the last one is a plain write."""
        earlier: list[int] = []

        async def checked_attempt() -> None:
            try:
                with self.sessions.refusals.checking("root", text, "already been"):
                    await attempt()
            except RequestFailed:
                earlier.extend(await self.new_numbers())
                raise

        self.note(f"root: {text}")
        await retry("a load", checked_attempt)
        last = await self.new_numbers()
        self.record(Entry(text, effect, earlier + last))
        if earlier and not last:
            self.history.append(Entry(text, effect))

    async def load_by(self, statement: str, effect: Effect) -> None:
        await self.load(statement, partial(self.sessions.execute_once, statement, tables=not self.is_tree), effect)

    def record(self, entry: Entry) -> None:
        """Add a statement to the history. If it has removed or replaced a visible value, it must have a number."""
        entry.readable = {
            (table.id, unit)
            for table in self.tables
            for unit in UNITS
            if any(grant.table in ("", table.name) and grant.unit in ("", unit) for grant in self.grants)
        }
        cutoffs = {table.id: table.cutoff for table in self.tables}
        visible = {cell for cell in self.history.state.cells() if cell[1][0] >= cutoffs[cell[0]]}
        self.history.append(entry)
        if entry.numbers:
            self.note(f"  it has the numbers {entry.numbers}")
        elif visible - set(self.history.state.cells()):
            raise Violation("a statement that destroys values cannot be undone", entry.text)

    async def response_to(self, statement: str) -> str:
        """Execute a statement once, and return its message. Raises RequestFailed."""
        self.sessions.statements.add((statement, True))
        with thrift_session(self.sessions.login("client", "root")) as client:
            return await execute_in(client, statement)

    # --- queries ------------------------------------------------------------------------------------------------------

    async def _read_tree(self, user: str) -> Content:
        async def attempt() -> list[dict[str, Any]]:
            with thrift_session(self.sessions.login("client", user), tables=False, version="V_1_0") as client:
                return await client.select(in_units(f"SELECT ** FROM {TREE}", self.sessions.cluster.per_ms))

        content: Content = {}
        for row in await retry("a query", attempt):
            time = row.pop("Time") // self.sessions.cluster.per_ms
            for path, value in row.items():
                unit, name = path.split(".")[-2:]
                if value is not None:
                    content.setdefault((time, unit), {})[name] = value
        return content

    async def read(self, table: str, user: str = "root") -> Content:
        """Return the rows that a user can read."""
        if self.is_tree:
            return await self._read_tree(user)

        async def attempt() -> list[dict[str, Any]]:
            try:
                return await self.sessions.query_once(f"SELECT * FROM {DATABASE}.{table}", user)
            except RequestFailed as error:
                if user == "root" or not re.search(NO_PRIVILEGE, str(error)):
                    raise
                self.counts["bad_requests"] += 1
                return []

        rows = await retry("a query", attempt)
        return {
            (row.pop("time"), row.pop("unit")): {name: cell for name, cell in row.items() if cell is not None}
            for row in rows
        }

    async def check(self, promise: str) -> None:
        """Raise a Violation unless the columns, the rows and the view are those of the model."""
        if self.is_tree:
            _compare(promise, TREE, await self.read(TREE), _content(self.tables[0]) if self.tables else {})
            return
        await self._check_columns(promise)
        for table in self.tables:
            _compare(promise, table.name, await self.read(table.name), _content(table))
        if self.history.state.view_source:
            await self.refresh_view()
            groups = {key: (row["readings"], row.get("total")) for key, row in (await self.read("hourly")).items()}
            expected = self.history.state.view_groups()
            for late in self.history.state.view.with_late_rows:
                expected |= dict(late.items() & groups.items())
            _compare(f"{promise} in the view", "hourly", groups, expected)

    async def refresh_view(self) -> None:
        await retry("REFRESH", partial(self.sessions.execute_once, f"REFRESH MATERIALIZED VIEW {DATABASE}.hourly"))

    async def _check_columns(self, promise: str) -> None:
        query = f"SELECT table_name, column_name FROM information_schema.columns WHERE database = '{DATABASE}'"
        actual = set(await self.sessions.select(query))
        expected = {(table.name, name) for table in self.tables for name in ("time", "unit", *table.columns.values())}
        if not self.history.state.view.is_dropped:
            expected |= {("hourly", name) for name in ("time", "unit", "readings", "total")}
        if actual != expected:
            extra, missing = sorted(actual - expected), sorted(expected - actual)
            raise Violation(promise, f"the database has the columns {extra}, and lacks {missing}")


def _content(table: Table) -> Content:
    attributes = {unit: {ATTRIBUTE: value} for unit, value in table.attributes.items()}
    return {
        key: {table.columns[column]: value for column, value in values.items()} | attributes.get(key[1], {})
        for key, values in table.live_rows.items()
    }


def _compare(promise: str, name: str, actual: dict[Key, Any], expected: dict[Key, Any]) -> None:
    if wrong := [key for key in sorted(actual | expected) if actual.get(key) != expected.get(key)]:
        examples = "; ".join(f"{key}: {actual.get(key)} instead of {expected.get(key)}" for key in wrong[:EXAMPLES_MAX])
        raise Violation(promise, f"{len(wrong)} rows of {name} differ, such as {examples}")
