"""Decides whether an unknown key in a property file may be ignored. One that protects the node or its data may not."""

from __future__ import annotations

import difflib
import re

from iotdb_cluster.cluster.config.keys import KEYS, ConfigKey

SIMILARITY_MIN = 0.8  # of a misspelling to its key, as `difflib` measures it
# Such a word marks a security key of this server, and also those of others, such as `enable_thrift_ssl`.
_SECURITY_WORD = re.compile(r"secret|secur|passw|pwd|tls|ssl|https|cert|(key|trust)_?store")
_OTHER_SECURITY_KEYS = frozenset({"admin_name", "postgres_read_only"})
# With the default of one of these, data would be on another disk, have fewer replicas or have rounded times.
STORAGE_KEYS = frozenset(
    {"data_dirs", "wal_dir", "system_dir", "default_replica_num", "node_host", "node_zone", "timestamp_precision"}
)
_NAME = re.compile(r"[^\s:]*")


def is_security_key(key: ConfigKey) -> bool:
    """Return whether a key restricts who can reach the node, or what they may do."""
    return key.support == "honoured" and (
        key.kind == "listen" or key.name in _OTHER_SECURITY_KEYS or _SECURITY_WORD.search(key.name) is not None
    )


def describe_unknown_key(written: str, value: str) -> tuple[str, str | None]:
    """Return a message about an unknown key, and the reason if the node must refuse to run with it."""
    name = _NAME.findall(written)[0]  # in a line without `=`, the rest may be a password
    normalized = re.sub(r"[-.]", "_", name.lower())
    closest = next(iter(difflib.get_close_matches(normalized, KEYS, 1)), "")
    is_similar = bool(closest) and difflib.SequenceMatcher(None, normalized, closest).ratio() >= SIMILARITY_MIN
    is_switched_off = name == written and value.lower() in ("", "false")
    refusal = None
    if (is_similar and is_security_key(KEYS[closest][0])) or (
        _SECURITY_WORD.search(normalized) and not is_switched_off
    ):
        refusal = "it looks like a security key"
    elif is_similar and closest in STORAGE_KEYS:
        refusal = "it looks like a storage key"
    if closest == name:
        return f"expected {name}=VALUE", refusal
    return f"unknown key {name}{closest and f'; did you mean {closest}?'}", refusal
