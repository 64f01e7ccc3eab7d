"""Looks up the current values of configuration keys in a node's settings."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from iotdb_cluster.cluster.config.keys import KEYS, ConfigKey
from iotdb_cluster.cluster.config.settings import Settings

_ADDRESS_GETTERS: dict[str, Callable[[Settings], Any]] = {
    "host": lambda settings: settings.address.host,
    "meta_port": lambda settings: settings.address.meta_port,
    "data_port": lambda settings: settings.address.data_port,
    "client_port": lambda settings: settings.address.client_port,
}
# Values that are specific to a node: addresses, paths, names, secrets, and limits that depend on the machine.
_NODE_SPECIFIC_KINDS = frozenset(
    {"text", "host", "port", "listen", "directory", "directories", "file", "seeds", "addresses", "label"}
)
_NODE_SPECIFIC_SETTINGS = ("memtable_bytes_max", "node_memory_bytes", "node_query_memory_bytes", "processes")


def value_of(settings: Settings, setting: str) -> Any:
    """Return the current value of the setting that a configuration key controls."""
    if setting in _ADDRESS_GETTERS:
        return _ADDRESS_GETTERS[setting](settings)
    if setting.startswith("infer_"):
        return getattr(settings.inference, setting.removeprefix("infer_"))
    return getattr(settings, setting)


def honoured_keys() -> dict[str, ConfigKey]:
    """Return the honoured configuration keys by the name of their setting."""
    return {key.setting: key for keys in KEYS.values() for key in keys if key.support == "honoured"}


def comparable_values(settings: Settings) -> dict[str, str]:
    """Return the values that are usually equal on all nodes, by key name. Names and secrets are excluded."""
    return {
        key.name: str(value_of(settings, setting))
        for setting, key in honoured_keys().items()
        if key.kind not in _NODE_SPECIFIC_KINDS and setting not in _NODE_SPECIFIC_SETTINGS
    }
