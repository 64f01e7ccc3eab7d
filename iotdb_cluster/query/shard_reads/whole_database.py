"""Executes requests for `EVERY_DEVICE` at a data group."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec import structs

from iotdb_cluster.query.aggregation.device_states import StatesByKind
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.devices.sets import DEVICE_BYTES
from iotdb_cluster.query.requests import Aggregate, DevicePart, Latest
from iotdb_cluster.query.shard_reads.aggregation import aggregate
from iotdb_cluster.query.shard_reads.cursors import ReadableShard, readers_within
from iotdb_cluster.query.shard_reads.rows import columns_of
from iotdb_cluster.storage import ScanCounters
from iotdb_cluster.storage.read.live_devices import live_devices
from iotdb_cluster.storage.rows.device_names import sorted_union


def aggregate_database(
    shards: Sequence[ReadableShard], request: Aggregate | Latest, counters: ScanCounters | None
) -> StatesByKind:
    """Return the states of all devices in these shards, merged into one group."""
    if isinstance(request, Latest):
        request = Aggregate(request.parts, True, np.array([request.low]), np.array([request.high]))
    (part,) = request.parts
    names: set[str] = set()
    with Reservation("the devices of a table") as reservation:
        for batch in live_devices(readers_within(shards, *request.span), columns_of(part), *request.span):
            names.update(batch)
            reservation.resize(DEVICE_BYTES * len(names))
        named: DevicePart = structs.replace(part, devices=sorted_union([list(names)]), stride=0)
        return aggregate(shards, structs.replace(request, parts=(named,)), counters) if names else {}
