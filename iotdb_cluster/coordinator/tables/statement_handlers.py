"""The registry in which each executor enters the table statements that it handles."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from iotdb_cluster.common.errors import UnhandledStatement, check
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.rpc.handler import Completion, ResultSet
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.tables.statements import TableStatement

type StatementResult = ResultSet | Completion | None


@dataclass(frozen=True, slots=True)
class AuditDetails:
    """What an audit record says about a statement: either its `text`, or `fields` and perhaps many `users`."""

    text: str = ""
    fields: Mapping[str, Any] = field(default_factory=dict)
    users: Sequence[str] = ()


def _statement_text(call: StatementCall, _: TableStatement) -> AuditDetails:
    return AuditDetails(call.text)


class StatementHandler(NamedTuple):
    """The functions that execute a kind of statement and describe it for the audit log."""

    run: Callable[[StatementCall, Any, ParseContext], Awaitable[StatementResult]]
    describe: Callable[[StatementCall, Any], AuditDetails]


class StatementExecutor(Protocol):
    """A component that executes some kinds of table statements."""

    def add_handlers(self, handlers: StatementHandlers) -> None: ...


class StatementHandlers:
    """The handlers of table statements, by class.

    A handler runs after a barrier of the meta group, and after the checks that its statement declares. One that is
    added for a base class must raise `UnhandledStatement` for a subclass that it does not know.
    """

    def __init__(self, executors: Iterable[StatementExecutor]) -> None:
        self._by_class: dict[type, StatementHandler] = {}
        for executor in executors:
            executor.add_handlers(self)

    def add[StatementT: TableStatement](
        self,
        kind: type[StatementT],
        run: Callable[[StatementCall, StatementT], Awaitable[StatementResult]],
        describe: Callable[[StatementCall, StatementT], AuditDetails] = _statement_text,
    ) -> None:
        """Add a handler. The audit log records the statement's text, so one with a password needs `describe`."""
        self.add_with_context(kind, lambda call, statement, _: run(call, statement), describe)

    def add_with_context[StatementT: TableStatement](
        self,
        kind: type[StatementT],
        run: Callable[[StatementCall, StatementT, ParseContext], Awaitable[StatementResult]],
        describe: Callable[[StatementCall, StatementT], AuditDetails] = _statement_text,
    ) -> None:
        """Add a handler that also needs the time and zone with which the statement was parsed."""
        check(kind not in self._by_class, "%s has two handlers", kind.__name__)
        self._by_class[kind] = StatementHandler(run, describe)

    def find(self, kind: type[TableStatement]) -> StatementHandler:
        """Return the handler of a class or of its nearest base. Raises UnhandledStatement."""
        for base in kind.__mro__:
            if base in self._by_class:
                return self._by_class[base]
        raise UnhandledStatement(kind.__name__)
