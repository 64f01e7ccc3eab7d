"""Combines concurrent small calls, so that the cost per call falls as the number of clients grows.

Writes can be combined if they have the same key, such as a data group. A call has a write for one or more keys.
`GroupCommit` starts the calls of all keys in common rounds, and the writes of a round that have the same key are
performed as one. A call returns as soon as its own writes are done.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from operator import attrgetter
from typing import NamedTuple

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.runtime.group_commit import GroupCommit
from iotdb_cluster.runtime.held_writes import held_ns

GATHER_ROUNDS = 1  # clients send their next call soon after the response


class StartPolicy(Enum):
    """The policy for how long a write waits to be combined with concurrent writes.

    A call waits for a group commit round in at most one of its stages.
    """

    NOW = "immediately"
    TURN = "with the other calls of this turn of the event loop"
    ROUND = "immediately if there are no other calls, otherwise with the next round"


class WriteSize(NamedTuple):
    """The size of a write."""

    bytes: int
    blocks: int


@dataclass(slots=True)
class _Call[K: Hashable, T, R]:
    writes: Sequence[tuple[K, T, WriteSize]]
    deadline: Deadline
    results: list[asyncio.Future[R]]


@dataclass(slots=True)
class _Batch[T, R]:
    """The writes with the same key that are combined into one."""

    items: list[T] = field(default_factory=list)
    deadlines: list[Deadline] = field(default_factory=list)
    results: list[asyncio.Future[R]] = field(default_factory=list)
    bytes: int = 0
    blocks: int = 0


class WriteBatcher[K: Hashable, T, R]:
    """Combines concurrent writes that have the same key.

    `write(key, items, deadline)` performs a combined write and returns a result per item.
    """

    def __init__(
        self,
        node: NodeContext,
        write: Callable[[K, Sequence[T], Deadline], Awaitable[Sequence[R]]],
        load_max: WriteSize,
        describe: Callable[[K], str],
    ) -> None:
        """Create the batcher. `load_max` limits a combined write, and `describe` names one in the slow call log."""
        self._node = node
        self._write = write
        self._load_max = load_max
        self._describe = describe
        self._loop = asyncio.get_running_loop()
        self._turn: list[_Call[K, T, R]] = []
        self.in_progress = 0  # number of running combined writes
        self._rounds: GroupCommit[_Call[K, T, R]] = GroupCommit(
            node.world.clock.monotonic_ms,
            self._start,
            load_max.bytes,
            lambda: GATHER_ROUNDS,
            merges=True,
        )

    async def submit(
        self, writes: Sequence[tuple[K, T, WriteSize]], deadline: Deadline, start: StartPolicy = StartPolicy.ROUND
    ) -> Sequence[R]:
        """Perform one call's writes, each a (key, item, size), combined with those of other calls.

        Returns a result per write. A large call does not wait for others.
        """
        size = blocks = 0
        for _, _, load in writes:
            size += load.bytes
            blocks += load.blocks
        if start is StartPolicy.NOW or size > self._load_max.bytes or blocks > self._load_max.blocks:
            return await self.write_now(writes, deadline)
        if held_ns():  # the writes that it has waited for arrive in this turn
            start = StartPolicy.TURN
        joined = self._rounds.start_alone() if start is StartPolicy.ROUND else None
        try:
            if joined is not None:
                return await self.write_now(writes, deadline)
            results = [self._loop.create_future() for _ in writes]
            call = _Call(writes, deadline, results)
            if start is StartPolicy.ROUND:
                joined = self._rounds.enqueue(call, size)
            else:
                if not self._turn:
                    self._loop.call_soon(self._end_turn)
                self._turn.append(call)
            return [await results[0]] if len(results) == 1 else await asyncio.gather(*results)
        finally:
            if joined is not None:
                self._rounds.finish(joined)

    async def write_now(self, writes: Sequence[tuple[K, T, WriteSize]], deadline: Deadline) -> Sequence[R]:
        """Perform the writes of one call without waiting for other calls."""
        if len(writes) == 1:
            key, item, _ = writes[0]
            return await self._write(key, [item], deadline)
        by_key = await asyncio.gather(*(self._write(key, [item], deadline) for key, item, _ in writes))
        return [results[0] for results in by_key]

    def _end_turn(self) -> None:
        calls, self._turn = self._turn, []
        self._start(calls)

    def _start(self, calls: list[_Call[K, T, R]]) -> None:
        bytes_max, blocks_max = self._load_max
        batches: dict[K, _Batch[T, R]] = {}
        for call in calls:
            for (key, item, load), result in zip(call.writes, call.results, strict=True):
                if result.done():  # cancelled, for example because the node stops
                    continue
                batch = batches.get(key)
                if batch is None or batch.bytes + load.bytes > bytes_max or batch.blocks + load.blocks > blocks_max:
                    batch = batches[key] = _Batch()
                    self.in_progress += 1
                    self._node.tasks.start(self._write_batch(key, batch), "writes")  # runs once the batch is complete
                batch.items.append(item)
                batch.deadlines.append(call.deadline)
                batch.results.append(result)
                batch.bytes += load.bytes
                batch.blocks += load.blocks

    async def _write_batch(self, key: K, batch: _Batch[T, R]) -> None:
        latest = max(batch.deadlines, key=attrgetter("at_ms"))  # a call that is short of time must not fail the others
        began_ms = latest.elapsed_ms
        try:
            results = await self._write(key, batch.items, latest)
            if len(results) > 1:
                reason, waited_ms = self._describe(key), latest.elapsed_ms - began_ms
                for deadline in batch.deadlines:
                    if deadline is not latest:
                        deadline.waits.add(reason, waited_ms)
            for future, result in zip(batch.results, results, strict=True):
                if not future.done():
                    future.set_result(result)
        except Exception as error:  # each caller reports it as its own
            for future in batch.results:
                if not future.done():
                    future.set_exception(error)
        finally:
            self.in_progress -= 1
            for future in batch.results:
                future.cancel()  # only has an effect if this task was cancelled because the node stops
