"""Removes the devices that a user may not read from a table's listing, before a query can see them."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import replace
from functools import cache
from typing import Literal

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.query.metadata.table_listing import ATTRIBUTE_BYTES, TableListing
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.rows.packed_names import subset_of
from iotdb_cluster.tables.arrays import array_of, from_arrow, to_arrow
from iotdb_cluster.tables.catalog import Table, TableColumn
from iotdb_cluster.tables.granted_devices import GrantedDevices
from iotdb_cluster.tables.layout import SplitPaths

GRANTED_PAGES_BYTES_MAX = 16 * MIB
_IDENTITY = "identity"  # in `TableListing.decoded`; it stands for the page in a key, without keeping it in memory
_pages = Cache[Hashable, TableListing | Literal["whole"]](
    "granted_pages", bytes_max=GRANTED_PAGES_BYTES_MAX, grows=True
)


def granted_positions(
    table: Table, granted: GrantedDevices, count: int, values_of: Callable[[TableColumn], pa.Array]
) -> Int64Array:
    """Return the positions of the granted ones among `count` devices, given their tags. Every read is decided here."""
    is_granted = np.zeros(count, np.bool_)
    for alternative in interruptible(granted.alternatives):
        if any(position >= len(table.tags) for position, _ in alternative):  # added after the statement began
            continue
        matches = np.ones(count, np.bool_)
        for position, values in alternative:
            found = pc.is_in(values_of(table.tags[position]), value_set=array_of(list(values), ClientType.STRING))
            matches &= np.asarray(from_arrow(found, ClientType.BOOLEAN).values)
        is_granted |= matches
    return np.flatnonzero(is_granted)


def granted_page(table: Table, granted: GrantedDevices, page: TableListing) -> TableListing:
    """Return a page with only the granted devices. It is cached with its labels while the page is unchanged."""
    key = page.decoded.setdefault(_IDENTITY, object()), len(table.tags), granted
    if (cached := _pages.get(key)) is not None:
        return cached if isinstance(cached, TableListing) else page
    paths = cache(lambda: SplitPaths(page.devices))

    def values_of(tag: TableColumn) -> pa.Array:
        if tag.id not in page.decoded:
            page.decoded[tag.id] = to_arrow(paths().tag(table.tags.index(tag)), ClientType.STRING)
        return page.decoded[tag.id]

    positions = granted_positions(table, granted, len(page.devices), values_of)
    part = page if len(positions) == len(page.devices) else _take(page, positions)
    if page.is_shared and part is page:
        _pages.put(key, "whole", KIB + granted.size_bytes)
    elif page.is_shared:
        _pages.put(key, replace(part, is_shared=True), KIB + granted.size_bytes + part.size + part.decoded_bytes)
    return part


def _take(page: TableListing, positions: Int64Array) -> TableListing:
    part = TableListing.of_paths(page.database_id, list(subset_of(page.devices, positions)))
    used, numbers = np.unique(page.attribute_numbers[positions], return_inverse=True)
    attributes = [page.attributes[number] for number in used.tolist()]
    attribute_bytes = sum(ATTRIBUTE_BYTES + len(value) for values in attributes for value in values.values())
    return replace(
        part,
        attribute_numbers=numbers,
        attributes=attributes,
        size=part.size + attribute_bytes,
        decoded_bytes=part.decoded_bytes + attribute_bytes,
    )
