"""Configuration of a node: the keys, the property files, and the resulting settings."""

from __future__ import annotations

from iotdb_cluster.cluster.config.keys import RELOADED
from iotdb_cluster.cluster.config.property_files import BadConfiguration, Loaded
from iotdb_cluster.cluster.config.settings import Settings, identifiers, is_loopback, seed_addresses
from iotdb_cluster.cluster.config.values import comparable_values, honoured_keys, value_of
from iotdb_cluster.meta import NodeAddress

__all__ = [
    "RELOADED",
    "BadConfiguration",
    "Loaded",
    "NodeAddress",
    "Settings",
    "comparable_values",
    "honoured_keys",
    "identifiers",
    "is_loopback",
    "seed_addresses",
    "value_of",
]
