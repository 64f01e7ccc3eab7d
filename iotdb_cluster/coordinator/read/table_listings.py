"""Lists the devices of a table: all of them, from a cache while its schema is unchanged, or those that have rows."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Hashable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import LIVE_DEVICES, DevicePage, FindLiveDevices
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.shard_keys import key_bucket
from iotdb_cluster.coordinator.read.group_reader import GroupReader, OwnedShards
from iotdb_cluster.coordinator.read.routing import RoutingContext
from iotdb_cluster.query.metadata.schema_reads import SchemaRead
from iotdb_cluster.query.metadata.table_listing import TableListing, split_lines
from iotdb_cluster.query.requests import ListLiveDevices, ListTableDevices
from iotdb_cluster.runtime.offload import INLINE_MESSAGE_BYTES_MAX
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.storage.rows.device_names import sorted_union
from iotdb_cluster.tables.scans.schema_reads import NamedTableDevices, TableDevices

LISTING_PAGE_CHARS = 4 * MIB
SAMPLE_CHARS = 1_000  # a listing ends with a whole page of the schema's index
_NODE_BYTES = 100  # an estimate for a tag value in a key of the cache

type TableListings = Cache[Hashable, TableListing]


async def list_live_devices(
    node: NodeContext, owners: GroupReader, targets: Sequence[OwnedShards], request: ListLiveDevices
) -> tuple[list[str], bool] | None:
    """Return a sorted page of the devices that have rows in these shards, and whether more pages follow.

    Returns None if an owner found its part of `request.enough` devices.
    """
    buckets = len({key_bucket(key) for target in targets for key, _, _ in target.shards})

    async def attempt(target: OwnedShards, member: int, deadline: Deadline, consistency: str) -> DevicePage:
        prefixes = () if request.prefixes == (target.database.path,) else request.prefixes
        enough = request.enough and request.enough // min(buckets, len(targets))
        criteria = request.low, request.high, prefixes, request.after, enough
        message = FindLiveDevices(target.owner, target.database.id, target.shards, consistency, *criteria)
        return await node.calls.call(member, LIVE_DEVICES, message, deadline)

    async def read(target: OwnedShards) -> DevicePage:
        await owners.confirm_replicas(target)
        return await owners.read_with_memory_retries(target.owner, partial(attempt, target))

    pages = await asyncio.gather(*map(read, targets))
    if any(page.has_enough for page in pages):
        return None
    return await node.world.workers.run(_merge_pages, pages, pool=Pool.LONG)


def _merge_pages(pages: Sequence[DevicePage]) -> tuple[list[str], bool]:
    """Merge pages of devices, up to the earliest end of an incomplete page. Also return whether more follow."""
    lists = [split_lines(page.lines) for page in pages]
    end = min((devices[-1] for devices, page in zip(lists, pages, strict=True) if page.more), default=None)
    merged = lists[0] if len(lists) == 1 else sorted_union(lists)
    return (merged, False) if end is None else (merged[: bisect_right(merged, end)], True)


async def list_table_devices(routing: RoutingContext, cache: TableListings, request: ListTableDevices) -> TableListing:
    routing.require_complete_data()
    database = routing.catalog.table_storage(request.storage_path)
    tags = request.tags if routing.node.meta.state.features.tag_searches else ()
    key = database.id, request.prefixes, request.after, tags
    is_cacheable = not (request.named or request.is_sample)
    cached = cache.get(key) if is_cacheable else None
    if cached is not None and request.prefers_cached and len(cached.devices) >= request.counted_from:
        check = TableDevices(request.prefixes, cached.version, request.after, chars_max=0, tags=tags)
        if await routing.transport.read_schemas([database], check) == [None]:
            return cached
        cache.pop(key)
    version = "" if cached is None else cached.version
    chars_max = SAMPLE_CHARS if request.is_sample else LISTING_PAGE_CHARS
    read: SchemaRead[Any] = (
        NamedTableDevices(request.prefixes, LISTING_PAGE_CHARS)
        if request.named
        else TableDevices(request.prefixes, version, request.after, chars_max, request.counted_from, tags)
    )
    (response,) = await routing.transport.read_schemas([database], read)
    if cached is not None and response is None:
        return cached

    def decode() -> TableListing:
        listing = TableListing.of(database.id, request, response)
        if is_cacheable and not listing.unlisted_count:
            # The later pages of a list that exceeds the cache must not evict its first ones.
            size = listing.size + listing.decoded_bytes + sum([_NODE_BYTES * len(nodes) for _, nodes in tags])
            cache.put(key, replace(listing, is_shared=True), size, evict_first=request.is_long and bool(request.after))
        return listing

    size = 0 if isinstance(response, int) else sum(map(len, response[1]))
    return await routing.compute(decode, cost=size / INLINE_MESSAGE_BYTES_MAX)
