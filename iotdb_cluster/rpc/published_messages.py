"""Counts a node's MQTT messages by outcome and rule, and keeps a sample for each topic that was recently rejected."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import msgspec

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.common.mqtt_counts import Fate, FateCounts
from iotdb_cluster.common.mqtt_rules import MqttRule, RuleMessage
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.dialects.write_outcomes import WriteOutcome

TOPICS_MAX = 200  # the topic that was rejected longest ago is forgotten
RULES_MAX = 2_000  # including dropped rules; the oldest counts are forgotten
SAMPLE_BYTES_MAX = 8 * KIB
TEXT_CHARS_MAX = 400
KEPT_MS = DAY_MS


def shown_error(error: CallerError) -> str:
    """Return the beginning of an error's message, without the invalid Unicode that it may quote."""
    return error.message[:TEXT_CHARS_MAX].encode(errors="replace").decode()


class RejectedTopic(NamedTuple):
    """The messages of one topic that were dropped in full or in part. The last four fields describe the latest."""

    topic: str
    messages: int
    last_ms: int
    sender: str
    error: str
    sample: bytes

    def precedes(self, rule: MqttRule | None) -> bool:
        """Return whether the topic's rule was created after these rejections, which probably ends them."""
        return rule is not None and rule.created_ms >= self.last_ms


class RuleCounts(msgspec.Struct):
    """The messages under one version of a rule.

    Each is `stored`, `kept`, `rejected` or `ignored`. The last had nothing to store: they were `empty`, or skipped.
    `replaced` are the stored ones that replaced a value of a recent message.
    `diverted` are those with a value in a column with the suffix of a type.
    """

    name: str
    created_ms: int
    stored: int = 0
    rejected: int = 0
    last_error_ms: int = 0
    last_error: str = ""
    ignored: int = 0
    replaced: int = 0
    diverted: int = 0
    last_diversion: str = ""
    kept: int = 0
    empty: int = 0


class PublishedMessages:
    """Statistics of MQTT messages since the node started. The port's thread writes them, and the node's reads them."""

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self.outcomes = dict.fromkeys(WriteOutcome, 0)
        self.rejections = dict.fromkeys(("payload", "permission", "path", "value", "ttl", "schema", "quota"), 0)
        self.fates = FateCounts()
        self.dropped = 0
        self.replays = 0  # retained messages that a bridge sent again, and that were not stored again
        self._wall_ms = wall_ms
        self._topics: dict[str, RejectedTopic] = {}
        self._rules: dict[tuple[str, int], RuleCounts] = {}

    def counts_of(self, rule: MqttRule) -> RuleCounts:
        key = rule.name, rule.created_ms
        if (counts := self._rules.get(key)) is None:
            if len(self._rules) >= RULES_MAX:
                del self._rules[next(iter(self._rules))]
            counts = self._rules[key] = RuleCounts(*key)
        return counts

    def add_accepted(self, message: RuleMessage, fate: Fate) -> None:
        """Count a message under a rule that had no error."""
        counts = self.counts_of(message.rule)
        if fate is not Fate.STORED:
            counts.ignored += 1
            counts.empty += fate is Fate.EMPTY
            return
        counts.stored += 1
        if message.diversion:
            counts.diverted += 1
            counts.last_diversion = message.diversion
        if message.replacement:
            counts.replaced += 1
            counts.last_error_ms = self._wall_ms()
            counts.last_error = f"{message.topic[:TEXT_CHARS_MAX]}: {message.replacement[:TEXT_CHARS_MAX]}"

    def add_dropped(self, topic: str, payload: bytes, rule: MqttRule | None, sender: str, error: CallerError) -> None:
        """Record a message that is neither stored nor kept in full, and that no resend would store."""
        self.dropped += 1
        now_ms = self._wall_ms()
        topic = topic[:TEXT_CHARS_MAX]
        reason = shown_error(error)
        earlier = self._topics.pop(topic, None)
        count = 1 if earlier is None else earlier.messages + 1
        self._topics[topic] = RejectedTopic(topic, count, now_ms, sender, reason, payload[:SAMPLE_BYTES_MAX])
        if len(self._topics) > TOPICS_MAX:
            del self._topics[next(iter(self._topics))]
        self.count_error(topic, rule, error, is_kept=False)

    def count_error(self, topic: str, rule: MqttRule | None, error: CallerError, *, is_kept: bool) -> None:
        """Count a message that is not stored in full under its rule, if it has one."""
        if rule is not None:
            counts = self.counts_of(rule)
            counts.kept += is_kept
            counts.rejected += not is_kept
            counts.last_error_ms = self._wall_ms()
            counts.last_error = f"{topic[:TEXT_CHARS_MAX]}: {shown_error(error)}"

    def rejected_topics(self) -> list[RejectedTopic]:
        """Return the topics that were rejected in the last day, the most recent first."""
        since_ms = self._wall_ms() - KEPT_MS
        return [topic for topic in reversed(self._topics.copy().values()) if topic.last_ms > since_ms]

    def rule_counts(self) -> list[RuleCounts]:
        return list(self._rules.copy().values())
