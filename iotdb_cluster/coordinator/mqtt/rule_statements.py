"""Executes the statements that create, preview, list and drop MQTT rules."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, PeerMethod, messages
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.mqtt_rules import MqttRule, RuleMessage
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.coordinator.mqtt.kept_table import KeptTable
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.tables.results import columns_result, rows_result
from iotdb_cluster.coordinator.tables.statement_handlers import StatementHandlers
from iotdb_cluster.meta import commands
from iotdb_cluster.rpc.clients.replies import EXECUTED
from iotdb_cluster.rpc.handler import Completion, ResultSet, Session
from iotdb_cluster.rpc.published_messages import TOPICS_MAX, PublishedMessages, RejectedTopic, RuleCounts
from iotdb_cluster.rpc.zones import canonical_zone, zone_info
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.mqtt.definitions import check_series_are_apart, options_text
from iotdb_cluster.tables.mqtt.preview import preview_columns
from iotdb_cluster.tables.mqtt.rows import ReadContext

COLLECT_TIMEOUT_MS = 1_000  # a node that does not respond within this time is left out
_RULE_TITLES = (
    "name topic database table_name options stored:INT64 rejected:INT64 last_error_time:TIMESTAMP last_error "
    "ignored:INT64 replaced:INT64 diverted:INT64 kept:INT64 empty:INT64 skipped:INT64"
)
_REJECTION_TITLES = "topic rule messages:INT64 last_time:TIMESTAMP sender error sample waiting:INT64"
_PORT_IS_OFF = WarningText(
    "This node's MQTT port is off: set enable_mqtt_service=true on the nodes that devices connect to."
)


class MqttStatements:
    """Manages MQTT rules."""

    def __init__(self, node: NodeContext, published: Callable[[], PublishedMessages], kept: KeptTable) -> None:
        self._node = node
        self._published = published
        self._kept = kept
        node.calls.serve(messages.MQTT_RULE_COUNTS, self._serve_counts)
        node.calls.serve(messages.MQTT_REJECTIONS, self._serve_rejections)

    def add_handlers(self, handlers: StatementHandlers) -> None:
        handlers.add(st.CreateMqttRule, self._change)
        handlers.add(st.DropMqttRule, self._change)
        handlers.add(st.PreviewMqttRule, self._preview)
        handlers.add(st.ShowMqttRules, lambda *_: self._rules())
        handlers.add(st.ShowMqttRejections, lambda call, _: self._rejections(call.session))

    @property
    def _per_ms(self) -> int:
        return PER_MS[self._node.settings.timestamp_precision]

    async def _change(self, call: StatementCall, statement: st.CreateMqttRule | st.DropMqttRule) -> Completion | None:
        """Create or drop a rule, and wait until the reachable nodes use the change."""
        node = self._node
        command: commands.Command
        if isinstance(statement, st.DropMqttRule):
            command = commands.DropMqttRule(name=statement.name, if_exists=statement.if_exists)
        else:
            rule = self._resolve(call.session, statement.rule)
            command = commands.CreateMqttRule(
                rule=rule, replace=statement.replace, if_not_exists=statement.if_not_exists
            )
        deadline = node.write_deadline()
        try:
            await node.meta.propose(command, deadline)
        except CallerError as error:
            if error.code is Status.QUERY_PROCESS_ERROR:  # the meta group does not keep the detailed code
                raise semantic_error(error.message) from None
            raise
        await node.meta.settle(deadline)
        if isinstance(statement, st.DropMqttRule) or node.settings.mqtt_enabled:
            return None
        return Completion(EXECUTED, warnings=(_PORT_IS_OFF,))

    def _resolve(self, session: Session, rule: MqttRule) -> MqttRule:
        """Check a rule against the catalog, and return it with its zone and its time of creation."""
        # A rule of an earlier release may keep its pattern, because naming a level would divide its series.
        if not any((old.topic, old.tags) == (rule.topic, rule.tags) for old in self._node.meta.state.mqtt_rules.all()):
            check_series_are_apart(rule)
        catalog = self._node.meta.state.tables
        catalog.check_restorable(rule.database, (), is_renamed=True)  # the database exists or can be created
        table = catalog.get(rule.database, rule.table)
        if table is not None and not table.is_base_table:
            raise semantic_error(f"'{table.full_name}' is a view and cannot be written: choose a table")
        try:
            zone = canonical_zone(rule.time_zone or session.zone) if rule.time else ""
        except ValueError as error:
            raise semantic_error(f"{error}: write time_zone like 'Europe/Berlin' or '+01:00'") from None
        return structs.replace(rule, time_zone=zone, created_ms=self._node.world.clock.wall_ms())

    async def _preview(self, call: StatementCall, statement: st.PreviewMqttRule) -> ResultSet:
        node = self._node
        rule = self._resolve(call.session, statement.rule)
        message = RuleMessage(rule, statement.topic, statement.payload.encode(errors="replace"))
        if len(message.payload) > node.settings.mqtt_message_bytes_max:
            raise semantic_error("the payload exceeds mqtt_max_message_size")
        table = node.meta.state.tables.get(rule.database, rule.table)
        context = ReadContext(node.world.clock.wall_ns(), zone_info, 1_000_000 // self._per_ms)

        def build() -> ResultSet:
            columns = preview_columns(message, table, context)
            typed = [(name, kind, Column.of(kind.stored_type, cells)) for name, kind, cells in columns]
            return columns_result(typed, len(columns[0][2]))

        return await node.world.workers.run(build, pool=Pool.SHORT)

    async def _collect[ResponseT](self, method: PeerMethod[None, list[ResponseT]]) -> list[ResponseT]:
        node = self._node
        responses = await node.poll(node.registered, method, COLLECT_TIMEOUT_MS)
        return [item for response in responses.values() for item in response]

    async def _rules(self) -> ResultSet:
        by_rule: dict[tuple[str, int], list[RuleCounts]] = {}
        for counts in await self._collect(messages.MQTT_RULE_COUNTS):
            by_rule.setdefault((counts.name, counts.created_ms), []).append(counts)
        rows = []
        for rule in self._node.meta.state.mqtt_rules.all():
            by_node = by_rule.get((rule.name, rule.created_ms), [])
            stored = sum(counts.stored for counts in by_node)
            rejected = sum(counts.rejected for counts in by_node)
            ignored = sum(counts.ignored for counts in by_node)
            replaced = sum(counts.replaced for counts in by_node)
            diverted = sum(counts.diverted for counts in by_node)
            kept = sum(counts.kept for counts in by_node)
            empty = sum(counts.empty for counts in by_node)
            error_ms, error = max(((counts.last_error_ms, counts.last_error) for counts in by_node), default=(0, ""))
            definition = rule.name, rule.topic, rule.database, rule.table, options_text(rule)
            last_error = error_ms * self._per_ms or None, error or None
            rows.append(
                (*definition, stored, rejected, *last_error, ignored, replaced, diverted, kept, empty, ignored - empty)
            )
        return rows_result(_RULE_TITLES, rows)

    async def _rejections(self, session: Session) -> ResultSet:
        """List the topics with waiting messages, and then those whose messages were only dropped or refused."""
        state = self._node.meta.state
        dropped = await self._dropped_topics()
        rows = []
        for waiting in await self._kept.topics(TOPICS_MAX):
            rule = state.mqtt_rules.topics.match(waiting.topic)
            may_read = session.user == state.auth.administrator
            details = waiting.last_time, waiting.sender, waiting.error, waiting.sample if may_read else ""
            count = waiting.messages + (dropped.pop(waiting.topic)[2] if waiting.topic in dropped else 0)
            rows.append((waiting.topic, rule.name if rule else None, count, *details, waiting.messages))
        return rows_result(_REJECTION_TITLES, [*rows, *dropped.values()])

    async def _dropped_topics(self) -> dict[str, tuple[Any, ...]]:
        """Return the rows of SHOW MQTT REJECTIONS that the nodes have in memory, by topic."""
        by_topic: dict[str, list[RejectedTopic]] = {}
        for rejected in sorted(await self._collect(messages.MQTT_REJECTIONS), key=lambda item: -item.last_ms):
            by_topic.setdefault(rejected.topic, []).append(rejected)
        rows = {}
        for topic, by_node in list(by_topic.items())[:TOPICS_MAX]:
            latest = by_node[0]
            rule = self._node.meta.state.mqtt_rules.topics.match(topic)
            if not latest.precedes(rule):
                count = sum(rejected.messages for rejected in by_node)
                details = latest.sender, latest.error, latest.sample.decode(errors="replace")
                rows[topic] = topic, rule.name if rule else None, count, latest.last_ms * self._per_ms, *details, 0
        return rows

    async def _serve_counts(self, _: None, __: Deadline) -> list[RuleCounts]:
        return self._published().rule_counts()

    async def _serve_rejections(self, _: None, __: Deadline) -> list[RejectedTopic]:
        return self._published().rejected_topics()
