"""Configuration of a node: the keys, the property files, and the resulting settings."""

from __future__ import annotations

from iotdb_cluster.cluster.config.credentials import Credentials
from iotdb_cluster.cluster.config.keys import CLUSTER_FILE, ENGINE_FILE, KEYS, RELOADED, Key
from iotdb_cluster.cluster.config.property_files import (
    DEFAULT_SEEDS,
    FILES,
    BadConfiguration,
    Loaded,
    PropertyFile,
    load,
    parse_properties,
    shared_keys,
)
from iotdb_cluster.cluster.config.settings import AUTO_PROCESSES, Settings, identifiers, is_loopback, seed_addresses
from iotdb_cluster.cluster.config.values import comparable_values, honoured_keys, value_of
from iotdb_cluster.meta import NodeAddress

__all__ = [
    "AUTO_PROCESSES",
    "CLUSTER_FILE",
    "DEFAULT_SEEDS",
    "ENGINE_FILE",
    "FILES",
    "KEYS",
    "RELOADED",
    "BadConfiguration",
    "Credentials",
    "Key",
    "Loaded",
    "NodeAddress",
    "PropertyFile",
    "Settings",
    "comparable_values",
    "honoured_keys",
    "identifiers",
    "is_loopback",
    "load",
    "parse_properties",
    "seed_addresses",
    "shared_keys",
    "value_of",
]
