"""MQTT rules, which map topics to tables, and the matching of topics with their patterns."""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from functools import cached_property

import msgspec
from msgspec import UNSET, UnsetType

from iotdb_cluster.common.kept_messages import KeptRow
from iotdb_cluster.common.mqtt_counts import Tally

FIELD_LEVEL = "field"  # the level `{field}` names a column; other named levels are tags
DEVICE_COLUMNS_DEFAULT = 200
TABLE_COLUMNS_BY_RULES_MAX = 2_000  # rules add no columns to a wider table


class MqttRule(msgspec.Struct, frozen=True, dict=True):
    """The definition of an MQTT rule. The meta group stores it, so the names of its fields must not change.

    `time` and `fields` are paths in the payload, and `tags` has a (path, column) pair for each tag of the payload.
    `max_columns` limits the fields that one device may add to the table. `list_path` is the path of the list whose
    items are rows, and `ignored` has topic filters. These two exist since level 8, and are not stored unless set.
    """

    name: str
    topic: str
    database: str
    table: str
    time: str = ""
    time_unit: str = ""
    time_zone: str = ""
    tags: tuple[tuple[str, str], ...] = ()
    fields: tuple[str, ...] = ()
    max_columns: int = DEVICE_COLUMNS_DEFAULT
    created_ms: int = 0
    list_path: str | UnsetType = UNSET
    ignored: tuple[str, ...] | UnsetType = UNSET

    @cached_property
    def levels(self) -> list[str]:
        return self.topic.split("/")

    @cached_property
    def topic_filter(self) -> str:
        """The pattern with `+` in place of each named level, and `#` in place of a named rest."""
        return "/".join("#" if level.endswith("#}") else "+" if level[:1] == "{" else level for level in self.levels)

    @cached_property
    def named_levels(self) -> dict[str, int]:
        """The position of each named level in the topic. A named rest counts as one level."""
        levels = enumerate(self.levels)
        return {level.strip("{#}").lower(): position for position, level in levels if level.startswith("{")}

    @cached_property
    def list_keys(self) -> list[str]:
        """The keys of a path. Each list on it gives a row per item, unless the next key is last or a position."""
        if self.list_path and not self.time.rpartition(".")[0].startswith(f"{self.list_path}."):
            return [*self.list_path.split("."), ""]
        return self.time.split(".")

    @cached_property
    def row_identity(self) -> str:
        """A checksum of the options that decide the table, tags and time of a row. Kept messages store it."""
        options = self.topic, self.database, self.table, self.tags, self.list_keys, self.time, self.time_unit
        return f"{zlib.crc32(msgspec.json.encode(options)):08x}"

    def topic_levels(self, topic: str) -> list[str]:
        """Split a matching topic into a text for each level of the pattern. The last one has the rest of the topic."""
        levels = topic.split("/", len(self.levels) - 1)
        return levels if len(levels) == len(self.levels) else [*levels, ""]  # `a/#` also matches `a`

    @cached_property
    def _ignored_filters(self) -> _FilterTree:
        """The ignored filters that apply within the rule's own pattern: those that do not cover all of it."""
        own = self.topic_filter.split("/")
        return _FilterTree((text, self) for text in self.ignored or () if not _covers(text.split("/"), own))

    @cached_property
    def _own_filter(self) -> _FilterTree:
        return _FilterTree([(self.topic_filter, self)])

    def ignores(self, topic: str) -> bool:
        """Return whether the rule discards a topic that `TopicTree.match` has assigned to it."""
        if not self.ignored:
            return False
        return self._own_filter.match(topic) is None or self._ignored_filters.match(topic) is not None


def _covers(outer: list[str], inner: list[str]) -> bool:
    """Return whether one topic filter matches every topic of another. Both are given as levels."""
    for position, level in enumerate(outer):
        if level == "#":
            return True
        if position == len(inner) or inner[position] == "#" or level not in ("+", inner[position]):
            return False
    return len(outer) == len(inner)


class RuleMessage(msgspec.Struct, gc=False):
    """A published message with the rule that matches its topic.

    The writer reports what is no error in the other fields: the `tally` of the lines and values, `replacement` if
    the message replaces a value of a recent one, and `diversion` if a value goes to a column with the suffix of a type.

    In a replay, only the `kept` rows are written, which are given by record. The writer removes what it stores.
    """

    rule: MqttRule
    topic: str
    payload: bytes
    tally: Tally | None = None
    replacement: str = ""
    diversion: str = ""
    kept: dict[int, KeptRow] | None = None
    records: frozenset[int] | None = None  # if given, the others are not read
    held_ns: int = 0  # how long the message has waited in its port


class TopicTree:
    """An index of rules by their patterns and ignored topics. It does not change, so any thread may read it."""

    def __init__(self, rules: Iterable[MqttRule] = ()) -> None:
        rules = list(rules)
        self._patterns = _FilterTree((rule.topic_filter, rule) for rule in rules)
        self._ignored = _FilterTree((text, rule) for rule in rules for text in rule.ignored or ())

    def match(self, topic: str) -> MqttRule | None:
        """Return the rule with the most specific pattern for a topic, or else one that ignores the topic."""
        return self._patterns.match(topic) or self._ignored.match(topic)


class _FilterTree:
    """An index of rules by the levels of topic filters."""

    def __init__(self, filters: Iterable[tuple[str, MqttRule]] = ()) -> None:
        self._children: dict[str, _FilterTree] = {}
        self._rule: MqttRule | None = None
        for topic_filter, rule in filters:
            node = self
            for level in topic_filter.split("/"):
                node = node._children.setdefault(level, _FilterTree())
            node._rule = rule

    def match(self, topic: str) -> MqttRule | None:
        """Return the rule of the most specific filter. From the left, a literal level precedes `+`, and that `#`."""
        if not self._children:
            return None
        levels = topic.split("/")
        if topic.startswith("$"):  # wildcards do not match a broker's own topics (MQTT-4.7.2-1)
            child = self._children.get(levels[0])
            return None if child is None else child._match(levels, 1)
        return self._match(levels, 0)

    def _match(self, levels: list[str], position: int) -> MqttRule | None:
        if position < len(levels):
            for key in levels[position], "+":
                child = self._children.get(key)
                if child is not None and (rule := child._match(levels, position + 1)) is not None:
                    return rule
        elif self._rule is not None:
            return self._rule
        rest = self._children.get("#")
        return None if rest is None else rest._rule
