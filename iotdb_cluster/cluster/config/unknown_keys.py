"""Decides whether an unknown key in a property file may be ignored. One that was meant to protect the node may not."""

from __future__ import annotations

import difflib
import re

from iotdb_cluster.cluster.config.keys import KEYS, ConfigKey

SIMILARITY_MIN = 0.8  # of a misspelling to its key, as `difflib` measures it
# Such a word marks a security key of this server, and also those of others, such as `enable_thrift_ssl`.
_SECURITY_WORD = re.compile(r"secret|secur|passw|pwd|tls|ssl|https|cert|(key|trust)_?store")
_OTHER_SECURITY_KEYS = frozenset({"admin_name", "postgres_read_only"})
_NAME = re.compile(r"[^\s:]*")


def is_security_key(key: ConfigKey) -> bool:
    """Return whether a key restricts who can reach the node, or what they may do."""
    return key.support == "honoured" and (
        key.kind == "listen" or key.name in _OTHER_SECURITY_KEYS or _SECURITY_WORD.search(key.name) is not None
    )


def describe_unknown_key(written: str, value: str) -> tuple[str, bool]:
    """Return a message about an unknown key, and whether the node must refuse to run with it."""
    name = _NAME.findall(written)[0]  # in a line without `=`, the rest may be a password
    normalized = re.sub(r"[-.]", "_", name.lower())
    closest = next(iter(difflib.get_close_matches(normalized, KEYS, 1)), "")
    is_misspelled = (
        bool(closest)
        and is_security_key(KEYS[closest][0])
        and difflib.SequenceMatcher(None, normalized, closest).ratio() >= SIMILARITY_MIN
    )
    is_switched_off = name == written and value.lower() in ("", "false")
    is_refused = is_misspelled or (_SECURITY_WORD.search(normalized) is not None and not is_switched_off)
    if closest == name:
        return f"expected {name}=VALUE", is_refused
    return f"unknown key {name}{closest and f'; did you mean {closest}?'}", is_refused
