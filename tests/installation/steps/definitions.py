"""Steps that change columns, TTLs, views, accounts and grants."""

from __future__ import annotations

import asyncio
from random import Random

from tests.installation.installation import Installation
from tests.installation.model import FIELDS, Row
from tests.installation.queries import (
    HOUR,
    draw_range,
)
from tests.installation.steps.registry import Subject, step

WIDER_TYPES = {"INT32": "INT64", "INT64": "DOUBLE", "DOUBLE": "DOUBLE"}
REACTION_S_MAX = 3.0  # between two statements that an operator types
LIVE_HOURS_MIN = 2


@step(2, changes=Subject.COLUMNS, needs=Subject.TABLE | Subject.ACCOUNTS, needs_upgrade=True)
async def rename_column(installation: Installation, rng: Random) -> None:
    names = installation.defined.names
    column = rng.choice(Row._fields[1:])
    new_name = f"{names[column]}x"
    with installation.refusing():
        statement = f"ALTER TABLE {{table}} RENAME COLUMN IF EXISTS {names[column]} TO {new_name}"
        await installation.edge.execute(statement)
        if column in FIELDS:  # writers follow a tag
            undo = f"ALTER TABLE {{table}} RENAME COLUMN IF EXISTS {new_name} TO {names[column]}"
            installation.renames.append((undo, statement))
        await asyncio.sleep(rng.uniform(0, REACTION_S_MAX))
        names[column] = new_name
        await installation.admit_devices()


@step(changes=Subject.COLUMNS, needs=Subject.TABLE | Subject.ACCOUNTS, needs_upgrade=True)
async def rename_table(installation: Installation, rng: Random) -> None:
    names = installation.defined.names
    new_name = f"{names['table']}x"
    with installation.refusing():
        statement = f"ALTER TABLE IF EXISTS {names['table']} RENAME TO {new_name.removeprefix('cold.')}"
        undo = f"ALTER TABLE IF EXISTS {new_name} RENAME TO {names['table'].removeprefix('cold.')}"
        await installation.edge.execute(statement)
        installation.renames.append((undo, statement))
        await asyncio.sleep(rng.uniform(0, REACTION_S_MAX))
        names["table"] = new_name
        await installation.admit_devices()


@step(changes=Subject.COLUMNS, needs=Subject.TABLE)
async def widen(installation: Installation, _: Random) -> None:
    wider = installation.defined.temp_type = WIDER_TYPES[installation.defined.temp_type]
    await installation.edge.execute(f"ALTER TABLE {{table}} ALTER COLUMN {{temp}} SET DATA TYPE {wider}")


@step(needs=Subject.TABLE)
async def add_and_drop_column(installation: Installation, rng: Random) -> None:
    """Fill a new field and drop it. Purging its values must leave those of the others."""
    column = f"extra{rng.randrange(1_000_000)}"
    condition = draw_range(rng, installation.example(rng))
    for statement in (
        f"ALTER TABLE {{table}} ADD COLUMN IF NOT EXISTS {column} DOUBLE",
        f"COMMENT ON COLUMN {{table}}.{column} IS 'on trial'",
        f"UPDATE {{table}} SET {column} = 1.5 WHERE {condition.sql}",
        f"ALTER TABLE {{table}} DROP COLUMN IF EXISTS {column}",
    ):
        await installation.edge.execute(statement)
        await asyncio.sleep(rng.uniform(0, 1))


@step(2, changes=Subject.TTL, needs=Subject.TABLE)
async def shorten_ttl(installation: Installation, _: Random) -> None:
    """Let the oldest hour expire. The nodes erase it during the following steps."""
    defined = installation.defined
    defined.oldest_hour = min(defined.oldest_hour + HOUR, installation.current_hour - LIVE_HOURS_MIN * HOUR)
    defined.expired += installation.table.expire(defined.oldest_hour)
    await installation.keep_from(defined.oldest_hour)
    await installation.edge.nodetool("erase-expired")


@step(changes=Subject.TTL, needs=Subject.TABLE)
async def mistype_ttl(installation: Installation, rng: Random) -> None:
    """Hide the oldest hour, and bring it back within the grace period."""
    await installation.keep_from(installation.defined.oldest_hour + HOUR)
    await asyncio.sleep(rng.uniform(0, 8))
    await installation.keep_from(installation.defined.oldest_hour)


@step(needs=Subject.TABLE)
async def recompute_view(installation: Installation, _: Random) -> None:
    start = installation.defined.oldest_hour + HOUR
    await installation.edge.execute(f"REFRESH MATERIALIZED VIEW cold.hourly WHERE time >= {start}")


@step(needs=Subject.TABLE | Subject.TTL)
async def replace_views(installation: Installation, _: Random) -> None:
    installation.at_center.has_view_break = True
    await installation.define_views()


@step(changes=Subject.CUSTOMER, needs=Subject.TABLE | Subject.COLUMNS)
async def change_grant(installation: Installation, _: Random) -> None:
    """Give the customer a second site, or take it away."""
    defined = installation.defined
    sites = defined.customer_sites
    if "east" not in sites:  # a new grant needs the table's present name of the tag, and the views' earlier one
        defined.second_site_tag = defined.names["site"]
    for tag in sorted({*defined.granted_tags, defined.second_site_tag}):
        scope = f"ALL ON DATABASE cold WHERE {tag} = 'east'"
        if "east" in sites:
            await installation.edge.execute(f"REVOKE {scope} FROM USER acme", repeated="does not have")
        else:
            await installation.edge.execute(f"GRANT {scope} TO USER acme")
    sites ^= {"east"}


@step(changes=Subject.ACCOUNTS, needs=Subject.CLUSTER, needs_upgrade=True)
async def replace_account(installation: Installation, rng: Random) -> None:
    """Create the accounts of some devices again, while those keep trying to connect."""

    async def replace(unit: str) -> None:
        with installation.refusing(unit):
            await installation.edge.execute(f"DROP USER {unit}", repeated="not exist")
            await installation.create_user(unit)
            await asyncio.sleep(rng.uniform(0, REACTION_S_MAX))
            await installation.edge.execute(f"GRANT ROLE devices TO {unit}", repeated="already")

    await asyncio.gather(*map(replace, rng.sample(list(installation.sites), 3)))
