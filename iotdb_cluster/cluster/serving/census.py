"""Reports, on the leader of a data group, which of its shards and devices have points, and what has changed.

Cleanup deletes on all replicas what is reported as having no points, so every voter must confirm that.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import accumulate
from operator import methodcaller

import numpy as np

from iotdb_cluster.cluster.replicas import (
    NodeContext,
    ReplicaComparison,
    barrier_at_leader,
    caught_up_replica,
    leader_replica,
)
from iotdb_cluster.cluster.serving.points import read_error
from iotdb_cluster.cluster.transport import (
    CHECK_TRACKERS,
    READ_TRACKER,
    REPLICA_EMPTY_SHARDS,
    REPLICA_LIVE_HASHES,
    CheckTrackers,
    Deadline,
    ReadTracker,
    ReplicaCensus,
    TrackerResponse,
    encode_body,
)
from iotdb_cluster.cluster.transport.messages import (
    DELETIONS,
    EMPTY_SHARDS,
    LIVE_DEVICES,
    LIVE_HASHES,
    ConfirmedIndex,
    DevicePage,
    FindLiveDevices,
    GroupRequest,
    LastDeletions,
    ShardsRequest,
)
from iotdb_cluster.common.errors import SystemFault
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.packing import Buffer
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.data.cleanup_entries import HASH, hash_devices
from iotdb_cluster.query.budget import MemoryAccount, Reservation
from iotdb_cluster.query.metadata.table_listing import join_lines
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.storage import ShardId, ShardReader
from iotdb_cluster.storage.read.live_devices import has_many_devices, is_empty, live_devices
from iotdb_cluster.storage.rows.device_names import sorted_union
from iotdb_cluster.tables.layout import ROW_MARKER

REFERENCE_BYTES = 80  # memory per device in the sets and lists of a search, excluding its name
UNMERGED_BATCHES_MAX = 512
PAGE_DEVICES_MAX, PAGE_CHARS = 100_000, 8 << 20  # limits of a response; each further page repeats the search


class CensusServing:
    """Serves the calls that find a group's empty shards, its devices with points, and its latest changes."""

    def __init__(self, node: NodeContext, comparison: ReplicaComparison) -> None:
        self._node = node
        self._comparison = comparison
        node.calls.serve(DELETIONS, self._deletions)
        node.calls.serve(EMPTY_SHARDS, self._empty_shards)
        node.calls.serve(LIVE_HASHES, self._live_hashes)
        node.calls.serve(REPLICA_EMPTY_SHARDS, self._replica_empty_shards)
        node.calls.serve(REPLICA_LIVE_HASHES, self._replica_live_hashes)
        node.calls.serve(LIVE_DEVICES, self._live_devices)
        node.calls.serve(READ_TRACKER, self._read_tracker)
        node.calls.serve(CHECK_TRACKERS, self._check_trackers)

    async def _read_tracker(self, request: ReadTracker, deadline: Deadline) -> TrackerResponse:
        await barrier_at_leader(self._node.driver, request.group, "strong", deadline)
        data = self._node.machines[request.group].data
        tracker = data.tracker(request.view)
        return TrackerResponse(None if tracker is None else tracker.summary(), data.is_receiving)

    async def _check_trackers(self, request: CheckTrackers, deadline: Deadline) -> list[int]:
        await barrier_at_leader(self._node.driver, request.group, "strong", deadline)
        data = self._node.machines[request.group].data
        if data.is_receiving:
            return list(request.claims)
        trackers = ((view, claim, data.tracker(view)) for view, claim in request.claims.items())
        return [view for view, claim, tracker in trackers if tracker is None or tracker.has_changed_since(claim)]

    async def _deletions(self, request: GroupRequest, _: Deadline) -> LastDeletions:
        group = leader_replica(self._node.driver, request.group)
        return LastDeletions(group.raw.term, self._node.machines[group.id].data.last_deletions)

    async def _empty_shards(self, request: ShardsRequest, deadline: Deadline) -> list[int]:
        """Return the keys of the shards that are empty on every voter."""
        group = await barrier_at_leader(self._node.driver, request.group, "strong", deadline)
        position = ConfirmedIndex(group.generation, group.applied)
        empty = await self._read(request, partial(_empty_keys, request))
        if not empty:
            return []
        empty_keys = set(empty)
        shards = [shard for shard in request.shards if shard[0] in empty_keys]
        census = ReplicaCensus(request.group, request.database_id, shards, position)
        responses = await self._comparison.ask_followers(group, REPLICA_EMPTY_SHARDS, census, deadline)
        agreed = set(empty).intersection(*responses)
        if agreed != empty_keys:  # usually an insert has just filled the shards that it had opened, here too
            filled = [shard for shard in shards if shard[0] not in agreed]
            recount = ReplicaCensus(request.group, request.database_id, filled, position)
            disputed = await self._read(recount, partial(_empty_keys, recount))
            self._comparison.suspect(group.id, (ShardId(request.database_id, key) for key in disputed))
        return sorted(agreed)

    async def _live_hashes(self, request: ShardsRequest, deadline: Deadline) -> Buffer:
        """Return the hashes of the devices that have points on any voter."""
        group = await barrier_at_leader(self._node.driver, request.group, "strong", deadline)
        position = ConfirmedIndex(group.generation, group.applied)
        census = ReplicaCensus(request.group, request.database_id, request.shards, position)
        responses = await self._comparison.ask_followers(group, REPLICA_LIVE_HASHES, census, deadline)
        local = await self._read(request, _hashes)
        live = await self._node.world.workers.run(_united_hashes, [local, *responses]) if responses else local
        if len(live) > len(local):
            self._comparison.suspect(group.id, (ShardId(request.database_id, key) for key, _, _ in request.shards))
        return live

    async def _replica_empty_shards(self, request: ReplicaCensus, deadline: Deadline) -> list[int]:
        await caught_up_replica(self._node, request.group, request.position, deadline)
        return await self._read(request, partial(_empty_keys, request))

    async def _replica_live_hashes(self, request: ReplicaCensus, deadline: Deadline) -> Buffer:
        await caught_up_replica(self._node, request.group, request.position, deadline)
        return await self._read(request, _hashes)

    async def _live_devices(self, request: FindLiveDevices, deadline: Deadline) -> Buffer:
        node = self._node
        await barrier_at_leader(node.driver, request.group, request.consistency, deadline, node.settings.read_lag_max)
        account = MemoryAccount(node.query_budget, node.settings)
        try:
            return await self._read(request, partial(account.run, _page, request))
        finally:
            account.close()

    async def _read[T](self, request: ShardsRequest, compute: Callable[[Mapping[int, ShardReader]], T]) -> T:
        """Call `compute` on a worker, with the readers of this replica's open shards by key."""
        node = self._node
        data = node.machines[request.group].data
        try:
            with ExitStack() as pins:
                readers = data.readers(request.database_id, request.shards, INT64_MAX, pins)
                return await node.world.workers.run(compute, readers, pool=Pool.LONG)
        except SystemFault as error:
            raise read_error(node, request.group, error) from None


def _empty_keys(request: ShardsRequest, readers: Mapping[int, ShardReader]) -> list[int]:
    return [key for key, _, _ in request.shards if key not in readers or is_empty(readers[key])]


def _united_hashes(parts: Sequence[Buffer]) -> bytes:
    return np.unique(np.concatenate([np.frombuffer(part, HASH) for part in parts])).tobytes()


def _hashes(readers: Mapping[int, ShardReader]) -> bytes:
    batches = [np.empty(0, HASH)]
    for devices in live_devices(list(readers.values())):
        batches.append(hash_devices(devices))
        if len(batches) > UNMERGED_BATCHES_MAX:
            batches = [np.unique(np.concatenate(batches))]
    return np.unique(np.concatenate(batches)).tobytes()


def _page(request: FindLiveDevices, readers: Mapping[int, ShardReader]) -> Buffer:
    shards = list(readers.values())
    marker = ROW_MARKER, DataType.BOOLEAN
    enough = None if request.prefixes or request.after else request.enough
    if enough and has_many_devices(shards, marker, request.low, request.high, enough):
        return encode_body(DevicePage([], more=False, has_enough=True))
    devices, reservation = set[str](), Reservation("the devices of a table")
    for batch in live_devices(shards, [marker], request.low, request.high):
        candidates = filter(request.after.__lt__, batch) if request.after else batch
        devices.update(
            filter(methodcaller("startswith", request.prefixes), candidates) if request.prefixes else candidates
        )
        if request.enough is not None and len(devices) >= request.enough:
            return encode_body(DevicePage([], more=False, has_enough=True))
        reservation.resize(REFERENCE_BYTES * len(devices))
    ordered = sorted_union([list(devices)])
    count = bisect_left(list(accumulate(map(len, ordered[:PAGE_DEVICES_MAX]))), PAGE_CHARS) + 1
    return encode_body(DevicePage(join_lines(ordered[:count]), count < len(ordered)))
