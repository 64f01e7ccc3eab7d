"""Retires the empty partitions and removes the expired devices of one database. See docs/design/cleanup.md."""

from __future__ import annotations

import logging
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, compress
from typing import NamedTuple

import numpy as np

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport.messages import EMPTY_SHARDS, LIVE_HASHES, ShardsRequest
from iotdb_cluster.common.columns import Array
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.data.bodies import EntryBody
from iotdb_cluster.data.cleanup_entries import (
    HASH,
    BeginCleanup,
    CloseShards,
    EndCleanup,
    MarkShards,
    RemoveDevices,
    ShardAddress,
    contains_each,
    hash_devices,
)
from iotdb_cluster.data.entries import EntryHeader
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.data.state import DatabaseState
from iotdb_cluster.runtime.job_activity import note_progress
from iotdb_cluster.runtime.tasks import gather_all
from iotdb_cluster.runtime.turns import paced_batches
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.schema import SchemaView

logger = logging.getLogger(__name__)

SHARDS_PER_STEP = 250  # per call or log entry, which then takes a few milliseconds of the event loop
DEVICES_PER_ENTRY, ENTRY_CHARS_MAX = 500, 256 * KIB
LOCKED_STEPS_IN_FLIGHT = 16  # while devices are locked; one per round trip outlasts the lock on a busy cluster
STEP_TIMEOUT_MS = 5_000
CENSUS_TIMEOUT_MS = 60_000  # for reading the shards of one step
DEVICE_LOCK_SHARE = 0.3  # share of the write timeout for which writes to locked devices may wait
FIRST_PARTITIONS = 2  # read by the first step of a search for devices; the newest one may have just begun
PARTITIONS_GROWTH = 8  # from step to step
NO_HASHES: Array = np.empty(0, HASH)


class DeviceCensus(NamedTuple):
    """The sorted hashes of the devices that a search has found with points, and without any."""

    live: Array
    expired: Array


class RemovalPolicy(NamedTuple):
    """Selects the devices that may be removed once they have no points.

    `has_ttl` is None if all devices have a TTL.
    """

    with_attributes: bool
    has_ttl: Callable[[str], bool] | None

    def _pages(self, tree: SchemaView) -> Iterator[Sequence[str]]:
        for page in tree.device_pages(with_labels=self.with_attributes):
            yield page if self.has_ttl is None else list(filter(self.has_ttl, page))

    def hashes(self, tree: SchemaView) -> Array:
        """Return the sorted hashes of the devices that the policy allows to be removed."""
        return np.unique(np.concatenate([hash_devices(page) for page in self._pages(tree)]))

    def batches(self, tree: SchemaView, hashes: Array) -> list[list[str]]:
        """Return the removable devices whose hash is in the sorted `hashes`, in batches that fit a log entry."""
        devices: list[str] = []
        longest = 1
        for page in self._pages(tree):
            selected = list(compress(page, contains_each(hashes, hash_devices(page))))
            longest = max([longest, *map(len, selected)])
            devices += selected
        step = min(DEVICES_PER_ENTRY, ENTRY_CHARS_MAX // longest)
        return [devices[start : start + step] for start in range(0, len(devices), step)]


class DatabaseCleanup:
    """The cleanup steps for a database whose schema slot is in `group`.

    A step that raises CallerError can be repeated.
    """

    def __init__(self, node: NodeContext, group: int, database: int) -> None:
        self._node = node
        self._group = group
        self._database_id = database
        self.is_incomplete = False  # some work was left for the next search

    @property
    def state(self) -> DatabaseState:
        """The database in this node's replica, which a snapshot or a slot move can replace at any time."""
        state = self._node.machines[self._group].data.schemas().get(self._database_id)
        if state is None:
            raise NotReady(f"the schema of database {self._database_id} was moved or dropped")
        return state

    async def _propose_at_schema_slot[Outcome](self, body: EntryBody[Outcome]) -> Outcome:
        slot = self.state.slot
        epoch = self._node.machines[self._group].data.slot_epoch(slot)
        return await self.propose(self._group, body, slot, epoch)

    async def propose[Outcome](self, group: int, body: EntryBody[Outcome], slot: int = 0, epoch: int = 0) -> Outcome:
        header = EntryHeader(NO_REQUEST, self._database_id, slot, epoch)
        outcome = await self._node.proposals.propose_body(group, header, body, self._node.deadline(STEP_TIMEOUT_MS))
        note_progress()
        return outcome

    def _requests(self, keys: Iterable[int]) -> Iterator[ShardsRequest]:
        """Yield requests that cover the given shards, each for one owner and at most `SHARDS_PER_STEP` shards."""
        directory, pending = self.state.directory, dict[int, list[tuple[int, int, int]]]()
        for key, slot in [(key, directory[key].slot) for key in keys]:
            owner, epoch = self._node.meta.state.owner_of_slot(slot)
            pending.setdefault(owner.id, []).append((key, slot, epoch))
            if len(pending[owner.id]) == SHARDS_PER_STEP:
                yield ShardsRequest(owner.id, self._database_id, pending.pop(owner.id))
        yield from (ShardsRequest(owner, self._database_id, shards) for owner, shards in pending.items())

    async def _find_empty_shards(self, request: ShardsRequest, timeout_ms: float) -> list[int]:
        return await self._node.send_to_leader(request.group, EMPTY_SHARDS, request, self._node.deadline(timeout_ms))

    async def retire_partitions(self) -> int:
        """Retire all partitions without points, and return their number."""
        empty: set[int] = set()
        for request in self._requests(self.state.directory):
            empty.update(await self._find_empty_shards(request, CENSUS_TIMEOUT_MS))
            note_progress()
        candidates, retired = list(filter(empty.__contains__, self.state.partitions())), 0
        for start in range(0, len(candidates), SHARDS_PER_STEP):
            state, step = self.state, candidates[start : start + SHARDS_PER_STEP]
            if partitions := tuple(partition for partition in step if empty.issuperset(state.shards_of(partition))):
                await self._propose_at_schema_slot(BeginCleanup(state.last_cleanup + 1, partitions))
                retired += await self.finish()
        return retired

    async def finish(self) -> int:
        """End the open cleanup, whichever leader began it. Return the number of retired partitions."""
        state, closed = self.state, list[int]()
        if (cleanup := state.cleanup) is None:
            return 0
        for request in self._requests(chain.from_iterable(map(state.shards_of, cleanup.partitions))):
            shards = _addresses(request)
            await self.propose(request.group, MarkShards(cleanup.number, shards))
            try:
                empty = await self._find_empty_shards(request, STEP_TIMEOUT_MS)
            except CallerError as error:  # a corrupt shard or busy workers must not keep the partitions locked
                logger.info("database %d keeps shards that cannot be read now: %s", self._database_id, error.message)
                empty, self.is_incomplete = [], True
            closed += await self.propose(request.group, CloseShards(cleanup.number, shards, tuple(empty)))
        return await self._propose_at_schema_slot(EndCleanup(cleanup.number, tuple(closed)))

    async def _without_points(
        self, hashes: Array, keys: Iterable[int], timeout_ms: Callable[[], float], in_flight: int = 1
    ) -> Array:
        """Filter device hashes, keeping the devices that have no points in any of these shards."""
        node = self._node
        async for requests in paced_batches(self._requests(keys), in_flight):
            if not len(hashes):
                break
            deadline = node.deadline(timeout_ms())
            calls = (node.send_to_leader(request.group, LIVE_HASHES, request, deadline) for request in requests)
            for live in await gather_all(calls):
                hashes = hashes[~await node.world.workers.run(contains_each, np.frombuffer(live, HASH), hashes)]
            note_progress()
        return hashes

    def _latest_partitions_first(self) -> list[int]:
        """Return the partitions from the current one backward, and then those that wrong clocks have opened ahead."""
        partitions = self.state.partitions()
        current = self._node.partition_at(self._node.world.clock.wall_ms())
        begun = bisect_right(partitions, current)
        return [*reversed(partitions[:begun]), *partitions[begun:]]

    async def expired_devices(self, policy: RemovalPolicy, known_live: Array, count_min: float) -> DeviceCensus:
        """Search for removable devices without points, among those whose hash is not in the sorted `known_live`.

        The latest partitions usually have most devices, so they come first. The search ends without expired devices as
        soon as fewer than `count_min` are left.
        """
        workers = self._node.world.workers
        removable = await workers.run(policy.hashes, self.state.tree.snapshot(), pool=Pool.LONG)
        unseen = removable[~await workers.run(contains_each, known_live, removable)]
        partitions = self._latest_partitions_first()
        step = FIRST_PARTITIONS
        while partitions and len(unseen) >= count_min:
            keys = chain.from_iterable(map(self.state.shards_of, partitions[:step]))
            unseen = await self._without_points(unseen, keys, lambda: CENSUS_TIMEOUT_MS)
            partitions = partitions[step:]
            step *= PARTITIONS_GROWTH
        live = removable[~await workers.run(contains_each, unseen, removable)]
        return DeviceCensus(live, unseen if len(unseen) >= count_min else NO_HASHES)

    async def remove_devices(self, policy: RemovalPolicy, hashes: Array) -> int:
        """Remove the devices with these sorted hashes that still have no points. Return their number."""
        node, removed = self._node, 0
        batches = await node.world.workers.run(policy.batches, self.state.tree.snapshot(), hashes, pool=Pool.LONG)
        begin = BeginCleanup(self.state.last_cleanup + 1, devices=hashes.tobytes())
        await self._propose_at_schema_slot(begin)
        if self.state.cleanup != begin:
            raise NotReady("the schema slot has another leader")
        floor, lock_deadline = self.state.epoch, node.deadline(DEVICE_LOCK_SHARE * node.settings.write_timeout_ms)
        async for requests in paced_batches(self._requests(self.state.directory), LOCKED_STEPS_IN_FLIGHT):
            await gather_all(
                self.propose(request.group, MarkShards(begin.number, _addresses(request), floor))
                for request in requests
            )
        newest_first = sorted(self.state.directory, key=key_partition, reverse=True)
        hashes = await self._without_points(hashes, newest_first, lambda: lock_deadline.left_ms, LOCKED_STEPS_IN_FLIGHT)

        async def remove(batch: list[str]) -> int:
            devices = tuple(compress(batch, contains_each(hashes, hash_devices(batch))))
            return await self._propose_at_schema_slot(RemoveDevices(begin.number, devices, policy.with_attributes))

        async for together in paced_batches(batches, LOCKED_STEPS_IN_FLIGHT):
            if lock_deadline.passed:
                self.is_incomplete = True
                break
            removed += sum(await gather_all(map(remove, together)))
        await self.finish()
        return removed


def _addresses(request: ShardsRequest) -> tuple[ShardAddress, ...]:
    return tuple(ShardAddress(*shard) for shard in request.shards)
