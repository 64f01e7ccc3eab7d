"""Decides which values of a payload may be the name of a device or signal, so that they tell two rows apart."""

from __future__ import annotations

import re

from iotdb_cluster.tables.mqtt.values import ValueKind, exact_kind, is_boolean_word

# The last word or words of a key that names a device or a signal. The console's suggestions use the same ones.
_DEVICE_KEY = re.compile(
    r"(?:^|_)(?:(?:dev|device|node|sensor|tag|client|meter|machine)?(?:id|eui|name)|uid|sn|serial(?:_?(?:no|number))?"
    r"|mac|imei|addr|address|device|node|sensor|meter|machine|station|asset|host|hostname|signal|metric|tag|key)$"
)
_MESSAGE_KEY = re.compile(r"(?:^|_)(?:msg|message|event|packet|request|trace|correlation|deduplication)_id$")
_TAG_GROUP = re.compile(r"(?:^|\.)(?:tags|labels)\.(?!\d+$)[^.]+$", re.IGNORECASE)  # an object, not a list
_WORD_BORDER = re.compile(r"(?<=[a-z0-9])(?=[A-Z])|[-. ]")
_DATE_AND_TIME = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d")


def _words(key: str) -> str:
    return _WORD_BORDER.sub("_", key).lower()


def names_a_device(key: str) -> bool:
    """Return whether a key such as `deviceId` or Telegraf's `tags.cpu` is usual for the name of a device or signal."""
    if _TAG_GROUP.search(key):
        return True
    words = _words(key)
    return _DEVICE_KEY.search(words) is not None and _MESSAGE_KEY.search(words) is None


def may_be_name(key: str, value: object) -> bool:
    """Return whether a value is a text under a device's key, or a word or an integer under any key but a message's."""
    if type(value) in (str, int) and names_a_device(key):
        return True
    is_text = exact_kind(value) is ValueKind.TEXT
    is_word = is_text and _DATE_AND_TIME.match(str(value)) is None and not is_boolean_word(str(value))
    is_integer = type(value) is int or (type(value) is str and value.isdecimal())
    return (is_word or is_integer) and _MESSAGE_KEY.search(_words(key)) is None
