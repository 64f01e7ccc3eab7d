"""Memory budgets of queries, in bytes.

A node has one `NodeBudget`. Each query, and each read that the node serves for a query, has an `MemoryAccount` in it.
Code that runs in `MemoryAccount.run` makes a `Reservation` before it allocates memory that grows with the data. Closing
the account releases all its reservations, so operators need no cleanup for errors and cancellation.

Without an account (tests, tools) nothing is limited.
"""

from __future__ import annotations

import inspect
import math
import traceback
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Protocol

from iotdb_cluster.common.columns import Array, Column, RowBatch, TextColumn
from iotdb_cluster.common.errors import CallerError, OverBudget, Status
from iotdb_cluster.common.limits import KIB, MIB, QUERY_MEMORY_BYTES, SMALL_QUERY_BYTES, SMALL_QUERY_DIVISOR
from iotdb_cluster.runtime.cancellation import Abandoned, counter_lock, is_inline

QUERY_KEY, NODE_KEY, PROCESS_KEY = "query_memory_mb", "node_query_memory_mb", "node_memory_mb"
TENTATIVE_BYTES = 16 * MIB  # on a busy node, a query needs a grant to reserve more
UNCHARGED_BYTES = 4 * KIB  # smaller reservations are not counted, which keeps tiny queries fast
DROP_BYTES = 64 * MIB
COLUMN_OVERHEAD_BYTES = 300  # the Python objects of one column


class MemoryLimits(Protocol):
    """The node's limits on query memory. They are read at every use, so a reload applies to running queries."""

    query_memory_bytes: int
    node_query_memory_bytes: int


class MemoryShortage(CallerError):
    """The node is temporarily out of query memory. A query that can restart then queues for at least `needed_bytes`."""

    def __init__(self, message: str, key: str, needed_bytes: int) -> None:
        super().__init__(Status.WRITE_PROCESS_REJECT, f"{message}, or raise {key}")
        self.needed_bytes = needed_bytes


class NodeBudget:
    """The memory reserved by all queries of a node. `refusals` counts failed queries by the key of the limit.

    `shortages` counts reservations that did not fit for now. `headroom` returns how much the process may still grow.
    `on_drop` is called when a query ends and `DROP_BYTES` or more have been released since the previous call.
    `on_pressure` asks for freed memory to be returned to the system without delay. `running` is the number of calls
    of `MemoryAccount.run` in progress, and `steps` that of the completed ones.
    """

    def __init__(self) -> None:
        self.reserved_bytes = 0
        self.peak_bytes = 0
        self.refusals = {QUERY_KEY: 0, NODE_KEY: 0, PROCESS_KEY: 0}
        self.shortages = 0
        self.running = 0
        self.steps = 0
        self.headroom: Callable[[], float] = lambda: math.inf
        self.lock = counter_lock()
        self.on_drop: Callable[[], None] = lambda: None
        self.on_pressure: Callable[[], None] = lambda: None
        self._high_bytes = 0  # the highest total since the last `on_drop`

    def add(self, size: int) -> None:
        """Add `size` bytes, which may be negative, to the reserved total. The caller must hold `lock`."""
        self.reserved_bytes += size
        if self.reserved_bytes > self._high_bytes:
            self._high_bytes = self.reserved_bytes
            self.peak_bytes = max(self.peak_bytes, self.reserved_bytes)

    def report_drop(self) -> None:
        """Call `on_drop` if the reserved total has fallen by `DROP_BYTES` from its recent peak."""
        if self._high_bytes - self.reserved_bytes >= DROP_BYTES:
            self._high_bytes = self.reserved_bytes
            self.on_drop()


class MemoryAccount:
    """The memory reserved by one query on one node. It `is_tentative` while it has no grant and can restart."""

    __slots__ = ("_closed", "_engine_bytes", "_node", "is_tentative", "limits", "reserved_bytes")

    def __init__(self, node: NodeBudget, limits: MemoryLimits) -> None:
        self._node = node
        self.limits = limits
        self.reserved_bytes = self._engine_bytes = 0
        self.is_tentative = self._closed = False

    @property
    def used_bytes(self) -> int:
        return self.reserved_bytes + self._engine_bytes

    def set_engine_bytes(self, size: int) -> None:
        """Record the query's memory in DuckDB. It has its own limit, so it counts only towards the node's."""
        with self._node.lock:
            if not self._closed:
                self._node.add(size - self._engine_bytes)
                self._engine_bytes = size

    def run[T](self, work: Callable[..., T], *args: Any) -> T:
        """Call `work` on this thread and charge its reservations to this account."""
        node = self._node
        with node.lock:
            node.running += 1
        token = _current_account.set(self)
        try:
            return work(*args)
        except (CallerError, Abandoned) as error:
            # The error may wait in a reference cycle for the garbage collector; its frames must not keep the buffers.
            _clear_frames(error)
            raise
        finally:
            _current_account.reset(token)
            with node.lock:
                node.running -= 1
                node.steps += 1

    def change(self, size: int, purpose: str, *, is_allocated: bool = False) -> None:
        """Reserve `size` more bytes, or release them if it is negative. Raises CallerError if they do not fit.

        Memory that `is_allocated` already is checked only against the query's own limit.
        """
        node = self._node
        is_large = size >= MIB and self.reserved_bytes + size > TENTATIVE_BYTES
        headroom = node.headroom() if is_large else math.inf  # a system call, so not under the lock
        with node.lock:
            if self._closed:
                return
            if size > 0:
                self._check_query(size, purpose)
                if not is_allocated:
                    self._check_node(size, purpose, headroom)
            self.reserved_bytes += size
            node.add(size)

    def _check_query(self, size: int, purpose: str) -> None:
        """Raise if `size` more bytes exceed the limit for one query."""
        limit = self.limits.query_memory_bytes
        if self.reserved_bytes + size <= limit:
            return
        if is_inline():
            raise Abandoned  # the distributed path repeats the query, and counts the refusal
        self._node.refusals[QUERY_KEY] += 1
        raise OverBudget(
            f"the query needs more than {limit // MIB} MiB of memory for {purpose}: select fewer series or "
            f"a shorter time range, add a LIMIT, or raise {QUERY_KEY}",
        )

    def _check_node(self, size: int, purpose: str, headroom: float) -> None:
        """Raise if `size` more bytes exceed this query's share of the node's budget, or the process's headroom."""
        needed, other_queries_bytes = self.reserved_bytes + size, self._node.reserved_bytes - self.used_bytes
        available = limit = self.limits.node_query_memory_bytes
        if self.is_tentative and needed > TENTATIVE_BYTES and other_queries_bytes > limit // 4:
            available //= 2
        elif needed > SMALL_QUERY_BYTES:  # large queries must not lock out small ones
            available -= limit // SMALL_QUERY_DIVISOR
        if self._node.reserved_bytes + size > available:
            key, message = NODE_KEY, f"the node's queries together need more than {limit // MIB} MiB of memory"
        elif size > headroom:
            key, message = PROCESS_KEY, "the node is near its memory limit"
        else:
            return
        if is_inline():
            raise Abandoned
        self._node.shortages += 1
        message += f", and this query needs more for {purpose}: retry later, close unused result sets"
        raise MemoryShortage(message, key, needed)

    @property
    def available_bytes(self) -> int:
        """The maximum number of bytes that this query could use, given what other queries have reserved."""
        node_limit = self.limits.node_query_memory_bytes
        others = self._node.reserved_bytes - self.reserved_bytes
        return min(self.limits.query_memory_bytes, node_limit - node_limit // SMALL_QUERY_DIVISOR - others)

    def has_spare(self, size: int) -> bool:
        """Return whether `size` more bytes would leave most of the query's budget and half of the node's free."""
        return (
            self.reserved_bytes + size <= self.limits.query_memory_bytes // 4
            and self._node.reserved_bytes + size <= self.limits.node_query_memory_bytes // 2
        )

    def close(self) -> None:
        """Release all reservations; later changes are ignored."""
        with self._node.lock:
            self._closed = True
            self._node.add(-self.used_bytes)
            self.reserved_bytes = self._engine_bytes = 0
        self._node.report_drop()


def _clear_frames(error: BaseException) -> None:
    """Clear the local variables of the finished frames in an error's traceback, to free their buffers."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if frame.f_code.co_flags & inspect.CO_COROUTINE:
            return  # this coroutine still awaits the query; clearing its frame would close it
        with suppress(RuntimeError):  # the frame is still executing
            frame.clear()


_current_account: ContextVar[MemoryAccount | None] = ContextVar("query account", default=None)


class Reservation:
    """Bytes reserved in the current account. `purpose` completes "the query needs memory for ..." in a refusal.

    As a context manager it releases them at the end of the block.
    """

    __slots__ = ("_account", "_charged", "_purpose", "size")

    def __init__(self, purpose: str, size: int = 0) -> None:
        self._account: MemoryAccount | None = None
        self._purpose = purpose
        self.size = self._charged = 0
        if size:
            self.resize(size)

    def resize(self, size: int) -> None:
        """Set the reserved size in bytes. Raises CallerError, and keeps the previous size, if it does not fit."""
        charged = size if size > UNCHARGED_BYTES else 0
        if charged != self._charged:
            self._account = self._account or _current_account.get()
            if self._account is not None:
                self._account.change(charged - self._charged, self._purpose)
            self._charged = charged
        self.size = size

    def add(self, size: int) -> None:
        self.resize(self.size + size)

    def release(self) -> None:
        self.resize(0)

    def resize_if_spare(self, size: int) -> bool:
        """Resize the reservation of an optional buffer, unless memory is scarce. Return whether it was resized."""
        account = _current_account.get()
        if size > self.size and account is not None and not account.has_spare(size - self.size):
            return False
        self.resize(size)
        return True

    def __enter__(self) -> Reservation:
        return self

    def __exit__(self, *_: object) -> None:
        self.resize(0)


def scale_to_budget(amount: int) -> int:
    """Scale a batch size, chosen for the default budget, to the memory that the current query can still get."""
    account = _current_account.get()
    if account is None or (available := account.available_bytes) >= QUERY_MEMORY_BYTES:
        return amount
    return max(1, amount * max(available, MIB) // QUERY_MEMORY_BYTES)


def column_bytes(column: Column) -> int:
    return column.values.nbytes + len(column) + COLUMN_OVERHEAD_BYTES


def batch_bytes(rows: RowBatch | None) -> int:
    return 0 if rows is None else rows.nbytes + len(rows.columns) * (len(rows) + COLUMN_OVERHEAD_BYTES)


def take_within_budget(column: Column, index: Array, purpose: str) -> Column:
    """Return `column[index]`, first checking the budget, because an index that repeats long strings can exceed it."""
    if not isinstance(column.values, TextColumn):
        return column[index]
    with Reservation(purpose, int(column.values.lengths[index].sum())):
        return column[index]


def is_over_budget(error: CallerError) -> bool:
    """Return whether a query exceeded its own memory limit."""
    return isinstance(error, OverBudget)


def shortage_key(error: CallerError) -> str | None:
    """Return the configuration key that a `MemoryShortage` names, or None for other errors.

    The key is parsed from the message, because an error from another node does not keep its class.
    """
    key = error.message.rpartition(", or raise ")[2]
    return key if error.code is Status.WRITE_PROCESS_REJECT and key in (NODE_KEY, PROCESS_KEY) else None
