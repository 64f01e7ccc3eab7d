"""The values that the keys have in a node's settings."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from iotdb_cluster.cluster.config.keys import KEYS, Key
from iotdb_cluster.cluster.config.settings import Settings

_PLACES: dict[str, Callable[[Settings], Any]] = {
    "host": lambda settings: settings.address.host,
    "meta_port": lambda settings: settings.address.meta_port,
    "data_port": lambda settings: settings.address.data_port,
    "client_port": lambda settings: settings.address.client_port,
}
# What is a node's own: addresses, places, names and secrets; and memory, which follows from the machine's.
_OWN_KINDS = frozenset(
    {"text", "host", "port", "listen", "directory", "directories", "file", "seeds", "addresses", "label"}
)
_OWN = ("memtable_bytes_max", "processes")


def value_of(settings: Settings, setting: str) -> Any:
    """The current value of a key's `setting`."""
    if setting in _PLACES:
        return _PLACES[setting](settings)
    if setting.startswith("infer_"):
        return getattr(settings.inference, setting.removeprefix("infer_"))
    return getattr(settings, setting)


def honoured_keys() -> dict[str, Key]:
    """The key of each setting."""
    return {key.setting: key for keys in KEYS.values() for key in keys if key.fate == "honoured"}


def comparable_values(settings: Settings) -> dict[str, str]:
    """By the name of its key every setting that nodes of a cluster usually have alike; no names and no secrets."""
    return {
        key.name: str(value_of(settings, setting))
        for setting, key in honoured_keys().items()
        if key.kind not in _OWN_KINDS and setting not in _OWN
    }
