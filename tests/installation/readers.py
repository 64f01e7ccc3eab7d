"""Compares what one user can read with the model."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from random import Random

from tests.installation.installation import Installation
from tests.installation.model import EXAMPLES_MAX, SITES, Row, Violation, check_rows
from tests.installation.queries import ALL_ROWS, Result, draw_query
from tests.installation.sessions import Sessions
from tests.installation.state import FIRST_NAMES
from tests.installation.subjects import Subject
from tests.installation.times import Times
from tests.installation.views import Groups, ViewForm, agree


def check_groups(reader: str, view: str, actual: Groups, expected: Groups) -> None:
    if wrong := [group for group in expected | actual if not agree(actual.get(group), expected.get(group))]:
        examples = [f"{group} has {actual.get(group)} instead of {expected.get(group)}" for group in wrong]
        details = f"{len(wrong)} groups of {view}: {'; '.join(examples[:EXAMPLES_MAX])}"
        raise Violation(f"{reader} gets wrong rows from a view", details)


class Reader:
    """One user's view of a cluster."""

    def __init__(self, name: str, sessions: Sessions, user: str = "root") -> None:
        self.name = name
        self._sessions = sessions
        self._user = user

    async def rows(self, names: Mapping[str, str] | None = None) -> list[Row]:
        query = ALL_ROWS.sql.format_map(names) if names else ALL_ROWS.sql
        return sorted(
            (Row(*cells) for cells in await self._sessions.select(query, self._user)), key=lambda row: row.key
        )

    async def groups(self, view: str, form: ViewForm) -> Groups:
        rows = await self._sessions.select(f"SELECT {form.columns} FROM {view}", self._user)
        width = 1 + len(form.keys)
        groups = {row[:width]: row[width:] for row in rows}
        if len(groups) < len(rows):
            raise Violation(f"{self.name} gets duplicate rows from a view", view)
        return groups

    async def expect(self, query: str, result: Result) -> None:
        actual = Counter(await self._sessions.select(query, self._user))
        expected = Counter(result)
        if actual != expected:
            extra = list(actual - expected)[:EXAMPLES_MAX]
            missing = list(expected - actual)[:EXAMPLES_MAX]
            raise Violation(f"{self.name} gets a wrong result", f"{query} has {extra} and lacks {missing}")

    async def expect_groups(self, view: str, form: ViewForm, expected: Groups) -> Groups:
        """Check the rows of a materialized view, and return them."""
        groups = await self.groups(view, form)
        check_groups(self.name, f"{view} ({form.sql})", groups, expected)
        return groups

    async def check_query(self, rng: Random, times: Times, names: Mapping[str, str], rows: Sequence[Row]) -> None:
        query = draw_query(rng, times, rows)
        await self.expect(query.sql.format_map(names), query.result(rows))


async def check_changing_rows(installation: Installation, user: str, view: str = "") -> None:
    """Read the table, or a saved query of all its rows, during a round.

    What the round's steps may hide from the user meanwhile is left out.
    """
    changes = installation.round.changes
    with installation.table.watch() as states:
        rows = await Reader(user, installation.edge, user).rows(FIRST_NAMES | {"table": view} if view else None)

    def is_compared(time: int, unit: str) -> bool:
        may_expire = Subject.TTL in changes and time < installation.round.writable_from
        may_expire |= installation.round.clock_step_ms > 0
        return not may_expire and not (Subject.CUSTOMER in changes and installation.sites.get(unit) == "east")

    sites = installation.defined.customer_sites if user == "acme" else SITES
    visible = {key: each for key, each in states.items() if installation.sites[key[1]] in sites and is_compared(*key)}
    check_rows("a concurrent query", [row for row in rows if is_compared(*row.key)], visible)
