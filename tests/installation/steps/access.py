"""Steps that change accounts, secrets and grants, and try what these forbid."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from random import Random

from tests.installation.accounts import Accounts
from tests.installation.definition_checks import check_privileges
from tests.installation.grants import ANY, PRIVILEGES, ROW_PRIVILEGES
from tests.installation.installation import Installation
from tests.installation.interfaces import INTERFACES, Batch
from tests.installation.model import Violation
from tests.installation.readers import check_changing_rows
from tests.installation.refusals import NO_LOGIN, NO_PRIVILEGE
from tests.installation.steps.definitions import REACTION_S_MAX
from tests.installation.steps.registry import step
from tests.installation.subjects import Subject
from tests.installation.views import HOURLY_VIEW
from tests.installation.wire import RequestFailed

# Statements, each with a privilege that it needs and its object. An empty privilege is the administrator's.
GUARDED = (
    ("SELECT count(*) FROM {table}", "SELECT", "{table}"),
    ("SELECT count(*) FROM cold.saved", "SELECT", "cold.saved"),
    ("SHOW DEVICES FROM {table}", "SELECT", "{table}"),
    ("INSERT INTO {table} ({unit}, {temp}) VALUES ('stranger', 1)", "INSERT", "{table}"),
    ("UPDATE {table} SET model = 'forged'", "INSERT", "{table}"),
    ("UPDATE {table} SET {temp} = 0", "INSERT", "{table}"),
    ("UPDATE {table} SET {temp} = 0 WHERE {temp} > 0", "SELECT", "{table}"),
    ("DELETE FROM {table}", "DELETE", "{table}"),
    ("DELETE FROM {table} WHERE {temp} > 0", "DELETE", "{table}"),
    ("DELETE FROM {table} WHERE {temp} > 0", "SELECT", "{table}"),
    ("DELETE DEVICES FROM {table}", "DELETE", "{table}"),
    ("DELETE FROM cold.hourly WHERE time < 1", "DELETE", "cold.hourly"),
    ("ALTER TABLE {table} DROP COLUMN {door}", "ALTER", "{table}"),
    ("ALTER TABLE {table} SET PROPERTIES TTL=1", "ALTER", "{table}"),
    ("ALTER TABLE {table} FORGET CORRECTIONS", "ALTER", "{table}"),
    ("ALTER MATERIALIZED VIEW cold.hourly FREEZE BEFORE 1", "ALTER", "cold.hourly"),
    ("ALTER MATERIALIZED VIEW cold.hourly ACCEPT GAPS", "ALTER", "cold.hourly"),
    ("REFRESH MATERIALIZED VIEW cold.hourly WHERE time >= 0", "ALTER", "cold.hourly"),
    ("CREATE VIEW cold.leak AS SELECT * FROM {table}", "SELECT", "{table}"),
    ("CREATE VIEW cold.leak AS SELECT * FROM {table}", "CREATE", "cold.leak"),
    ("CREATE OR REPLACE VIEW cold.saved AS SELECT * FROM {table}", "DROP", "cold.saved"),
    (f"CREATE MATERIALIZED VIEW cold.leak AS {HOURLY_VIEW.sql}", "SELECT", "{table}"),
    (f"CREATE MATERIALIZED VIEW cold.leak AS {HOURLY_VIEW.sql}", "CREATE", "cold.leak"),
    (f"CREATE OR REPLACE MATERIALIZED VIEW cold.hourly AS {HOURLY_VIEW.sql}", "DROP", "cold.hourly"),
    ("DROP MATERIALIZED VIEW cold.hourly", "DROP", "cold.hourly"),
    ("DROP TABLE {table}", "DROP", "{table}"),
    ("DROP DATABASE archive", "DROP", "archive.*"),
    *(
        (statement, "", "")
        for statement in ("DROP LINK up", "DROP MQTT RULE rooms", "DISCARD MQTT MESSAGES", "DROP USER tablet")
    ),
)


@step(changes=Subject.CUSTOMER, needs=Subject.TABLE | Subject.COLUMNS | Subject.VIEWS)
async def change_grant(installation: Installation, _: Random) -> None:
    """Give the customer a second site, or take it away."""
    defined = installation.defined
    accounts = Accounts(installation)
    if "east" in defined.customer_sites:
        change = accounts.revoke
        tags = {tag for grant in defined.access.grants_of("acme") for tag, site in grant.tests if site == "'east'"}
    else:  # a new grant needs the table's present name of the tag, and the views' earlier ones
        change = accounts.grant
        tags = {defined.names["site"], *filter(None, (view.form.site_tag for view in defined.views.values()))}
    for tag in sorted(tags):
        await change(installation.forms.holders["acme"], ROW_PRIVILEGES, "cold.*", f"{tag} = 'east'")
    defined.customer_sites ^= {"east"}


async def _change_visitor(installation: Installation, rng: Random) -> None:
    access = installation.defined.access
    accounts = Accounts(installation)
    holder = rng.choice(("USER visitor", "ROLE guests"))
    if "visitor" in access.users and rng.random() < 0.1:
        await accounts.drop(holder)
    if "visitor" not in access.users:
        await accounts.create_user("visitor")
    if "guests" not in access.roles:
        await accounts.create_role("guests")
    if rng.random() < 0.4:
        await (accounts.revoke_role if access.users["visitor"] else accounts.grant_role)("guests", "visitor")
    scope = rng.choice((ANY, "cold.*", "archive.*", "cold.hourly", installation.defined.names["table"]))
    change = rng.choice((accounts.grant, accounts.grant, accounts.revoke))
    await change(holder, rng.sample(PRIVILEGES, rng.randint(1, 3)), scope, option=rng.random() < 0.3)


@step(changes=Subject.ACCOUNTS, needs=Subject.TABLE | Subject.COLUMNS)
async def grant_visitor(installation: Installation, rng: Random) -> None:
    """Grant and revoke at random. Then the visitor and one other user try everything that they may not do."""
    defined = installation.defined
    for _ in range(rng.randint(3, 9)):
        await _change_visitor(installation, rng)
    for user in ("visitor", rng.choice(("acme", "clerk", "engineer", "rest"))):
        for statement, privilege, table in GUARDED:
            if not defined.access.allows(user, privilege, table.format_map(defined.names)):
                installation.counts["bad_requests"] += 1
                await installation.edge.expect_refusal(statement, user, NO_PRIVILEGE)
    if defined.access.allows("visitor", "SELECT", defined.names["table"]):
        await check_changing_rows(installation, "visitor")
    if "seller" in defined.access.users:
        await Accounts(installation).take_back()
        await check_privileges(installation, ["buyer"])
        await Accounts(installation).pass_on()


@step(changes=Subject.ACCOUNTS, needs=Subject.CLUSTER)
async def replace_account(installation: Installation, rng: Random) -> None:
    """Create the accounts of some devices again, while those keep trying to connect."""
    accounts = Accounts(installation)

    async def replace(unit: str) -> None:
        with installation.edge.refusals.predicting(NO_LOGIN, NO_PRIVILEGE, users=[unit], keeps_messages=True):
            await accounts.drop(f"USER {unit}")
            await accounts.create_user(unit)
            await asyncio.sleep(rng.uniform(0, REACTION_S_MAX))
            await accounts.grant_role("devices", unit)
            if installation.forms.holders[unit] == f"USER {unit}":
                await accounts.admit([unit])

    await asyncio.gather(*map(replace, rng.sample(list(installation.sites), 3)))


@step(changes=Subject.ACCOUNTS, needs=Subject.CLUSTER)
async def rotate_secrets(installation: Installation, rng: Random) -> None:
    """Replace each device's secret or password, sometimes during a write. The old one must then store nothing."""
    edge = installation.edge
    accounts = Accounts(installation)
    old_logins = {unit: edge.login(INTERFACES[unit].port, unit) for unit in installation.sites}
    with edge.refusals.predicting(NO_LOGIN, users=old_logins):  # of the attempts that begin with the old secret
        await accounts.issue_secrets()
    await asyncio.sleep(rng.choice((0, 2)))
    await accounts.drop_unused_secrets()
    await edge.execute(f"DROP PASSWORD FOR USER {', '.join(old_logins)}")

    for unit, login in old_logins.items():
        row = installation.new_row(rng, unit, installation.now_ms())
        with suppress(RequestFailed):
            await INTERFACES[unit].write(login, Batch(installation.defined.names, [row], installation.forms.json))
            raise Violation("a write with a revoked secret is acknowledged", unit)


@step()
async def forge(installation: Installation, rng: Random) -> None:
    """Let each device send a reading of another unit. The model does not get it, so nobody may see it."""
    for unit, site in installation.sites.items():
        port, write = INTERFACES[unit]
        row = installation.new_row(rng, "stranger", installation.now_ms())._replace(site=site)
        names = installation.forms.firmware[unit].names(installation.defined.names)
        installation.counts["bad_requests"] += 1
        with suppress(RequestFailed):
            await write(installation.edge.login(port, unit), Batch(names, [row], installation.forms.json))
