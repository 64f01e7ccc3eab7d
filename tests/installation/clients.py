"""Executes one statement through each client. All raise RequestFailed unless it succeeds."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from typing import Any

from iotdb_cluster.cli.shell.sql_command import sql
from iotdb_cluster.common.errors import CallerError, Status
from tests.installation.commands import run_command
from tests.installation.model import Violation
from tests.installation.wire import TIMEOUT_S, WRONG_LOGIN, Login, RequestFailed, post
from tests.simulator.client import SimulatedClient

SUCCESS_CODES = (200, 400)  # the second suggests another node
INTERNAL_ERROR = 305
TRANSIENT_CODES = (301, 508, 606, 720, 802)  # from docs/status-codes.md
# Steps and the model use milliseconds. No other number of theirs is as large as a timestamp.
TIMESTAMP = re.compile(r"\b\d{13}\b")
# These end without a change of the request. That they do end is checked by the limit of `retry`.
PASSING_STATES = re.compile(
    "(system mode|the cluster) is read-only|the link 'up' is paused|the connection was reset"
    "|the center (cannot be reached|has not responded in time|holds the deletion|may have lost rows)"
    "|the link 'up': .*a restore is incomplete"
)
PRINTED_STATUS = re.compile(r"(?:^|: )(\d{3}): (.*)", re.MULTILINE)
SEPARATORS = (" ", " ", "\n", "\n\n", "\r\n  ", " -- checked\n")  # before a clause in a script


def in_units(statement: str, per_ms: int) -> str:
    """Convert the timestamps in a statement from milliseconds."""
    return TIMESTAMP.sub(lambda match: str(int(match[0]) * per_ms), statement)


def check_status(code: int, message: str | None) -> None:
    if code == INTERNAL_ERROR:
        raise Violation("a request has failed with an internal error", message)
    if code not in SUCCESS_CODES:
        is_transient = code in TRANSIENT_CODES or bool(PASSING_STATES.search(str(message)))
        raise RequestFailed(f"{code}: {message}", is_final=not is_transient)


def check_printed_status(text: str) -> None:
    """Raise the error whose status a text quotes, if it quotes any."""
    if status := PRINTED_STATUS.search(text):
        check_status(int(status[1]), status[2])


@contextmanager
def thrift_session(login: Login, *, tables: bool = True, version: str | None = None) -> Iterator[SimulatedClient]:
    client = SimulatedClient(
        login.world,
        *login.address,
        TIMEOUT_S * 1000,
        user=login.user,
        password=login.password,
        tables=tables,
        version=version,
    )
    try:
        yield client
    except CallerError as error:
        if error.code in (Status.WRONG_LOGIN_PASSWORD, WRONG_LOGIN):
            check_status(WRONG_LOGIN, error.message)
        check_printed_status(error.message)
        raise RequestFailed(error.message) from None
    finally:
        client.disconnect()


async def execute_in(client: SimulatedClient, statement: str) -> str:
    """Execute a statement, and return the message of its response."""
    status = await client.status_of(statement)
    check_status(status.code, status.message)
    return status.message or ""


async def execute_in_session(login: Login, statement: str) -> None:
    with thrift_session(login) as client:
        await execute_in(client, statement)


async def post_to_rest(login: Login, route: str, request: dict[str, Any]) -> None:
    status, body = await post(login, f"/rest/table/v1/{route}", json.dumps(request).encode())
    if status in (429, 503):
        raise RequestFailed(f"{status}: {body.decode()}")
    response = json.loads(body)
    check_status(response["code"], response["message"])


async def execute_over_rest(login: Login, statement: str) -> None:
    await post_to_rest(login, "nonQuery", {"sql": statement})


async def execute_in_shell(login: Login, statement: str) -> None:
    rng = Random(statement)
    script = re.sub(r" (?=(WHERE|AND|SET|VALUES) )", lambda _: rng.choice(SEPARATORS), statement)
    exit_code, output = await run_command(login, sql, "--tables", "-e", f"{script};")
    if exit_code:
        check_printed_status(output)
        raise RequestFailed(output.strip())
