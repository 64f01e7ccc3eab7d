"""Divides scan, aggregate and latest requests by shard, and merges their results."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
from msgspec import structs

from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.read.group_reader import OwnedShards
from iotdb_cluster.coordinator.read.routing import RoutingContext, UnreadShards
from iotdb_cluster.coordinator.read.shard_routes import ShardDirectory, ShardRoute
from iotdb_cluster.query.aggregation.device_states import StatesByKind, merge_responses
from iotdb_cluster.query.devices.pages import ScanPage, merge_scans, parts_by_database
from iotdb_cluster.query.devices.subsets import DeviceSubset
from iotdb_cluster.query.requests import (
    DECLINED,
    Aggregate,
    CloseScan,
    DevicePart,
    FindPartitions,
    Latest,
    OpenScan,
    PointRequest,
    Pull,
    ReadCounters,
    ReadPages,
    RunFragment,
    ScanStream,
)
from iotdb_cluster.runtime.world import Pool

type Routes = list[tuple[int, ShardRoute, DeviceSubset]]  # each with its database id and devices
type Division = list[tuple[OwnedShards, DeviceSubset]]  # each target, with the devices that it may hold

ROUTED_INLINE_MAX = tunable(10_000, tests=(2,))  # up to this many devices are routed on the event loop
PART_WEIGHT = 50  # the cost of routing a part, in devices
REPEATED_DEVICES_MIN = tunable(1_000, tests=(2,))  # a latest request repeats a part of this size unchanged ...
REPEATED_SHARE_MIN = 3 / 4  # ... if this share of its devices lack a point, so that its lookups are reused
# Each round of a latest request reads this many times more partitions than the one before.
ROUND_GROWTH = tunable(8, tests=(2,))


def _directories(routing: RoutingContext, request: PointRequest) -> dict[int, ShardDirectory]:
    """Return the shards within the request's time range, by database."""
    (low, high), interval = request.span, routing.node.partition_interval
    databases = dict.fromkeys([part.database_id for part in request.parts])
    if routing.transport.recorder is not None:
        routing.transport.recorder.record_parts(request.parts)
    return {
        database_id: routing.transport.directory(database_id).between(low, high, interval) for database_id in databases
    }


def _routing_cost(parts: Sequence[DevicePart]) -> float:
    return sum([len(part.devices) + PART_WEIGHT for part in parts]) / ROUTED_INLINE_MAX


def _routes(parts: Sequence[DevicePart], directories: Mapping[int, ShardDirectory]) -> Routes:
    return [
        (database_id, route, DeviceSubset.of(parts, indexes, route.members))
        for database_id, indexes in parts_by_database(parts).items()
        for route in directories[database_id].part_routes(parts, indexes)
    ]


async def _find_routes(
    routing: RoutingContext, parts: Sequence[DevicePart], directories: Mapping[int, ShardDirectory]
) -> Routes:
    if all(directory.shard_map is None for directory in directories.values()):
        return _routes(parts, directories)
    return await routing.compute(partial(_routes, parts, directories), cost=_routing_cost(parts), pool=Pool.SHORT)


async def _divide(
    routing: RoutingContext, parts: Sequence[DevicePart], directories: Mapping[int, ShardDirectory]
) -> Division:
    """Divide the devices of a request among read calls, and record their shards as read by the query."""
    routes = await _find_routes(routing, parts, directories)
    _count_as_read(routing, routes)
    return _targets(routing, routes)


def _count_as_read(routing: RoutingContext, routes: Routes) -> None:
    for database_id, route, _ in routes:
        routing.shards_read.setdefault(database_id, set()).update(route.shards)


def _targets(routing: RoutingContext, routes: Routes) -> Division:
    division: Division = []
    for database_id, route, subset in routes:
        if route.shards:
            division += [(target, subset) for target in routing.transport.targets(database_id, route)]
    return division


def _calls(request: PointRequest, division: Division) -> list[tuple[Any, Any]]:
    return [(target, structs.replace(request, parts=subset.parts)) for target, subset in division]


def _calls_sharing_bytes(request: ReadPages | RunFragment, division: Division) -> list[tuple[Any, Any]]:
    """Return the calls of a request, each with its share of `bytes_max`."""
    total = sum([subset.share for _, subset in division])
    return [
        (target, structs.replace(request, parts=subset.parts, bytes_max=int(request.bytes_max * subset.share / total)))
        for target, subset in division
    ]


async def read_pages(routing: RoutingContext, request: ReadPages) -> list[ScanPage]:
    division = await _divide(routing, request.parts, _directories(routing, request))

    def merge(results: list[list[ScanPage]]) -> list[ScanPage]:
        pairs = zip(division, results, strict=True)
        return merge_scans(request, [subset.restore_pages(request.parts, result) for (_, subset), result in pairs])

    return await routing.transport.read_points(_calls_sharing_bytes(request, division), merge)


async def run_fragment(routing: RoutingContext, request: RunFragment) -> list[bytes]:
    routes = await _find_routes(routing, request.parts, _directories(routing, request))
    if request.shards_max is not None and sum(len(route.shards) for _, route, _ in routes) > request.shards_max:
        routing.declined_fragments += 1
        return [DECLINED]
    calls = _calls_sharing_bytes(request, _targets(routing, routes))
    responses: list[bytes] = await routing.transport.read_points(calls, list)
    if DECLINED in responses:
        routing.declined_fragments += 1
    else:
        _count_as_read(routing, routes)
    return responses


async def open_scan(routing: RoutingContext, request: OpenScan) -> list[ScanStream]:
    division: Division = []
    unread = []
    for database_id, route, subset in await _find_routes(routing, request.parts, _directories(routing, request)):
        routing.shards_read.setdefault(database_id, set())
        for target in routing.transport.targets(database_id, route) if route.shards else ():
            division.append((target, subset))
            unread.append(UnreadShards(database_id, route.shards[:: -1 if request.ascending else 1], request.ascending))
    cursors = await routing.transport.open_cursors(_calls(request, division))
    routing.unread_shards.update(zip(cursors, unread, strict=True))
    return [
        ScanStream(cursor, subset.columns(request.parts)) for cursor, (_, subset) in zip(cursors, division, strict=True)
    ]


def _count_shards_reached(routing: RoutingContext, cursor: int, rows: RowBatch | None) -> None:
    """Record the shards that a scan has reached as read by the query. `rows` is None once it has reached all."""
    database_id, shards, ascending = routing.unread_shards[cursor]
    reached = None if rows is None else int(rows.times[-1]) // routing.node.partition_interval
    while shards:
        partition = key_partition(shards[-1][0])
        if reached is not None and (partition > reached if ascending else partition < reached):
            break
        routing.shards_read[database_id].add(shards.pop())


async def pull(routing: RoutingContext, request: Pull) -> list[RowBatch | None]:
    batches = await routing.transport.pull(request.streams)
    for cursor, rows in zip(request.streams, batches, strict=True):
        _count_shards_reached(routing, cursor, rows)
    return batches


async def close_scan(routing: RoutingContext, request: CloseScan) -> None:
    for cursor in request.streams:
        routing.unread_shards.pop(cursor, None)
    await routing.transport.close_cursors(request.streams)


async def aggregate(routing: RoutingContext, request: Aggregate) -> StatesByKind:
    division = await _divide(routing, request.parts, _directories(routing, request))
    return await routing.transport.read_points(_calls(request, division), merge_responses)


async def latest(routing: RoutingContext, request: Latest) -> StatesByKind:
    """Return the latest, or earliest, point of each series.

    Partitions are read from that end in growing rounds, each only for the devices that still lack a point.
    """
    unread, parts, count = _directories(routing, request), request.parts, 1
    results: list[StatesByKind] = []
    pending: Sequence[DevicePart] = parts
    while True:
        current = {}
        for database_id, directory in unread.items():
            current[database_id], unread[database_id] = directory.split(count, oldest=request.earliest)
        division = await _divide(routing, pending, current)
        states = await routing.transport.read_points(_calls(request, division), partial(_merge_rounds, results))
        pending = [part for part in pending if unread[part.database_id].partitions]
        if not pending or sum(map(len, states.values())) == sum([len(p.devices) * len(p.outputs) for p in parts]):
            return states
        if request.any_series and len(unread) == 1 and any(map(len, states.values())):
            return states
        if any(map(len, states.values())):
            results = [states]
            pending = await routing.compute(partial(_without_points, pending, states), cost=_routing_cost(pending))
        count *= ROUND_GROWTH


def _merge_rounds(earlier: list[StatesByKind], results: list[StatesByKind]) -> StatesByKind:
    return merge_responses([*earlier, *results])


def _without_points(parts: Sequence[DevicePart], states: StatesByKind) -> Sequence[DevicePart]:
    """Restrict the parts to the devices that have a series for which no point was found yet, and at most a few more."""
    keys = np.sort(np.concatenate([state.keys for state in states.values()]))
    lacking = []
    for part in parts:
        groups = np.arange(len(part.devices)) * part.stride if part.groups is None else np.array(part.groups, np.int64)
        output_indexes = np.array([output.output_index for output in part.outputs], np.int64)[:, None] + groups
        is_found = keys.take(keys.searchsorted(output_indexes), mode="clip") == output_indexes
        mask = ~is_found.all(axis=0)
        is_repeated = len(mask) >= REPEATED_DEVICES_MIN and np.count_nonzero(mask) >= REPEATED_SHARE_MIN * len(mask)
        lacking.append(mask | is_repeated)
    return DeviceSubset.of(parts, list(range(len(parts))), np.flatnonzero(np.concatenate(lacking))).parts


async def find_partitions(routing: RoutingContext, request: FindPartitions) -> tuple[int, int] | None:
    interval = routing.node.partition_interval
    ends: list[int] = []
    for database_id in request.database_ids:
        partitions = routing.transport.directory(database_id).between(request.low, request.high, interval).partitions
        ends += (*partitions[:1], *partitions[-1:])
    return (min(ends) * interval, (max(ends) + 1) * interval - 1) if ends else None


async def read_counters(routing: RoutingContext, _: ReadCounters) -> Counter[str]:
    counters: Counter[str] = Counter()
    for database_id, shards in routing.shards_read.items():
        skipped = set(routing.transport.directory(database_id).all().shards) - shards
        counters.update(shards_read=len(shards), shards_skipped=len(skipped))
    counters.update(routing.transport.counters)
    if routing.declined_fragments:
        counters["attempts_declined"] = routing.declined_fragments
    del counters["rows_read"]  # EXPLAIN reports rows by scan
    return counters
