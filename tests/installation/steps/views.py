"""Steps that replace and recompute views, and that freeze their windows by a TTL or a statement."""

from __future__ import annotations

import asyncio
from random import Random

from tests.installation.installation import Installation
from tests.installation.model import Correction
from tests.installation.queries import Condition, of_unit
from tests.installation.set_up import create_drawn_view, define_saved_query, define_view
from tests.installation.steps.registry import step
from tests.installation.steps.rows import backfill
from tests.installation.subjects import Subject
from tests.installation.times import FILLED_BEFORE, HOUR, cutoff_before

DRAWN_VIEWS_MAX = 2


@step(2, changes=Subject.TTL | Subject.FROZEN, needs=Subject.TABLE)
async def shorten_ttl(installation: Installation, rng: Random) -> None:
    """Let the oldest hour expire. The nodes erase it during the following steps."""
    defined = installation.defined
    defined.oldest_hour = installation.next_oldest_hour
    cutoff = cutoff_before(defined.oldest_hour)
    expired = installation.table.expire(cutoff)
    defined.expired += expired
    defined.hidden += expired
    for view in defined.direct_views.values():
        view.freeze(cutoff, installation.rows)
    await installation.keep_from(rng, defined.oldest_hour)
    await installation.edge.nodetool("erase-expired")


@step(changes=Subject.TTL | Subject.FROZEN, needs=Subject.TABLE | Subject.OVERWRITES)
async def purge(installation: Installation, rng: Random) -> None:
    """Delete the oldest rows, but keep their aggregates."""
    end = installation.times.remember(installation.next_oldest_hour + rng.choice((-FILLED_BEFORE, -1, 0, 0, 1)))
    for name, view in installation.defined.direct_views.items():
        view.freeze(end, installation.rows)
        view.frozen_by_statement = max(view.frozen_by_statement, view.form.windows.first_start_from(end))
        await installation.alter(rng, f"ALTER MATERIALIZED VIEW cold.{name} FREEZE BEFORE {end}")
    old = Condition(f"time < {end}", lambda row: row.time < end)
    condition = rng.choice((old, old, old & of_unit(installation.example(rng).unit)))
    installation.record_range_delete(condition)
    statement = f"DELETE FROM {{table}} WHERE {condition.sql}"
    await installation.change(rng, Correction(condition.holds, lambda _: None), statement)


@step(changes=Subject.TTL, needs=Subject.TABLE)
async def mistype_ttl(installation: Installation, rng: Random) -> None:
    """Hide the oldest hour, and bring it back within the grace period. Loads and refreshes go on meanwhile."""
    await installation.keep_from(rng, installation.defined.oldest_hour + HOUR)
    await backfill(installation, rng)
    await asyncio.sleep(rng.uniform(0, 8))
    for name in installation.defined.views:  # a busy view would wait for longer than this step lasts
        await installation.alter(rng, f"REFRESH MATERIALIZED VIEW cold.{name}")
    await installation.keep_from(rng, installation.defined.oldest_hour)


@step(needs=Subject.TABLE | Subject.VIEWS)
async def recompute_view(installation: Installation, rng: Random) -> None:
    """Recompute some unfrozen windows, which must change nothing."""
    name, view = rng.choice(list(installation.defined.views.items()))
    first = max(view.frozen_before, installation.round.writable_from) + 1
    low, high = sorted(max(first, installation.times.bound(rng, installation.example(rng).time)) for _ in range(2))
    condition = rng.choice((f"time >= {first}", f"time >= {low} AND time <= {high}"))
    await installation.alter(rng, f"REFRESH MATERIALIZED VIEW cold.{name} WHERE {condition}")


@step(needs=Subject.TABLE | Subject.TTL | Subject.VIEWS)
async def replace_views(installation: Installation, _: Random) -> None:
    installation.at_center.has_view_break = True
    await define_saved_query(installation)
    for name in installation.defined.views:
        await define_view(installation, name)


@step(2, changes=Subject.VIEWS, needs=Subject.TABLE | Subject.TTL | Subject.COLUMNS, needs_upgrade=True)
async def redraw_view(installation: Installation, rng: Random) -> None:
    """Create another view, perhaps in place of an earlier one."""
    views = installation.defined.views
    if len(drawn := [name for name in views if name.startswith("drawn")]) == DRAWN_VIEWS_MAX:
        del views[name := rng.choice(drawn)]
        await installation.alter(rng, f"DROP MATERIALIZED VIEW IF EXISTS cold.{name}")
    await create_drawn_view(installation, rng, has_counter=rng.random() < 0.25)
