"""Steps that rename the table and its columns, and change types, comments and defaults."""

from __future__ import annotations

import asyncio
from random import Random

from tests.installation.accounts import Accounts
from tests.installation.definition_checks import check_privileges, check_rule
from tests.installation.forms import DEFAULT_TTLS_MS
from tests.installation.installation import Installation
from tests.installation.model import FIELDS, Row
from tests.installation.queries import draw_range, of_unit
from tests.installation.readers import check_changing_rows
from tests.installation.refusals import NO_COLUMN, NO_PRIVILEGE, NO_TABLE
from tests.installation.set_up import define_rule
from tests.installation.steps.registry import step
from tests.installation.subjects import Subject

WIDER_TYPES = {"INT32": ("INT64", "DOUBLE"), "INT64": ("DOUBLE",), "DOUBLE": ("DOUBLE",)}
REACTION_S_MAX = 3.0  # between two statements that an operator types
PEOPLE = ("root", "engineer", "clerk", "acme")


@step(2, changes=Subject.COLUMNS, needs=Subject.TABLE | Subject.ACCOUNTS, needs_upgrade=True)
async def rename_column(installation: Installation, rng: Random) -> None:
    """Rename a column, and repair nothing: views, grants and the link follow, and after a tag's rename all writers."""
    column = rng.choice(Row._fields[1:])
    await rename_column_to(installation, rng, column, f"{installation.defined.names[column]}x")


async def rename_column_to(installation: Installation, rng: Random, column: str, new_name: str) -> None:
    names = installation.defined.names
    is_field = column in FIELDS
    with installation.edge.refusals.predicting(NO_COLUMN, users=() if is_field else PEOPLE, keeps_messages=is_field):
        statement = f"ALTER TABLE {{table}} RENAME COLUMN IF EXISTS {names[column]} TO {new_name}"
        await installation.alter(rng, statement)
        installation.defined.access.rename_tag(names["table"], names[column], new_name)
        if is_field:
            undo = f"ALTER TABLE {{table}} RENAME COLUMN IF EXISTS {new_name} TO {names[column]}"
            installation.round.renames.append((undo, statement))
        await asyncio.sleep(rng.uniform(0, REACTION_S_MAX))
        names[column] = new_name


@step(changes=Subject.COLUMNS, needs=Subject.TABLE | Subject.ACCOUNTS)
async def rename_table(installation: Installation, rng: Random) -> None:
    """Rename the table. Views and grants on the database follow, but the rule and grants on the table do not."""
    edge = installation.edge
    names = installation.defined.names
    new_name = f"{names['table']}x"
    are_devices_covered = installation.forms.grants_devices_the_database
    errors = [] if are_devices_covered else [NO_PRIVILEGE]  # also of a running write, which stays with its table
    units = ["mqtt_rule"] if are_devices_covered else installation.sites
    statement = f"ALTER TABLE IF EXISTS {names['table']} RENAME TO {new_name.removeprefix('cold.')}"
    undo = f"ALTER TABLE IF EXISTS {new_name} RENAME TO {names['table'].removeprefix('cold.')}"

    with edge.refusals.predicting(*errors, users=units, keeps_messages=True):
        with edge.refusals.predicting(NO_TABLE, keeps_messages=True):
            await installation.alter(rng, statement)
            installation.round.renames.append((undo, statement))
            await asyncio.sleep(rng.uniform(0, REACTION_S_MAX))
            names["table"] = new_name

        await check_changing_rows(installation, "acme", "cold.saved")
        await check_privileges(installation, [rng.choice(list(installation.sites))])
        await check_rule(installation)
        if not are_devices_covered:
            await Accounts(installation).admit(installation.sites)
        await define_rule(installation)


@step(changes=Subject.COLUMNS, needs=Subject.TABLE)
async def widen(installation: Installation, rng: Random) -> None:
    wider = installation.defined.temp_type = rng.choice(WIDER_TYPES[installation.defined.temp_type])
    await installation.alter(rng, f"ALTER TABLE {{table}} ALTER COLUMN {{temp}} SET DATA TYPE {wider}")


@step(needs=Subject.TABLE)
async def add_and_drop_column(installation: Installation, rng: Random) -> None:
    """Fill a new column and drop it. Purging its values must leave those of the others."""
    edge = installation.edge
    column = f"extra{rng.randrange(1_000_000)}"
    installation.round.trial_columns.add(column)
    example = installation.example(rng)
    kind, value = rng.choice((("DOUBLE", 1.5), ("BOOLEAN", "true"), ("TEXT", "'new'"), ("ATTRIBUTE", "'new'")))
    condition = of_unit(example.unit) if kind == "ATTRIBUTE" else draw_range(rng, installation.times, example)
    for statement in (
        f"ALTER TABLE {{table}} ADD COLUMN IF NOT EXISTS {column} {kind}",
        f"COMMENT ON COLUMN {{table}}.{column} IS 'on trial'",
        f"UPDATE {{table}} SET {column} = {value} WHERE {condition.sql}",
        f"ALTER TABLE {{table}} DROP COLUMN IF EXISTS {column}",
    ):
        await edge.execute(statement)
        await asyncio.sleep(rng.uniform(0, 1))


@step(changes=Subject.DEFAULTS, needs=Subject.TABLE)
async def change_defaults(installation: Installation, rng: Random) -> None:
    """Change the TTL of the database and some comments, which must affect no row."""
    defined = installation.defined
    ttl_ms = defined.default_ttls_ms["cold"] = rng.choice(DEFAULT_TTLS_MS)
    await installation.alter(rng, f"ALTER DATABASE cold SET PROPERTIES TTL={ttl_ms or repr('INF')}")
    for subject in rng.sample(list(defined.names), 3):
        text = defined.comments[subject] = rng.choice((None, f"note {rng.randrange(100)}", "°C; checked"))
        target = "TABLE {table}" if subject == "table" else f"COLUMN {{table}}.{{{subject}}}"
        await installation.alter(rng, f"COMMENT ON {target} IS {repr(text) if text else 'NULL'}")
