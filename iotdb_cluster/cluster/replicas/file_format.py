"""Chooses the format of the chunk files that a replica writes."""

from __future__ import annotations

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.world import World
from iotdb_cluster.storage.store import Store


def set_file_format(store: Store, settings: Settings, world: World) -> None:
    """Tell a store the unit of the timestamps, and the zone of summaries."""
    store.ticks_per_second = from_ms(1_000, settings.timestamp_precision)
    store.summary_zone = zone_info(settings.summary_time_zone or world.time_zone)
