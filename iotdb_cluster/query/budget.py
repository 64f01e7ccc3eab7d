"""Memory budgets of queries, in bytes.

A node has one `NodeBudget`. Each query, and each read that the node serves for a query, has an `Account` in it. Code
that runs in `Account.run` makes a `Reservation` before it allocates memory that grows with the data. Closing the
account releases all its reservations, so operators need no cleanup for errors and cancellation.

Without an account (tests, tools) nothing is limited.
"""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Protocol, TypeVar

from iotdb_cluster.common.columns import Array, Column, RowBatch, TextColumn
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import KIB, MIB, QUERY_MEMORY_BYTES, SMALL_QUERY_BYTES, SMALL_QUERY_PART
from iotdb_cluster.runtime.cancellation import Abandoned, counter_lock, is_inline

T = TypeVar("T")

QUERY_KEY, NODE_KEY = "query_memory_mb", "node_query_memory_mb"
UNCHARGED_BYTES = 4 * KIB  # smaller reservations are not counted, which keeps tiny queries fast
DROP_BYTES = 64 * MIB
COLUMN_OVERHEAD_BYTES = 300  # the Python objects of one column


class Limits(Protocol):
    """The node's settings. They are read at every use, so a reload applies to running queries."""

    query_memory_bytes: int
    node_query_memory_bytes: int


class NodeBudget:
    """The memory reserved by all queries of a node. `refusals` counts by the key whose limit was reached.

    `on_drop` is called when a query ends and `DROP_BYTES` or more have been released since the previous call.
    """

    def __init__(self) -> None:
        self.reserved_bytes = 0
        self.peak_bytes = 0
        self.refusals = {QUERY_KEY: 0, NODE_KEY: 0}
        self.lock = counter_lock()
        self.on_drop: Callable[[], None] = lambda: None
        self._high_bytes = 0  # since the last `on_drop`

    def add(self, size: int) -> None:
        """Change the total; the caller holds `lock`."""
        self.reserved_bytes += size
        if self.reserved_bytes > self._high_bytes:
            self._high_bytes = self.reserved_bytes
            self.peak_bytes = max(self.peak_bytes, self.reserved_bytes)

    def report_drop(self) -> None:
        if self._high_bytes - self.reserved_bytes >= DROP_BYTES:
            self._high_bytes = self.reserved_bytes
            self.on_drop()


class Account:
    """The memory reserved by one query on one node."""

    __slots__ = ("_closed", "_node", "limits", "reserved_bytes")

    def __init__(self, node: NodeBudget, limits: Limits) -> None:
        self._node = node
        self.limits = limits
        self.reserved_bytes = 0
        self._closed = False

    def run(self, work: Callable[..., T], *args: Any) -> T:
        """Call `work` on this thread and charge its reservations to this account."""
        token = _current.set(self)
        try:
            return work(*args)
        except (CallerError, Abandoned) as error:
            # The error may wait in a reference cycle for the garbage collector; its frames must not keep the buffers.
            _clear_frames(error)
            raise
        finally:
            _current.reset(token)

    def change(self, size: int, purpose: str) -> None:
        """Reserve `size` more bytes, or release them if it is negative. Raises CallerError if they do not fit."""
        node = self._node
        with node.lock:
            if self._closed:
                return
            if size > 0:
                self._check(size, purpose)
            self.reserved_bytes += size
            node.add(size)

    def _check(self, size: int, purpose: str) -> None:
        needed, query_limit = self.reserved_bytes + size, self.limits.query_memory_bytes
        available = node_limit = self.limits.node_query_memory_bytes
        if needed > SMALL_QUERY_BYTES:  # large queries must not lock out small ones
            available -= node_limit // SMALL_QUERY_PART
        if needed > query_limit:
            key, status = QUERY_KEY, Status.QUERY_PROCESS_ERROR
            text = (
                f"the query needs more than {query_limit // MIB} MiB of memory for {purpose}: select fewer series or "
                f"a shorter time range, add a LIMIT, or raise {QUERY_KEY}"
            )
        elif self._node.reserved_bytes + size > available:
            key, status = NODE_KEY, Status.WRITE_PROCESS_REJECT  # the retryable status for a node short of memory
            text = (
                f"the node's queries together need more than {node_limit // MIB} MiB of memory, and this one needs "
                f"more for {purpose}: retry later, close unused result sets, or raise {NODE_KEY}"
            )
        else:
            return
        if is_inline():
            raise Abandoned  # the distributed path repeats the query, and counts the refusal
        self._node.refusals[key] += 1
        raise CallerError(status, text)

    @property
    def available_bytes(self) -> int:
        """The most that this query could use, given what other queries have reserved."""
        node_limit = self.limits.node_query_memory_bytes
        others = self._node.reserved_bytes - self.reserved_bytes
        return min(self.limits.query_memory_bytes, node_limit - node_limit // SMALL_QUERY_PART - others)

    def has_spare(self, size: int) -> bool:
        """Return whether `size` more bytes leave most of both budgets free."""
        return (
            self.reserved_bytes + size <= self.limits.query_memory_bytes // 4
            and self._node.reserved_bytes + size <= self.limits.node_query_memory_bytes // 2
        )

    def close(self) -> None:
        """Release all reservations; later changes are ignored."""
        with self._node.lock:
            self._closed = True
            self._node.add(-self.reserved_bytes)
            self.reserved_bytes = 0
        self._node.report_drop()


def _clear_frames(error: BaseException) -> None:
    """Drop the local variables of the steps that the error has ended."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if frame.f_code.co_flags & inspect.CO_COROUTINE:
            return  # it threw the error into the steps and awaits the outcome; clearing its frame would close it
        with suppress(RuntimeError):  # the frame is still executing
            frame.clear()


_current: ContextVar[Account | None] = ContextVar("query account", default=None)


class Reservation:
    """Bytes reserved in the current account. `purpose` completes "the query needs memory for ..." in a refusal.

    As a context manager it releases them at the end of the block.
    """

    __slots__ = ("_account", "_charged", "_purpose", "size")

    def __init__(self, purpose: str, size: int = 0) -> None:
        self._account: Account | None = None
        self._purpose = purpose
        self.size = self._charged = 0
        if size:
            self.resize(size)

    def resize(self, size: int) -> None:
        """Raises CallerError, and keeps the previous size, if the new one does not fit."""
        charged = size if size > UNCHARGED_BYTES else 0
        if charged != self._charged:
            self._account = self._account or _current.get()
            if self._account is not None:
                self._account.change(charged - self._charged, self._purpose)
            self._charged = charged
        self.size = size

    def add(self, size: int) -> None:
        self.resize(self.size + size)

    def release(self) -> None:
        self.resize(0)

    def resize_if_spare(self, size: int) -> bool:
        """Resize for a buffer that only saves time, unless memory is scarce. Return whether it was resized."""
        account = _current.get()
        if size > self.size and account is not None and not account.has_spare(size - self.size):
            return False
        self.resize(size)
        return True

    def __enter__(self) -> Reservation:
        return self

    def __exit__(self, *_: object) -> None:
        self.resize(0)


def scaled(amount: int) -> int:
    """Scale a batch size, chosen for the default budget, to the memory that the current query can still get."""
    account = _current.get()
    if account is None or (available := account.available_bytes) >= QUERY_MEMORY_BYTES:
        return amount
    return max(1, amount * max(available, MIB) // QUERY_MEMORY_BYTES)


def column_bytes(column: Column) -> int:
    return column.values.nbytes + len(column) + COLUMN_OVERHEAD_BYTES


def batch_bytes(rows: RowBatch | None) -> int:
    return 0 if rows is None else rows.nbytes + len(rows.columns) * (len(rows) + COLUMN_OVERHEAD_BYTES)


def repeated(column: Column, index: Array, purpose: str) -> Column:
    """Return `column[index]` for an index that may repeat cells; a long string can then exceed the budget."""
    if not isinstance(column.values, TextColumn):
        return column[index]
    with Reservation(purpose, int(column.values.lengths[index].sum())):
        return column[index]


def is_over_budget(error: CallerError) -> bool:
    """Return whether a query was refused for its size. Only the message tells, since any node may have refused it."""
    return error.message.endswith(f"or raise {QUERY_KEY}")
