"""Describes the MQTT messages that a node has dropped, for `iotdb doctor`."""

from __future__ import annotations

from collections.abc import Iterator

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.rpc.published_messages import PublishedMessages
from iotdb_cluster.tables.line_protocol.counters import PROBLEM_MS

TOPICS_SHOWN_MAX = 10
_WITHOUT_RULE = "create a rule for the topic on the console's MQTT page, or correct the cause; see docs/mqtt.md"


def mqtt_findings(node: NodeContext, published: PublishedMessages) -> Iterator[tuple[bool, str, str]]:
    """Yield (is a problem, description, remedy) for the latest rejected topics, and one for all others."""
    rule_for = node.meta.state.mqtt_rules.topics.match
    now_ms = node.world.clock.wall_ms()
    topics = sorted(published.rejected_topics(), key=lambda rejected: rejected.precedes(rule_for(rejected.topic)))
    shown = topics[:TOPICS_SHOWN_MAX]
    for rejected in shown:
        rule = rule_for(rejected.topic)
        if rule is None:
            remedy = _WITHOUT_RULE
        elif rejected.precedes(rule):
            remedy = f"the rule '{rule.name}' was created since then; SHOW MQTT RULES has its counts"
        else:
            remedy = f"correct the cause, or replace the rule '{rule.name}'; SHOW MQTT REJECTIONS has a sample"
        age_ms = max(now_ms - rejected.last_ms, 0)
        error = rejected.error if rejected.error.isprintable() else repr(rejected.error)
        summary = f"{count_of(rejected.messages, 'MQTT messages')} rejected on the topic {rejected.topic!r}"
        description = f"{summary}; last {age_ms // 60_000} min ago, from {rejected.sender}: {error}"
        yield age_ms < PROBLEM_MS and not rejected.precedes(rule), description, remedy
    if len(topics) > len(shown):
        others = published.dropped - sum(rejected.messages for rejected in shown)
        yield False, f"{count_of(others, 'more MQTT messages')} rejected", "SHOW MQTT REJECTIONS lists the topics"
