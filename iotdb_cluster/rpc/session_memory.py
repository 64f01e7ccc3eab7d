"""Limits the memory that the sessions of a port keep. A client is a user at one address."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from functools import partial

from iotdb_cluster.common.budget_accounts import BudgetAccount
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import KIB

GUARANTEED_BYTES = 64 * KIB  # for each session, outside the shared amount


class PortMemory:
    """Memory that all sessions share. `refusal` makes an error from a message with `subject` and `remedy`.

    A client may use as much as it leaves free, so one takes at most half, and the next a quarter. Its first object may
    be larger, so that a low limit does not rule out large messages.
    """

    def __init__(
        self, account: BudgetAccount, subject: str, remedy: str, refusal: Callable[[str], CallerError]
    ) -> None:
        self._refusal = refusal
        self._account = account
        self._total_bytes = 0
        account.measure = lambda: self._total_bytes
        self._used_bytes = Counter[str]()
        self._error_text = f"{subject} use too much memory: {remedy}, or raise client_buffer_memory_mb"

    def change(self, client: str, growth: int) -> None:
        """Add to a client's memory, or release some. Raises CallerError if it may not grow."""
        used = self._used_bytes[client]
        needed = self._total_bytes + (used + 2 * growth if used else 1)
        if growth > 0 and not self._account.fits(needed):
            raise self._refusal(self._error_text)
        self._total_bytes += growth
        self._used_bytes[client] += growth
        if not self._used_bytes[client]:
            del self._used_bytes[client]


class SessionMemory:
    """One session's part of a `PortMemory`, by object."""

    def __init__(self, port: PortMemory, client: str, guaranteed_bytes: int = GUARANTEED_BYTES) -> None:
        self._port = port
        self._client = client
        self._guaranteed_bytes = guaranteed_bytes
        self._sizes: dict[Hashable, int] = {}
        self._used_bytes = 0

    def resize(self, key: Hashable, size: int) -> None:
        """Record an object's size; 0 releases it. Raises CallerError if it may not grow."""
        self._set_total(self._used_bytes + size - self._sizes.get(key, 0))
        if size:
            self._sizes[key] = size
        else:
            self._sizes.pop(key, None)

    @contextmanager
    def reserve(self, size: int) -> Iterator[Callable[[int], None]]:
        """Charge memory during a block, which gets a function to change the amount. Both raise as `resize` does."""
        self.resize(key := object(), size)
        try:
            yield partial(self.resize, key)
        finally:
            self.resize(key, 0)

    def _set_total(self, total: int) -> None:
        if growth := max(total, self._guaranteed_bytes) - max(self._used_bytes, self._guaranteed_bytes):
            self._port.change(self._client, growth)
        self._used_bytes = total

    def close(self) -> None:
        self._set_total(0)
        self._sizes.clear()
