"""The MQTT rules of a cluster, and the meta commands that change them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec

from iotdb_cluster.common.mqtt_rules import MqttRule, TopicTree
from iotdb_cluster.meta import commands
from iotdb_cluster.tables.errors import semantic_error

RULES_MAX = 500


class MqttRules:
    """The MQTT rules by name. `topics` is replaced on each change, so the MQTT port's thread may read it."""

    def __init__(self, dumped: Iterable[Any] = ()) -> None:
        """Load the values of `dump`. Raises ValueError if they are malformed."""
        rules = msgspec.convert(list(dumped), list[MqttRule])
        self._by_name = {rule.name: rule for rule in rules}
        self.topics = TopicTree(self.all())

    def __len__(self) -> int:
        return len(self._by_name)

    def all(self) -> list[MqttRule]:
        return [rule for _, rule in sorted(self._by_name.items())]

    def dump(self) -> list[dict[str, Any]]:
        """Return the rules as JSON values, ordered by name."""
        return list(msgspec.json.decode(msgspec.json.encode(self.all())))

    def _check_new(self, rule: MqttRule, replace: bool) -> None:
        """Raise CallerError unless the rule can be created."""
        if rule.name in self._by_name and not replace:
            raise semantic_error(f"the MQTT rule '{rule.name}' already exists: choose another name, or replace it")
        if rule.name not in self._by_name and len(self) >= RULES_MAX:
            raise semantic_error(f"the limit of {RULES_MAX} MQTT rules is reached: use wildcards, or drop some")
        for other in self.all():
            if other.name != rule.name and other.topic_filter == rule.topic_filter:
                raise semantic_error(f"the MQTT rule '{other.name}' matches the same topics: replace or drop it")

    def create(self, command: commands.CreateMqttRule) -> None:
        rule = command.rule
        if rule.name in self._by_name and command.if_not_exists:
            return
        self._check_new(rule, command.replace)
        self._by_name[rule.name] = rule
        self.topics = TopicTree(self.all())

    def drop(self, command: commands.DropMqttRule) -> None:
        name = command.name
        if self._by_name.pop(name, None) is None and not command.if_exists:
            raise semantic_error(f"the MQTT rule '{name}' does not exist: see SHOW MQTT RULES")
        self.topics = TopicTree(self.all())
