"""MQTT rules, which map topics to tables, and the matching of topics with their patterns."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property

import msgspec

FIELD_LEVEL = "field"  # the level `{field}` names a column; other named levels are tags
DEVICE_COLUMNS_DEFAULT = 200
TABLE_COLUMNS_BY_RULES_MAX = 2_000  # rules add no columns to a wider table


class MqttRule(msgspec.Struct, frozen=True, dict=True):
    """The definition of an MQTT rule. The meta group stores it, so the names of its fields must not change.

    `time` and `fields` are paths in the payload, and `tags` has a (path, column) pair for each tag of the payload.
    `max_columns` limits the fields that one device may add to the table.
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

    @cached_property
    def topic_filter(self) -> str:
        """The pattern with `+` in place of each named level."""
        return "/".join("+" if level.startswith("{") else level for level in self.topic.split("/"))

    @cached_property
    def named_levels(self) -> dict[str, int]:
        """The position of each named level in the topic."""
        levels = enumerate(self.topic.split("/"))
        return {level[1:-1].lower(): position for position, level in levels if level.startswith("{")}


class RuleMessage(msgspec.Struct, frozen=True, gc=False):
    """A published message with the rule that matches its topic."""

    rule: MqttRule
    topic: str
    payload: bytes


class TopicTree:
    """An index of rules by the levels of their patterns. It does not change, so any thread may read it."""

    def __init__(self, rules: Iterable[MqttRule] = ()) -> None:
        self._children: dict[str, TopicTree] = {}
        self._rule: MqttRule | None = None
        for rule in rules:
            node = self
            for level in rule.topic_filter.split("/"):
                node = node._children.setdefault(level, TopicTree())
            node._rule = rule

    def match(self, topic: str) -> MqttRule | None:
        """Return the most specific rule for a topic. From the left, a literal level precedes `+`, and that `#`."""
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
