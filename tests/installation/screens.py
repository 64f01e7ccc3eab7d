"""Shares screens and reads them through their links, as part of the steps that change accounts and restore backups."""

from __future__ import annotations

import json
from functools import partial
from random import Random
from typing import Any
from urllib.parse import urlencode

from tests.installation.accounts import Accounts
from tests.installation.installation import Installation
from tests.installation.model import SITES, Violation
from tests.installation.sessions import Sessions, retry
from tests.installation.wire import RequestFailed, post

WORKS, REVOKED, PAUSED = 200, 401, 403  # the HTTP statuses of a link
DENIED = 803


async def _share(edge: Sessions, screen: str, chart: str | None) -> str:
    """Create or replace a screen, and return its new token."""
    await edge.execute(f"CREATE OR REPLACE SCREEN {screen}" + (f" CHARTS ('{chart}')" if chart else ""))
    return str((await edge.records(f"SHARE SCREEN {screen}"))[0]["Link"]).partition("token=")[2]


async def _ask(edge: Sessions, token: str, chart: str, request: dict[str, Any]) -> tuple[int, dict[str, Any]]:
    """Return the HTTP status and the body of a response. Raises RequestFailed unless it is a result or a refusal."""
    body = json.dumps({"charts": [chart], "request": request}).encode()
    status, text = await post(edge.login("web", "root"), "/console/screen/chart-rows", body, screen_token=token)
    if status not in (REVOKED, PAUSED) and (status != WORKS or json.loads(text).get("code", DENIED) != DENIED):
        raise RequestFailed(f"{status}: {text.decode()}")
    return status, json.loads(text)


async def _expect_link(edge: Sessions, token: str, expected: int) -> None:
    """Check the state of a link. It asks about a chart that no screen has, which even a working link must not read."""
    status, response = await retry("a screen's request", partial(_ask, edge, token, "s=root.**", {"kind": "Extent"}))
    if status != expected or "values" in response:
        raise Violation("the link of a screen has the wrong state or reach", f"{status}, not {expected}: {response}")


async def _expect_listing(edge: Sessions, name: str, *expected: tuple[list[str], str]) -> None:
    rows = await edge.records("SHOW SCREENS")
    listed = tuple((json.loads(row["Charts"]), row["State"]) for row in rows if row["Screen"] == name)
    if listed != expected:
        raise Violation("a screen differs from its last acknowledged change", f"{listed} instead of {expected}")


async def _share_one_site(installation: Installation, site: str) -> tuple[str, str]:
    """Share and read a chart, and return it with its token. Raises RequestFailed if a column is renamed meanwhile."""
    edge, names = installation.edge, dict(installation.defined.names)
    database, table = names["table"].split(".")
    where = json.dumps([names["site"], site])
    chart = urlencode({"database": database, "table": table, "field": names["temp"], "where": where, "all": ""})
    token = await _share(edge, "wall", chart)

    _, response = await _ask(edge, token, chart, {"kind": "LastSeen", "bounds": {}})
    if "values" not in response or any(set(SITES).intersection(tags) - {site} for tags in response["values"][1:]):
        raise Violation("the link of a screen does not read the devices of its chart", f"{site}: {response}")
    return chart, token


async def share_screen(installation: Installation, rng: Random) -> None:
    """Check a link's reach and each acknowledged change of its screen, whatever happens to the nodes meanwhile."""
    edge, accounts = installation.edge, Accounts(installation)
    chart, token = await retry("a screen's chart", partial(_share_one_site, installation, rng.choice(SITES)))
    await edge.execute("ALTER SCREEN wall RESUME")
    await _expect_listing(edge, "wall", ([chart], "SHARED"))
    await _expect_link(edge, token, WORKS)
    await edge.execute("UNSHARE SCREEN wall")
    await edge.execute("ALTER SCREENS RESUME")
    await _expect_listing(edge, "wall", ([chart], "NOT SHARED"))
    await _expect_link(edge, token, REVOKED)
    await edge.execute("DROP SCREEN IF EXISTS wall")
    await _expect_listing(edge, "wall")

    await accounts.create_user("viewer")
    token = await _share(edge, "given FOR USER viewer", None)  # who may read no table
    await _expect_link(edge, token, WORKS)
    await edge.execute("DROP PASSWORD FOR USER viewer")
    await _expect_link(edge, token, REVOKED)
    await accounts.drop("USER viewer")
    await _expect_listing(edge, "given")


async def share_before_backup(edge: Sessions) -> list[str]:
    """Share two screens, and return their tokens for `resume_after_restore`."""
    return [await _share(edge, name, "s=root.grid.**") for name in ("lobby", "gate")]


async def resume_after_restore(edge: Sessions, tokens: list[str]) -> None:
    """Check that restored links are paused, and that each statement resumes them with the same address."""
    for token, statement in zip(tokens, ("ALTER SCREEN lobby RESUME", "ALTER SCREENS RESUME"), strict=True):
        await _expect_link(edge, token, PAUSED)
        await edge.execute(statement)
        await _expect_link(edge, token, WORKS)
