"""Configuration of a node: the keys, the property files, and the resulting settings."""

from __future__ import annotations

from iotdb_cluster.cluster.config.keys import RELOADABLE_SETTINGS
from iotdb_cluster.cluster.config.memory import NodeMemory, default_query_bytes
from iotdb_cluster.cluster.config.property_files import BadConfiguration, LoadedSettings
from iotdb_cluster.cluster.config.settings import Settings, seed_addresses, seed_ids
from iotdb_cluster.cluster.config.values import comparable_values, honoured_keys, value_of
from iotdb_cluster.common.addresses import is_loopback
from iotdb_cluster.meta import NodeAddress

__all__ = [
    "RELOADABLE_SETTINGS",
    "BadConfiguration",
    "LoadedSettings",
    "NodeAddress",
    "NodeMemory",
    "Settings",
    "comparable_values",
    "default_query_bytes",
    "honoured_keys",
    "is_loopback",
    "seed_addresses",
    "seed_ids",
    "value_of",
]
