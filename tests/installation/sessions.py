"""Sends statements and nodetool commands to a cluster, and repeats them until they succeed."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from fractions import Fraction
from random import Random
from typing import Any

from msgspec import convert

from iotdb_cluster.common import nodetool
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.findings import LocatedFinding
from iotdb_cluster.operations.findings import findings
from tests.installation.clients import (
    execute_in,
    execute_in_session,
    execute_in_shell,
    execute_over_rest,
    in_units,
    thrift_session,
)
from tests.installation.cluster import Cluster, Port
from tests.installation.model import Violation
from tests.installation.queries import Result
from tests.installation.refusals import NO_SPACE_FOR_UNDO, Refusals
from tests.installation.wire import TIMEOUT_S, Login, RequestFailed
from tests.simulator.client import send_admin_request

PATIENCE_S = 150  # for any work, including the faults that overlap it
RETRY_S = 0.3
RETRY_GROWTH = 0.3  # a pause also lasts this share of the time since the first attempt
POLL_S = 0.3
CLIENTS = {
    "session": ("client", execute_in_session),
    "shell": ("client", execute_in_shell),
    "rest": ("web", execute_over_rest),
}
TIMESTAMP_MIN = 10**12
JOB_BUGS = re.compile(r"internal error|differs from the backup")  # repeating the job would hide these


class JobRefused(Exception):
    """A job has failed in a way that its caller expects, and is not repeated."""


def password_of(user: str) -> str:
    return "root" if user == "root" else f"secret-of-{user}"


def _model_value(cell: Any, per_ms: int) -> Any:
    if isinstance(cell, int) and cell >= TIMESTAMP_MIN * per_ms:
        return Fraction(cell, per_ms) if cell % per_ms else cell // per_ms
    return cell.decode() if isinstance(cell, bytes) else cell


async def retry[T](work: str, attempt: Callable[[], Awaitable[T]]) -> T:
    """Repeat an attempt until it does not raise RequestFailed. Raises a Violation after `PATIENCE_S`."""
    clock = asyncio.get_running_loop().time
    began = clock()
    while True:
        try:
            return await attempt()
        except RequestFailed as error:
            if clock() > began + PATIENCE_S:
                raise Violation(f"{work} does not succeed", error) from None
        await asyncio.sleep(RETRY_S + RETRY_GROWTH * (clock() - began))


async def until(work: str, is_done: Callable[[], bool | Awaitable[bool]]) -> None:
    """Wait for a condition, as patiently as `retry`."""

    async def attempt() -> None:
        result = is_done()
        if not (result if isinstance(result, bool) else await result):
            raise RequestFailed("it is still not done")

    await retry(work, attempt)


class Sessions:
    """The clients of one cluster. Each attempt connects to a random member.

    `names` returns the present names for the placeholders of a statement. `note` adds a line to the history.
    """

    def __init__(
        self, cluster: Cluster, rng: Random, names: Callable[[], dict[str, str]], note: Callable[[str], None]
    ) -> None:
        self.cluster = cluster
        self.refusals = Refusals()
        self.statements: set[tuple[str, bool]] = set()  # each with whether a table session has sent it
        self.commands: set[str] = set()
        self.password_of: Callable[[str], str] = password_of
        self._random = rng
        self._names = names
        self._note = note
        self._job_lock = asyncio.Lock()  # a node runs one job at a time

    def login(self, port: Port, user: str, node: int = 0) -> Login:
        address = self.cluster.address(node or self._random.choice(self.cluster.members), port)
        return Login(self.cluster.world, address, user, self.password_of(user), self.cluster.per_ms)

    def _render(self, template: str, *, tables: bool = True) -> str:
        """Return the statement to send, and record it."""
        statement = in_units(template.format_map(self._names()), self.cluster.per_ms)
        self.statements.add((statement, tables))
        return statement

    async def execute_once(
        self, template: str, user: str = "root", *, tables: bool = True, client: str = "session"
    ) -> None:
        """Raise RequestFailed unless a statement succeeds. Tree statements without a path are those of 0.12."""
        statement = self._render(template, tables=tables)
        port, execute = CLIENTS[client]
        login = self.login(port, user)
        if tables:
            try:
                await execute(login, statement)
            except RequestFailed as error:
                # The model follows such renames and grants. The previous release neither needs nor accepts the word.
                if "end the statement with FORCE" not in str(error) or statement.startswith("UNDO"):
                    raise
                await execute(login, f"{statement} FORCE")
            return
        version = "V_1_0" if "root." in statement else None
        with thrift_session(login, tables=False, version=version) as session:
            await (execute_in(session, statement) if version else session.execute(statement))

    async def _execute_with_space(self, template: str, user: str, tables: bool, client: str) -> None:
        """Make one attempt, after waiting for the disk space that the statement's undo needs."""
        for waits_left in reversed(range(PATIENCE_S)):
            try:
                await self.execute_once(template, user, tables=tables, client=client)
                return
            except RequestFailed as error:
                if not waits_left or NO_SPACE_FOR_UNDO not in str(error):
                    raise
            await asyncio.sleep(1)

    async def execute(
        self, template: str, user: str = "root", *, repeated: str = "", tables: bool = True, client: str = "session"
    ) -> bool:
        """Execute a statement, and return whether it had to be resent.

        An error that contains `repeated` shows that an earlier attempt has taken effect.
        """
        errors: list[str] = []

        async def attempt() -> None:
            try:
                with self.refusals.checking(user, template, repeated if errors else ""):
                    await self._execute_with_space(template, user, tables, client)
            except RequestFailed as error:
                if errors and repeated and repeated in str(error):
                    return
                if str(error) not in errors:
                    self._note(f"{template.format_map(self._names())[:30]}... fails with {error}")
                errors.append(str(error))
                raise

        self._note(f"{user} ({client}): {template.format_map(self._names())}")
        await retry(" ".join(template.split()[:2]), attempt)
        return bool(errors)

    async def query_once(self, template: str, user: str = "root", node: int = 0) -> list[dict[str, Any]]:
        """Make one attempt of `records`. Raises RequestFailed."""
        with thrift_session(self.login("client", user, node)) as client:
            rows = await client.select(self._render(template))
        return [{name: _model_value(cell, self.cluster.per_ms) for name, cell in row.items()} for row in rows]

    async def records(self, template: str, user: str = "root", node: int = 0) -> list[dict[str, Any]]:
        """Return the rows of a query, with their cells by column name."""

        async def attempt() -> list[dict[str, Any]]:
            with self.refusals.checking(user, template):
                return await self.query_once(template, user, node)

        return await retry("a query", attempt)

    async def expect_refusal(self, template: str, user: str, error_pattern: str) -> None:
        """Send a statement until it gets a final error, which must be the given one."""

        async def attempt() -> None:
            try:
                with self.refusals.checking(user, template, error_pattern):
                    is_query = template.startswith(("SELECT", "SHOW"))
                    await (self.query_once if is_query else self.execute_once)(template, user)
            except RequestFailed as error:
                if re.search(error_pattern, str(error)):
                    return
                raise
            raise Violation("a statement that must be refused succeeds", f"{user}: {template}")

        await retry("the wait for a refusal", attempt)

    async def select(self, template: str, user: str = "root") -> Result:
        return [tuple(record.values()) for record in await self.records(template, user)]

    async def send(self, command: str, node: int = 0, **fields: Any) -> dict[str, Any]:
        """Send a nodetool command once. Raises RequestFailed."""
        self.commands.add(command)
        address = self.cluster.address(node or self._random.choice(self.cluster.members), "nodetool")
        try:
            async with asyncio.timeout(TIMEOUT_S):
                response = await send_admin_request(self.cluster.world, *address, {"command": command, **fields})
        except (CallerError, TimeoutError) as error:
            raise RequestFailed(repr(error)) from None
        if "error" in response or "forming" in response:
            raise RequestFailed(str(response))
        return response

    async def nodetool(
        self, command: str, node: int = 0, until: Callable[[dict[str, Any]], object] = bool, **fields: Any
    ) -> dict[str, Any]:
        """Repeat a nodetool command until its response meets a condition."""

        async def attempt() -> dict[str, Any]:
            if not until(response := await self.send(command, node, **fields)):
                raise RequestFailed(str(response))
            return response

        return await retry(f"nodetool {command}", attempt)

    async def job(self, command: str, *, repeated: str = "", refusal: str = "", **fields: Any) -> dict[str, Any]:
        """Run a job on the repository, and return its result, which is empty if that of an earlier attempt was lost.

        Raises JobRefused if its error matches the pattern `refusal`.
        """
        node = self.cluster.members[0]
        errors: list[str] = []

        async def attempt() -> dict[str, Any]:
            try:
                progress = await self.send(command, node, **({"repository": self.cluster.repository} | fields))
                for _ in range(int(PATIENCE_S / POLL_S)):
                    if progress["ended"]:
                        break
                    await asyncio.sleep(POLL_S)
                    progress = await self.send("job", node)
                if JOB_BUGS.search(progress["failure"]):
                    raise Violation(f"nodetool {command} fails", progress["failure"])
                if progress["failure"] or not progress["ended"]:
                    raise RequestFailed(progress["failure"] or str(progress))
            except RequestFailed as error:
                if errors and repeated and repeated in str(error):
                    return {}
                if refusal and re.search(refusal, str(error)):
                    raise JobRefused(str(error)) from None
                if str(error) not in errors:
                    self._note(f"nodetool {command} fails with {error}")
                errors.append(str(error))
                raise
            if progress["result"].get("ok") is False or progress["result"].get("equal") is False:
                raise Violation(f"nodetool {command} reports damage", progress["result"])
            return dict(progress["result"])

        async with self._job_lock:
            self._note(f"nodetool {command} {fields or ''}")
            return await retry(f"nodetool {command}", attempt)

    async def until_serving(self, *nodes: int) -> None:
        for node in nodes or list(self.cluster.members):
            await self.nodetool("health", node, lambda health: health["serving"])

    async def doctor(self) -> list[LocatedFinding]:
        checkup = convert(await self.nodetool("checkup"), nodetool.ClusterCheckup)
        return findings(checkup, convert(await self.nodetool("groups"), nodetool.Groups))

    async def until_reported(self, phrase: str) -> None:
        """Wait until `iotdb doctor` has a finding with this phrase."""

        async def attempt() -> None:
            reported = [finding.what for finding in await self.doctor()]
            if not any(phrase in text for text in reported):
                raise RequestFailed(f"it reports {reported}")

        await retry(f'the wait for "{phrase}" from doctor', attempt)
