"""Checks the center against the rows that `check_edge` has just confirmed."""

from __future__ import annotations

from random import Random

from tests.installation.installation import Installation
from tests.installation.joined_views import check_sent_views
from tests.installation.model import ABSENT, Row, States, Violation, check_rows
from tests.installation.readers import Reader
from tests.installation.reference_checks import check_sent_references
from tests.installation.state import FIRST_NAMES, SideRows
from tests.installation.views import rows_of


async def check_center(installation: Installation, rng: Random) -> None:
    model = installation.at_center
    defined = installation.defined
    reader = Reader("the center", installation.center)

    async def check_copy(name: str, live: list[Row], expired: list[Row], loaded: States) -> list[Row]:
        rows = await reader.rows(FIRST_NAMES | {"table": f"fleet.{name}"})
        check_rows("the center", rows, model.copies[name].states(live, expired) | loaded)
        model.copies[name].settle(live + expired, rows)
        return rows

    await installation.edge.execute("FLUSH LINK up")
    await _check_attributes(installation)
    rows = await check_copy("rooms", installation.rows, defined.expired, _loaded_states(installation))
    await reader.check_query(rng, installation.times, FIRST_NAMES | {"table": "fleet.rooms"}, rows)
    for name in sorted(model.copies.keys() - {"rooms"}):
        side = defined.side_tables.get(name, SideRows(0))
        await check_copy(name, list(side.live.values()), side.expired, {})
    await check_sent_references(installation, reader)
    await check_sent_views(installation)

    if not model.has_view_break:
        for name, view in defined.views.items():
            windows = rows_of(view.groups)
            loaded = model.own_view_rows if name == "hourly" else []
            await reader.expect(f"SELECT {view.form.columns} FROM fleet.{name}", windows + loaded)
        for name, alert in defined.alerts.items():  # the clock may have opened further episodes
            closed = [episode for episode in alert.episodes if episode.end is not None]
            await reader.expect(f"SELECT unit, time, end_time, worst FROM fleet.{name} WHERE end_time > 0", closed)


def _loaded_states(installation: Installation) -> States:
    model = installation.at_center
    states: States = {row.key: frozenset([row]) for row in model.own_rows + model.other_sites_rows}
    for row in model.own_rows:
        if any(condition.holds(row) for condition in model.range_deletes):
            states[row.key] |= ABSENT
    return states


async def _check_attributes(installation: Installation) -> None:
    """Check all attributes, or after a loss of data those that have been set since the last check."""
    model = installation.at_center
    copy = model.copies["rooms"]
    actual = dict(await installation.center.select("SELECT DISTINCT unit, model FROM {table} WHERE origin = 'depot'"))
    for unit in sorted({row.unit for row in installation.rows} & actual.keys()):
        expected = installation.defined.models.get(unit)
        is_new = expected not in (None, model.models.get(unit)) and not copy.has_just_lost
        if (is_new or not copy.has_lost) and actual[unit] != expected:
            raise Violation("the center has a wrong attribute", f"{actual[unit]} instead of {expected} for {unit}")
    model.models = dict(installation.defined.models)


async def check_link_is_complete(installation: Installation, rng: Random) -> None:
    """Check that late requests change nothing, and that a verification has nothing to repair."""
    if installation.line:
        await installation.line.deliver_held()
    results = await installation.edge.records("VERIFY LINK up")
    if wrong := [result for result in results if result["repaired"] or result["error"]]:
        raise Violation("VERIFY LINK finds differences", wrong)
    if gaps := [table for table in await installation.edge.records("SHOW LINKS") if table["gaps"]]:
        raise Violation("rows have expired before the link has sent them", gaps)
    await check_center(installation, rng)
