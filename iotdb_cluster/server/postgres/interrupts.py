"""Interrupts the current step of a connection: on a timeout, on a cancel request, or because the session must end."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from iotdb_cluster.server.postgres.errors import FatalError, PostgresError, SqlState


class Interrupts:
    """The interruptible step of one connection. Steps do not nest, so work is never cancelled twice."""

    def __init__(self) -> None:
        self._timeout: asyncio.Timeout | None = None
        self._is_statement = False
        self._reason = ""  # why the step is interrupted
        self._ending: tuple[SqlState, str] | None = None

    @asynccontextmanager
    async def step(self, timeout_ms: int, state: SqlState, reason: str) -> AsyncIterator[None]:
        """Run a block with a timeout, or without one for 0. Its error is fatal unless `state` is CANCELED."""
        self._raise_if_ending()
        self._is_statement, self._reason = state is SqlState.CANCELED, reason
        try:
            async with asyncio.timeout(timeout_ms / 1000 or None) as self._timeout:
                yield
        except TimeoutError:
            self._raise_if_ending()
            raise (PostgresError if self._is_statement else FatalError)(state, self._reason) from None
        finally:
            self._timeout = None

    def cancel(self) -> None:
        """Cancel the running statement, if there is one."""
        if self._is_statement:
            self._reason = "canceling statement due to user request"
            self._expire()

    def end(self, state: SqlState, reason: str) -> None:
        """Make the current step and all later ones raise FatalError."""
        self._ending = self._ending or (state, reason)
        self._expire()

    def _raise_if_ending(self) -> None:
        if self._ending is not None:
            raise FatalError(*self._ending) from None

    def _expire(self) -> None:
        if self._timeout is not None and not self._timeout.expired():
            self._timeout.reschedule(0)
