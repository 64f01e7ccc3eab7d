"""Combines concurrent small writes, so that the cost per write falls as the number of clients grows.

A write starts at once if its lane is idle. Those that arrive meanwhile wait for it, and are then performed together.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Sequence
from dataclasses import dataclass, field
from typing import Generic, NamedTuple, TypeVar

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline

WAIT_MS_MAX = 10.0  # for the write in progress, which may be waiting for a lost leader
K = TypeVar("K", bound=Hashable)
T = TypeVar("T")
R = TypeVar("R")


class Load(NamedTuple):
    """The size of a write."""

    bytes: int
    blocks: int


@dataclass(slots=True)
class _Lane(Generic[T, R]):
    running: int = 0
    waiting: list[tuple[T, Deadline, asyncio.Future[R]]] = field(default_factory=list)
    bytes: int = 0  # of those that wait
    blocks: int = 0
    timer: asyncio.TimerHandle | None = None


class Lanes(Generic[K, T, R]):
    """A lane for each key that has a write in progress. `write(key, items, deadline)` returns a result per item."""

    def __init__(
        self,
        node: NodeContext,
        write: Callable[[K, Sequence[T], Deadline], Awaitable[Sequence[R]]],
        load_max: Load,
        describe: Callable[[K], str],
    ) -> None:
        """`load_max` bounds what is combined. `describe` names a combined write in the log of slow calls."""
        self._node = node
        self._write = write
        self._load_max = load_max
        self._describe = describe
        self._lanes: dict[K, _Lane[T, R]] = {}

    async def submit(self, key: K, item: T, load: Load, deadline: Deadline) -> R:
        """Write an item and return its result. A large one gains nothing by waiting, and bypasses the lane."""
        bytes_max, blocks_max = self._load_max
        if load.bytes > bytes_max or load.blocks > blocks_max:
            return (await self._write(key, [item], deadline))[0]
        lane = self._lanes.get(key)
        if lane is None:
            lane = self._lanes[key] = _Lane(running=1)
            try:
                return (await self._write(key, [item], deadline))[0]
            finally:
                self._ended(key, lane)
        if lane.bytes + load.bytes > bytes_max or lane.blocks + load.blocks > blocks_max:
            self._start(key, lane)
        result: asyncio.Future[R] = asyncio.Future()
        lane.waiting.append((item, deadline, result))
        lane.bytes += load.bytes
        lane.blocks += load.blocks
        if lane.timer is None:
            lane.timer = asyncio.get_running_loop().call_later(WAIT_MS_MAX / 1000, self._start, key, lane)
        return await result

    def _ended(self, key: K, lane: _Lane[T, R]) -> None:
        lane.running -= 1
        if lane.running:
            return
        if lane.waiting:
            self._start(key, lane)
        else:
            del self._lanes[key]

    def _start(self, key: K, lane: _Lane[T, R]) -> None:
        """Start one write for all that wait."""
        calls, lane.waiting = lane.waiting, []
        lane.bytes = lane.blocks = 0
        if lane.timer is not None:
            lane.timer.cancel()
            lane.timer = None
        lane.running += 1
        self._node.tasks.start(self._write_together(key, lane, *zip(*calls, strict=True)))

    async def _write_together(
        self,
        key: K,
        lane: _Lane[T, R],
        items: Sequence[T],
        deadlines: Sequence[Deadline],
        futures: Sequence[asyncio.Future[R]],
    ) -> None:
        first = deadlines[0]  # the others have at most `WAIT_MS_MAX` more
        began_ms = first.elapsed_ms
        try:
            results = await self._write(key, items, first)
            reason, waited_ms = self._describe(key), first.elapsed_ms - began_ms
            for deadline, future, result in zip(deadlines, futures, results, strict=True):
                if deadline is not first:
                    deadline.waits.add(reason, waited_ms)
                if not future.done():
                    future.set_result(result)
        except Exception as error:  # each caller reports it as its own
            for future in futures:
                if not future.done():
                    future.set_exception(error)
        finally:
            for future in futures:
                future.cancel()  # only has an effect if this task was cancelled because the node stops
            self._ended(key, lane)
