"""Checks the rows of materialized views, and the gaps that they report."""

from __future__ import annotations

import re
from collections.abc import Sequence

from tests.installation.installation import Installation
from tests.installation.model import Row, States, Violation, merged
from tests.installation.readers import Reader
from tests.installation.refusals import NO_PRIVILEGE
from tests.installation.sessions import Sessions
from tests.installation.state import Definitions
from tests.installation.times import HOURS, parse_time

GAP = re.compile(r"(\S+Z) to (\S+Z)")


async def check_views(
    reader: Reader, edge: Sessions, database: str, defined: Definitions, rows: Sequence[Row], seen: States
) -> None:
    """Refresh and check the views of an idle table, whose rows may have had the `seen` states since the last check."""
    seen = merged(defined.unchecked_states, seen)
    defined.unchecked_states = {}
    for name, view in defined.views.items():
        await edge.execute(f"REFRESH MATERIALIZED VIEW {database}.{name}")
        if name in defined.direct_views:
            view.follow(rows, seen)
            expected = view.expected(rows, defined.models)
        else:
            hours = defined.views["hourly"].groups.items()
            expected = view.expected([Row(*group, total, None) for group, (_, total, *_) in hours], {})
        view.groups = await reader.expect_groups(f"{database}.{name}", view.form, expected)


async def check_customers_views(installation: Installation, customer: Reader) -> None:
    """Check that the customer sees its sites in the views that have the tag, and nothing of the others."""
    defined = installation.defined
    for name, view in defined.views.items():
        if view.form.site_tag is None:
            await installation.edge.expect_refusal(f"SELECT * FROM cold.{name}", "acme", NO_PRIVILEGE)
            continue
        position = 1 + list(view.form.keys).index(view.form.site_tag)
        visible = {group: each for group, each in view.groups.items() if group[position] in defined.customer_sites}
        await customer.expect_groups(f"cold.{name}", view.form, visible)


async def accept_thawed_windows(installation: Installation, reader: Reader) -> None:
    """Follow the views after the clocks were set back, which unfreezes the windows that a TTL only hides."""
    defined = installation.defined
    for name, view in defined.direct_views.items() if installation.round.clock_step_ms < 0 else ():
        await installation.edge.execute(f"REFRESH MATERIALIZED VIEW cold.{name}")
        groups = await reader.groups(f"cold.{name}", view.form)
        view.accept_thaw(groups, installation.rows + defined.hidden, defined.models)


def _has_cause(installation: Installation, name: str, cutoff: int, low: int, end: int) -> bool:
    """Return whether each window of a gap ignores a write, or has frozen when the clocks were corrected.

    To a node whose clock was in the past, the correction looks like an outage of that length.
    """
    view = installation.defined.views.get(name)
    windows = view.form.windows if view else HOURS
    skipped = range(0)
    if (step_ms := installation.round.clock_step_ms) < 0:
        skipped = range(cutoff + step_ms - (installation.now_ms() - installation.start_ms), cutoff)
    outdated = view.outdated_windows if view else ()
    return all(start in skipped or start in outdated for start in range(low, end, windows.length))


async def check_gaps(installation: Installation) -> None:
    """Check that each reported gap has a cause, and accept it."""
    for listed in await installation.edge.records("SHOW MATERIALIZED VIEWS FROM cold"):
        if listed["state"] != "INCOMPLETE" or listed["last_error"].startswith("its source is INCOMPLETE"):
            continue
        name = listed["table_name"]
        gaps = [map(parse_time, gap) for gap in GAP.findall(listed["last_error"])]
        if not gaps or not all(_has_cause(installation, name, listed["frozen_before"], *gap) for gap in gaps):
            raise Violation("a view has a gap without a cause", listed)
        installation.counts["gaps"] += 1
        await installation.edge.execute(f"ALTER MATERIALIZED VIEW cold.{name} ACCEPT GAPS")
