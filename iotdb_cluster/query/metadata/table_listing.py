"""The devices of a table as its schema slot lists them: the response to `ListTableDevices`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.query.devices.sets import DEVICE_BYTES, shared_zeros
from iotdb_cluster.query.requests import ListTableDevices
from iotdb_cluster.storage.rows.packed_names import PackedNames

DEVICES_PER_STRING = 10_000  # splitting one such string holds the GIL for a millisecond
ATTRIBUTE_BYTES = 100  # overhead of one attribute value, besides its characters


@dataclass(frozen=True, slots=True, eq=False)
class TableListing:
    """A page of a table's devices. Device i has the attributes `attributes[attribute_numbers[i]]`.

    Queries share a listing until the schema has another `version`. They keep what they derive from it in `decoded`.
    """

    database_id: int
    version: str
    devices: Sequence[str]
    attribute_numbers: Int64Array
    attributes: list[dict[str, str]]
    size: int = 0  # in bytes, without `decoded`
    decoded_bytes: int = 0  # an estimate for all tags and attributes
    next_request: ListTableDevices | None = None  # requests the next page
    unlisted_count: int = 0  # an upper bound of the number of devices, if they were only counted
    is_shared: bool = False  # the listing comes from the node's cache
    decoded: dict[Any, Any] = field(default_factory=dict)

    @classmethod
    def of_paths(cls, database_id: int, devices: list[str]) -> TableListing:
        """Return a listing of these devices without attributes."""
        chars = sum(map(len, devices))
        numbers = shared_zeros(len(devices))
        return cls(database_id, "", devices, numbers, [{}], DEVICE_BYTES * len(devices) + chars, chars)

    @classmethod
    def of(cls, database_id: int, request: ListTableDevices, response: Sequence[Any] | int) -> TableListing:
        """Build a listing from the schema slot's response, which is an int if the devices were only counted."""
        if isinstance(response, int):
            return replace(cls.of_paths(database_id, []), unlisted_count=response)
        version, lines, numbers, attributes, *unfinished = response
        paths = cls.of_paths(database_id, split_lines(lines))
        next_request = None
        if unfinished:
            prefixes = request.prefixes[unfinished[0] :]
            next_request = replace(
                request, prefixes=prefixes, after=paths.devices[-1], counted_from=0, prefers_cached=False
            )
        attribute_bytes = sum([ATTRIBUTE_BYTES + len(value) for pairs in attributes for _, value in pairs])
        listing = replace(
            paths,
            version=version,
            attribute_numbers=np.array(numbers, np.int64) if numbers else paths.attribute_numbers,
            attributes=list(map(dict, attributes)),
            size=paths.size + attribute_bytes,
            decoded_bytes=paths.decoded_bytes + attribute_bytes,
            next_request=next_request,
        )
        return listing.packed() if request.is_long else listing

    def packed(self) -> TableListing:
        """Return the listing with its names packed."""
        if isinstance(self.devices, PackedNames):
            return self
        names = PackedNames.of(self.devices)
        attribute_bytes = self.size - DEVICE_BYTES * len(names) - sum(map(len, self.devices))
        return replace(self, devices=names, size=names.nbytes + attribute_bytes, is_shared=False)


def join_lines(devices: list[str]) -> list[str]:
    """Pack device paths into strings with one path per line, at most `DEVICES_PER_STRING` in each."""
    starts = range(0, len(devices), DEVICES_PER_STRING)
    return ["\n".join(devices[start : start + DEVICES_PER_STRING]) for start in starts]


def split_lines(strings: Iterable[str]) -> list[str]:
    return list(chain.from_iterable(string.split("\n") for string in strings))
