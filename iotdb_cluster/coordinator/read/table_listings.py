"""Lists the devices of a table through either transport, reusing a cached list while its schema is unchanged."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, TypeAlias

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.coordinator.read.routing import RoutingContext
from iotdb_cluster.query.metadata.schema_reads import SchemaRead
from iotdb_cluster.query.metadata.table_listing import TableListing
from iotdb_cluster.query.requests import ListTableDevices
from iotdb_cluster.runtime.offload import INLINE_MESSAGE_BYTES_MAX
from iotdb_cluster.tables.scans.schema_reads import NamedTableDevices, TableDevices

LISTING_PAGE_CHARS = 4 * MIB

TableListings: TypeAlias = Cache[tuple[int, tuple[str, ...], str], TableListing]


async def list_table_devices(routing: RoutingContext, cache: TableListings, request: ListTableDevices) -> TableListing:
    database = routing.catalog.table_storage(request.storage_path)
    key = database.id, request.prefixes, request.after
    cached = None if request.named else cache.get(key)
    if cached is not None and request.prefers_cached and len(cached.devices) >= request.counted_from:
        check = TableDevices(request.prefixes, cached.version, request.after, chars_max=0)
        if await routing.transport.read_schemas([database], check) == [None]:
            return cached
        cache.pop(key)
    version = "" if cached is None else cached.version
    read: SchemaRead[Any] = (
        NamedTableDevices(request.prefixes, LISTING_PAGE_CHARS)
        if request.named
        else TableDevices(request.prefixes, version, request.after, LISTING_PAGE_CHARS, request.counted_from)
    )
    (response,) = await routing.transport.read_schemas([database], read)
    if cached is not None and response is None:
        return cached

    def decode() -> TableListing:
        listing = TableListing.of(database.id, request, response)
        if not (request.named or listing.unlisted_count):
            cache.put(key, replace(listing, is_shared=True), listing.estimated_bytes())
        return listing

    size = 0 if isinstance(response, int) else sum(map(len, response[1]))
    return await routing.compute(decode, cost=size / INLINE_MESSAGE_BYTES_MAX)
