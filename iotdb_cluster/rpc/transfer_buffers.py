"""Limits the memory that a port's connections buffer. Each object belongs to one event loop."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from itertools import islice
from typing import NamedTuple

from iotdb_cluster.common.budget_accounts import BudgetAccount
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.rpc.port_limits import EVICTION_CANDIDATES, PROGRESS_BYTES, Evictable, LimitLog

STALL_S = 5
WAIT_S = 10  # a paused upload counts as stalled once no large request has been served for this long
CHECK_EVERY_S = 0.25  # stalled clients cause no events, and other accounts free memory without notice
LARGE_BYTES = MIB  # larger uploads leave a quarter of the memory to the others
TURN_BYTES_PER_S = MIB  # a paused upload that is larger by this much counts as having arrived a second later
_KEY = "client_buffer_memory_mb"


class _Transfer(NamedTuple):
    size: int
    advanced_s: float
    address: str


class _Pause(NamedTuple):
    resume: Callable[[], None]
    since_s: float
    turn: float  # the lowest continues first


class TransferBuffers:
    """Limits the memory of incomplete requests, requests being served, and unread responses.

    Stalled connections are closed above `soft_bytes`, or if other ports need the memory. If the account cannot hold a
    burst, so are those that advanced least recently. One upload may overdraw the account until it has been served,
    because partial uploads could otherwise wait for each other forever.
    """

    def __init__(
        self, log: LimitLog, account: BudgetAccount, soft_bytes: int, step_bytes: int = PROGRESS_BYTES
    ) -> None:
        self._log = log
        self._account = account
        self.soft_bytes = soft_bytes
        self._step_bytes = step_bytes
        self._transfers = OrderedDict[Evictable, _Transfer]()  # the least recently advanced first
        self._requests: dict[Evictable, int] = {}  # sizes of complete requests; closing would not free them
        self._paused: dict[Evictable, _Pause] = {}
        self._overdraft: Evictable | None = None
        self._served_s = 0.0  # when an upload that overdrew the account was last served
        self._fitted_bytes = 0  # the latest total of the transfers that the account could hold
        self._timer: asyncio.TimerHandle | None = None
        self.used_bytes = 0  # of the transfers
        self._request_bytes = 0
        account.measure = lambda: self.used_bytes + self._request_bytes

    @property
    def has_spare(self) -> bool:
        """Whether so little is in use that a connection may buffer more than it has to."""
        return self.used_bytes < self.soft_bytes // 4 and self._account.fits(4 * self.used_bytes)

    def update(self, connection: Evictable, size: int, address: str) -> None:
        """Record how many bytes a connection buffers now."""
        size -= size % self._step_bytes
        if size != self._size_of(connection):
            self._remove(connection)
            if size:
                self._transfers[connection] = _Transfer(size, _now_s(), address)
                self.used_bytes += size
            self._enforce()

    def add_request(self, connection: Evictable, size: int) -> None:
        """Count a complete request until `end_request`."""
        self._requests[connection] = self._requests.get(connection, 0) + size
        self._request_bytes += size

    def end_request(self, connection: Evictable, size: int) -> None:
        self.add_request(connection, -size)
        if not self._requests[connection]:
            del self._requests[connection]
        self.end_upload(connection)

    def end_upload(self, connection: Evictable) -> None:
        """Let other uploads use the memory of one that is complete."""
        if self._overdraft is connection:
            self._overdraft = None
            self._served_s = _now_s()
        self._resume()

    def forget(self, connection: Evictable) -> None:
        """Release everything that a closed connection holds."""
        self._remove(connection)
        self._request_bytes -= self._requests.pop(connection, 0)
        self._end_turn(connection)

    def _end_turn(self, connection: Evictable) -> None:
        self._paused.pop(connection, None)
        if self._overdraft is connection:
            self._overdraft = None

    def must_pause(self, connection: Evictable, size: int, resume: Callable[[], None]) -> bool:
        """Return whether an upload of `size` bytes has to wait for memory. If so, `resume` is called later."""
        if self._may_grow(connection):
            return False
        self._log.reached(_KEY, "transfers wait for memory", self._transfers[connection].address)
        self._paused.setdefault(connection, _Pause(resume, _now_s(), _now_s() + size / TURN_BYTES_PER_S))
        self._check_later()
        return True

    def _may_grow(self, connection: Evictable) -> bool:
        size = self._size_of(connection)
        if not size or connection is self._overdraft:
            return True
        total = self._account.measure()
        if self._overdraft is not None:
            total -= self._size_of(self._overdraft) + self._requests.get(self._overdraft, 0)
        if self._account.fits(total * 4 // 3 if size > LARGE_BYTES else total):
            return True
        if self._overdraft is None:
            self._overdraft = connection
        return self._overdraft is connection

    def _resume(self) -> None:
        """Resume paused uploads in turn, until a small one and a large one have to go on waiting."""
        blocked: set[bool] = set()
        for connection, pause in sorted(self._paused.items(), key=lambda item: item[1].turn):
            is_large = self._size_of(connection) > LARGE_BYTES
            if is_large not in blocked and self._may_grow(connection):
                del self._paused[connection]
                self.record_progress(connection)
                pause.resume()
            else:
                blocked.add(is_large)

    def record_progress(self, connection: Evictable) -> None:
        """Count a transfer as having advanced although it has not grown: it waits for the node, or drops its input."""
        if (transfer := self._transfers.pop(connection, None)) is not None:
            self._transfers[connection] = transfer._replace(advanced_s=_now_s())

    def _size_of(self, connection: Evictable) -> int:
        transfer = self._transfers.get(connection)
        return 0 if transfer is None else transfer.size

    def _remove(self, connection: Evictable) -> None:
        if (transfer := self._transfers.pop(connection, None)) is not None:
            self.used_bytes -= transfer.size

    def _enforce(self) -> None:
        while self.used_bytes > min(self.soft_bytes, self._account.guaranteed_bytes):
            if (victim := self._choose_victim()) is None:
                self._check_later()
                return
            self._log.reached(_KEY, "closing stalled connections", self._transfers[victim].address)
            self._remove(victim)
            self._end_turn(victim)
            victim.evict()
            self._resume()

    def _choose_victim(self) -> Evictable | None:
        """Return the connection to close, or None if all may continue."""
        account = self._account
        oldest, transfer = next(iter(self._transfers.items()))
        is_alone = len(self._transfers) == 1
        if _now_s() - transfer.advanced_s >= STALL_S and (
            (self.used_bytes > self.soft_bytes and not is_alone) or self._paused or account.is_crowding
        ):
            return oldest
        # Closing a tiny transfer would free next to nothing.
        candidates = islice(self._transfers.items(), EVICTION_CANDIDATES)
        oldest = next((connection for connection, each in candidates if each.size >= PROGRESS_BYTES), oldest)
        exempt = oldest if is_alone else self._overdraft
        if self.used_bytes > account.limit() and oldest is not exempt and oldest not in self._paused:
            return oldest
        exempt_bytes = 0 if exempt is None else self._size_of(exempt)
        if exempt_bytes > self.soft_bytes and not account.fits(exempt_bytes) and account.borrowable_bytes < 0:
            return exempt
        return None if self._tolerates(self.used_bytes - exempt_bytes) else oldest

    def _tolerates(self, total: int) -> bool:
        """Return whether the transfers may hold `total` bytes until they complete or stall.

        The account's share can shrink below what it has already given out. Transfers are then closed only if they keep
        growing, since the valid ones cannot yet be told from those that will stall.
        """
        guaranteed = self._account.guaranteed_bytes
        self._fitted_bytes = total if self._account.fits_briefly(total) else min(self._fitted_bytes, total)
        return total <= max(self._fitted_bytes, guaranteed) + guaranteed

    def _check_later(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(CHECK_EVERY_S, self._check)

    def _check(self) -> None:
        self._timer = None
        now_s = _now_s()
        for connection, pause in self._paused.items():
            if now_s - max(pause.since_s, self._served_s) < WAIT_S:
                self.record_progress(connection)
        self._enforce()
        self._resume()
        if self._paused:
            self._check_later()


def _now_s() -> float:
    return asyncio.get_running_loop().time()
