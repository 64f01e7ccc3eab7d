"""Compares the definitions, accounts and privileges that a cluster lists with the model."""

from __future__ import annotations

import re
from collections.abc import Iterable

from tests.installation.grants import listed_grants
from tests.installation.histories import SUFFIX
from tests.installation.installation import Installation
from tests.installation.joining.park import PREFIX
from tests.installation.model import Violation
from tests.installation.queries import ALL_ROWS
from tests.installation.sessions import Sessions
from tests.installation.state import FIRST_NAMES, Definitions

LATER_NAME = re.compile(r"\b(rooms|site|unit|temp|door)x+\b")
FIRST_KEY = re.compile(r""" COMMENT 'written by MQTT \(first key "(temp|door)x*"\)'""")  # only in place of no comment


def expect_listed(subject: str, actual: object, expected: object) -> None:
    if actual != expected:
        if isinstance(actual, set) and isinstance(expected, set):
            actual, expected = actual - expected, expected - actual
        raise Violation(f"the listing of {subject} is wrong", f"{actual} instead of {expected}")


def _with_first_names(query: str) -> str:
    """Return a query without the effect of renames: a view shows the names that its source had at the time."""
    return LATER_NAME.sub(r"\1", query)


async def _definition(edge: Sessions, subject: str) -> str:
    ((_, definition),) = await edge.select(f"SHOW CREATE {subject}")
    return definition


async def check_table_definition(edge: Sessions, database: str, defined: Definitions) -> None:
    names = defined.names_in(database)

    def comment(subject: str) -> str:
        return f" COMMENT '{text}'" if (text := defined.comments.get(subject)) else ""

    kinds = {"time": "TIMESTAMP TIME", "site": "STRING TAG", "unit": "STRING TAG", "model": "STRING ATTRIBUTE"}
    kinds |= {"temp": f"{defined.temp_type} FIELD", "door": "STRING FIELD"}
    columns = ",".join(f'"{names.get(column, column)}" {kind}{comment(column)}' for column, kind in kinds.items())
    name = names["table"].partition(".")[2]
    expected = f'CREATE TABLE "{name}" ({columns}){comment("table")} WITH (ttl={defined.ttl_ms or repr("INF")})'

    actual = FIRST_KEY.sub("", await _definition(edge, f"TABLE {names['table']}"))
    for column in defined.trial_columns:
        actual = re.sub(f',"{column}"[^,)]*', "", actual)
    expect_listed("the table", actual, expected)


async def check_database_definition(edge: Sessions, database: str, defined: Definitions) -> None:
    """Check the database `cold` or a copy of it, with its table and views."""
    ttls = {row["Database"]: row["TTL(ms)"] for row in await edge.records("SHOW DATABASES")}
    expect_listed("the default TTL", ttls[database], str(defined.default_ttls_ms["cold"] or "INF"))
    await check_table_definition(edge, database, defined)

    def is_modelled(name: str) -> bool:
        is_history = name == table.partition(".")[2] + SUFFIX
        return not is_history and name.partition("_")[0] not in (
            PREFIX,
            *defined.side_tables,
            *defined.references.tables,
        )

    table = defined.names_in(database)["table"]
    expected = {table.partition(".")[2]: defined.ttl_ms, "saved": None} | dict.fromkeys(defined.alerts)
    expected |= {name: view.ttl_ms for name, view in defined.views.items()}
    tables = {row for row in await edge.select(f"SHOW TABLES FROM {database}") if is_modelled(row[0])}
    expect_listed("tables", tables, {(name, str(ttl_ms or "INF")) for name, ttl_ms in expected.items()})

    query = (await _definition(edge, f"VIEW {database}.saved")).partition(") AS ")[2]
    expect_listed("the saved query", _with_first_names(query), ALL_ROWS.sql.format_map(FIRST_NAMES))
    listing = {row["table_name"]: row for row in await edge.records(f"SHOW MATERIALIZED VIEWS FROM {database}")}
    for name, view in defined.views.items():
        listed = listing[name]
        source = table if name in defined.direct_views else f"{database}.hourly"
        expect_listed(
            "a view",
            (name, listed["source"], listed["owner"], _with_first_names(listed["definition"])),
            (name, source, view.owner, _with_first_names(view.form.sql.format_map(FIRST_NAMES))),
        )
        if name in defined.direct_views:
            expect_listed(
                "frozen windows", (name, view.end_of_frozen(listed["frozen_before"])), (name, view.frozen_before)
            )


async def check_privileges(installation: Installation, users: Iterable[str]) -> None:
    for user in users:
        listed = set(listed_grants(user, await installation.edge.records(f"LIST PRIVILEGES OF USER {user}")))
        expect_listed("privileges", listed, installation.defined.access.grants_of(user))


async def check_rule(installation: Installation) -> None:
    topic, table, options = installation.defined.rule
    rules = [
        (row["topic"], f"{row['database']}.{row['table_name']}", dict(re.findall(r"(\w+)='(.*?)'", row["options"])))
        for row in await installation.edge.records("SHOW MQTT RULES")
        if row["name"] == "rooms"
    ]
    expect_listed("MQTT rules", rules, [(topic, table, options | {"time_zone": "UTC"})])


async def check_definitions(installation: Installation) -> None:
    edge = installation.edge
    defined = installation.defined
    await check_database_definition(edge, "cold", defined)
    await check_rule(installation)

    expect_listed("users", {user for (user,) in await edge.select("LIST USER")}, {"root", *defined.access.users})
    expect_listed("roles", {role for (role,) in await edge.select("LIST ROLE")}, defined.access.roles)
    await check_privileges(installation, defined.access.users)
    if "seller" in defined.access.users:
        await edge.expect_refusal("DROP USER seller", "root", "privileges exist: SELECT ON resold.* to user buyer")
    secrets = await edge.records(f"SHOW SECRETS FOR USER {', '.join(installation.sites)}")
    expect_listed(
        "secrets",
        {(row["User"], row["Name"] if row["Kind"] == "secret" else None) for row in secrets},
        {(unit, defined.secret_name if unit in defined.secrets else None) for unit in installation.sites},
    )
