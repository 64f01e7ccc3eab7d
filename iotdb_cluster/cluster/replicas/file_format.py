"""Chooses the format of the chunk files that a replica writes."""

from __future__ import annotations

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.meta import MetaState
from iotdb_cluster.storage.chunk.layout import STATISTICS_VERSION, SUMMARIES_VERSION
from iotdb_cluster.storage.store import Store


def set_file_format(store: Store, state: MetaState | None, settings: Settings) -> None:
    """Tell a store the unit of the timestamps, and the newest version of chunk files that all nodes can read."""
    has_summaries = state is not None and state.features.file_summaries
    store.file_version = SUMMARIES_VERSION if has_summaries else STATISTICS_VERSION
    store.ticks_per_second = from_ms(1_000, settings.timestamp_precision)
