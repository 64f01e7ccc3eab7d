"""The audit log: who logged in, who was denied what, and who changed users, databases or the cluster."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Any

from msgspec import structs

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import LOGGED_STATEMENT_CHARS_MAX
from iotdb_cluster.common.nodetool import RefusedClient
from iotdb_cluster.common.password_masking import without_passwords
from iotdb_cluster.common.value_masking import error_without_values
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.sql.ast.statements import AlterTimeseries, CreateSeries, CreateTimeseries, Insert, Statement

logger = logging.getLogger("iotdb_cluster.audit")
_UNAUDITED_STATEMENTS = (Insert, CreateTimeseries, CreateSeries, AlterTimeseries)


class AuditLog:
    """Writes the audit log for the clients of this node, unless `enable_audit_log` is false."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings

    def log_login(
        self, user: str, client: str, error: CallerError | None, *, secret_name: str = "", screen_name: str = ""
    ) -> None:
        facts = {kind: name for kind, name in (("secret", secret_name), ("screen", screen_name)) if name}
        self._log("login", user, client, outcome="accepted" if error is None else "refused", **facts)

    def log_refusal(self, refusal: RefusedClient) -> None:
        """Log the 1st, 2nd, 4th and so on of a client's refusals. `log_login` has those for a wrong password."""
        if refusal.reason != "password" and refusal.attempts.bit_count() == 1:
            facts = {"interface": refusal.interface, "reason": refusal.message, "attempts": str(refusal.attempts)}
            self._log("refused", refusal.user, refusal.address, **facts)

    def log_denial(self, session: Session, method: str, error: CallerError) -> None:
        """Log a failed call if the cause was a missing privilege."""
        failures = [part for part in (error, *error.parts) if part is not None and part.code is Status.NO_PERMISSION]
        if failures:
            self._log("denied", session.user, session.client, call=method, reason=failures[0].message)

    def log_nodetool_denial(self, user: str, client: str, command: str, reason: str) -> None:
        self._log("denied", user, client, call=f"nodetool {command}", reason=reason)

    async def run_statement[T](self, session: Session, statement: Statement, work: Awaitable[T]) -> T:
        """Await a statement's execution and log its outcome, unless it inserts rows or creates or alters series."""
        if isinstance(statement, _UNAUDITED_STATEMENTS):
            return await work
        fields = {name: value for name, value in structs.asdict(statement).items() if name != "password"}
        return await self.run_operation(session.user, session.client, statement.operation, fields, work)

    async def run_operation[T](
        self,
        user: str,
        client: str,
        operation: str,
        details: Mapping[str, Any],
        work: Awaitable[T],
        *,
        text: str = "",
        has_values: bool = False,
    ) -> T:
        """Await an administrative operation, log its outcome and return its result.

        `text` is a statement of a kind that has no password. If it fails, it may have one by mistake, which is masked.
        If it `has_values` of rows, its error is logged without the message.
        """

        def log(outcome: str) -> None:
            facts = dict(details)
            if shown := text[:LOGGED_STATEMENT_CHARS_MAX]:
                facts["statement"] = shown if outcome == "done" else without_passwords(shown)
            self._log_operation(user, client, operation, facts, outcome)

        return await _report_outcome(work, log, has_values=has_values)

    async def run_for_users[T](
        self, session: Session, operation: str, details: Mapping[str, Any], users: Sequence[str], work: Awaitable[T]
    ) -> T:
        """Await an operation on many accounts, and log its outcome in as many records as their names need."""

        def log(outcome: str) -> None:
            for names in _name_lists(users):
                self._log_operation(session.user, session.client, operation, {**details, "users": names}, outcome)

        return await _report_outcome(work, log)

    def _log_operation(self, user: str, client: str, operation: str, details: Mapping[str, Any], outcome: str) -> None:
        description = " ".join(f"{name}={value}" for name, value in details.items())
        self._log("administration", user, client, operation=operation, details=description, outcome=outcome)

    def _log(self, event: str, user: str, client: str, **facts: str) -> None:
        if not self._settings.audit_log:
            return
        fields = {"event": event, "user": user, "client": client, **facts}
        truncated = {name: value[:LOGGED_STATEMENT_CHARS_MAX] for name, value in fields.items()}
        text = " ".join(f"{name}={_quote(value)}" for name, value in truncated.items())
        logger.info("%s", text, extra={"facts": truncated})


async def _report_outcome[T](work: Awaitable[T], report: Callable[[str], None], *, has_values: bool = False) -> T:
    outcome = "ended"
    try:
        result = await work
        outcome = "done"
        return result
    except CallerError as error:
        outcome = f"failed: {error_without_values(error) if has_values else error.message}"
        raise
    finally:
        report(outcome)


def _name_lists(names: Sequence[str]) -> Iterator[str]:
    """Join names into lists that leave room for the other details of a record."""
    per_list = max(1, LOGGED_STATEMENT_CHARS_MAX * 3 // 4 // (max(map(len, names)) + 1))
    return (",".join(names[start : start + per_list]) for start in range(0, len(names), per_list))


def _quote(text: str) -> str:
    """Quote client-supplied text if needed, so that it cannot forge log lines or fields."""
    return text if text.isascii() and text.isprintable() and not set(text) & set(" \"'=") and text else repr(text)
