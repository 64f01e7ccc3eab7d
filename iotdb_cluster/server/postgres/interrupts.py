"""Interrupts the current step of a connection: on a timeout, on a cancel request, or because the session must end."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from types import TracebackType

from iotdb_cluster.server.postgres.errors import FatalError, PostgresError, SqlState


class Interrupts:
    """The interruptible step of one connection. Steps do not nest, so work is never cancelled twice.

    `has_input` returns whether the client has sent messages that have not been read yet.
    """

    def __init__(self, has_input: Callable[[], bool]) -> None:
        self._has_input = has_input
        self._is_serving = False
        self._is_cancel_pending = False
        self._timeout: asyncio.Timeout | None = None
        self._is_statement = False
        self._timeout_error = SqlState.CANCELED, ""
        self._ending: tuple[SqlState, str] | None = None

    def step(self, timeout_ms: int, state: SqlState, reason: str) -> AbstractAsyncContextManager[None]:
        """Run a block with a timeout, or without one for 0. Its error is fatal unless `state` is CANCELED."""
        self._is_statement = state is SqlState.CANCELED
        self._raise_if_interrupted()
        self._timeout = asyncio.timeout(timeout_ms / 1000) if timeout_ms else asyncio.timeout_at(None)
        self._timeout_error = state, reason
        return self  # a generator would double the cost, and each message takes several steps

    async def __aenter__(self) -> None:
        if self._timeout is not None:
            await self._timeout.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        timeout, self._timeout = self._timeout, None
        try:
            if timeout is not None:
                await timeout.__aexit__(kind, error, traceback)
        except TimeoutError as expiry:
            error = expiry
        if isinstance(error, TimeoutError):
            self._raise_if_interrupted()
            raise (PostgresError if self._is_statement else FatalError)(*self._timeout_error) from None

    @contextmanager
    def serving(self) -> Iterator[None]:
        """Mark the handling of a message. A cancel request outlives it only if the next message has already arrived."""
        self._is_serving = True
        try:
            yield
        finally:
            self._is_serving = False
            self._is_cancel_pending &= self._has_input()

    @contextmanager
    def postponed(self) -> Iterator[None]:
        """Keep the current step from being interrupted during a block, which must end by itself."""
        timeout = self._timeout
        if timeout is None or timeout.expired():
            yield
            return
        expiry = timeout.when()
        timeout.reschedule(None)
        self._timeout = None
        try:
            yield
        finally:
            self._timeout = timeout
            timeout.reschedule(0 if self._ending or self._is_cancel_pending else expiry)

    def cancel(self) -> None:
        """Cancel the running statement, or else the next one of a pipeline. An idle session ignores this."""
        self._is_cancel_pending = self._is_serving or self._has_input()
        if self._is_statement:
            self._expire()

    def end(self, state: SqlState, reason: str) -> None:
        """Make the current step and all later ones raise FatalError."""
        self._ending = self._ending or (state, reason)
        self._expire()

    def _raise_if_interrupted(self) -> None:
        if self._ending is not None:
            raise FatalError(*self._ending) from None
        if self._is_statement and self._is_cancel_pending:
            self._is_cancel_pending = False
            raise PostgresError(SqlState.CANCELED, "canceling statement due to user request") from None

    def _expire(self) -> None:
        if self._timeout is not None and not self._timeout.expired():
            self._timeout.reschedule(0)
