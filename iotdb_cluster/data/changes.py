"""The changes to a database that entries report to materialized views and links, through `ChangeTrackers.record`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from iotdb_cluster.common.blocks import Block
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.schema import PathPattern


class RowsWritten(msgspec.Struct, frozen=True):
    """The rows that the entry at a log index has inserted or updated."""

    request: RequestId
    blocks: Sequence[Block]
    index: int
    entry_bytes: int
    nulls_remove: bool = False  # as in an UPDATE; a null in an insert keeps the stored value


class RowsDeleted(msgspec.Struct, frozen=True):
    """The rows that a correction has deleted."""

    request: RequestId
    blocks: Sequence[Block]


class RangeDeleted(msgspec.Struct, frozen=True):
    """A delete of the times [low, high] from the matching series."""

    patterns: Sequence[PathPattern]
    low: int
    high: int


class PointsExpired(msgspec.Struct, frozen=True):
    """The expiry of all points before a time."""

    before: int


class AttributesSet(msgspec.Struct, frozen=True):
    """New values of attributes."""

    values: Mapping[str, Mapping[str, str | None]]  # by key and device; None removes the attribute
    outdated_devices: Mapping[str, Iterable[str]]  # by key: those that views compute again, at least those in `values`


class DevicesChanged(msgspec.Struct, frozen=True):
    """A change in the number of devices, other than by cleanup."""

    added: int  # negative after a delete
    deleted: Sequence[PathPattern]


type DataChange = RowsWritten | RowsDeleted | RangeDeleted | PointsExpired | AttributesSet | DevicesChanged
