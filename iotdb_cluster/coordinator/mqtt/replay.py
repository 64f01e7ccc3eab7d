"""Executes REPLAY MQTT MESSAGES and DISCARD MQTT MESSAGES."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport.messages import BACKUP_IS_PINNING
from iotdb_cluster.common.errors import CallerError, Status, UnhandledStatement
from iotdb_cluster.common.kept_messages import KeptContent, KeptRow, PayloadFormat
from iotdb_cluster.common.mqtt_rules import MqttRule, RuleMessage
from iotdb_cluster.common.postgres.quoting import quote_string
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.coordinator.mqtt.backup_notices import post_replay_notices
from iotdb_cluster.coordinator.mqtt.kept_table import AFTER_DROP, KeptMessage, KeptTable, MessageKey, encode_content
from iotdb_cluster.coordinator.mqtt.line_writer import LineMessageWriter
from iotdb_cluster.coordinator.mqtt.quotas import KeptQuotas
from iotdb_cluster.coordinator.mqtt.superseded import ReplayedRows, sort_out_superseded, superseded_warning
from iotdb_cluster.coordinator.mqtt.tree_writer import TreeMessageWriter
from iotdb_cluster.coordinator.mqtt.writer import RuleWriter
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.tables.results import rows_result
from iotdb_cluster.coordinator.tables.statement_handlers import StatementHandlers
from iotdb_cluster.coordinator.write.names import parse_device
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.meta.mqtt_records import account_of
from iotdb_cluster.rpc.handler import ResultSet, Session
from iotdb_cluster.rpc.published_messages import shown_error
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.tasks import gather_all
from iotdb_cluster.runtime.turns import next_turn, paced
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.mqtt.repairs import is_settled, replay_rounds, row_key
from iotdb_cluster.tables.mqtt.rereading import CHANGED_OPTIONS, COLLIDES, ReplayedArrivals, Rereading, read_again
from iotdb_cluster.tables.mqtt.rows import ReadContext

CONCURRENT_SENDERS_MAX = 32
WRITE_VALUES_MAX = 1_000  # per write, unless a single row or a message under a rule has more
BACKUP_WAIT_MS_MAX = 900_000  # longer than a backup may take to pin its files
BACKUP_RESPONSE_MS_MAX = 3_000
BACKUP_POLL_S = 0.2
_NO_RULE = "no rule stores the topic: create one, or discard the message"


class MessageWriters(NamedTuple):
    """The writer for each format of payloads."""

    rules: RuleWriter
    lines: LineMessageWriter
    tree: TreeMessageWriter


@dataclass(slots=True)
class _Item:
    """A message under a rule, or one row of another message. Its write leaves the unstored `rows`, with their error."""

    message: KeptMessage
    rows: list[KeptRow]
    rule: MqttRule | None = None
    error: CallerError | None = None

    def hold(self, collided: list[KeptRow]) -> None:
        """Let rows wait in full, although a write has stored those of their values that met empty cells."""
        records = {row.record for row in collided}
        self.rows = [*(row for row in self.rows if row.record not in records), *collided]
        self.error = self.error or semantic_error(COLLIDES)


class _ReadPage(NamedTuple):
    """The messages of a page that have rows to write. Those under rules have only these rows in their content.

    `readings` has the stored content of each of the latter, with the result of reading it under the current rule.
    """

    messages: list[KeptMessage]
    readings: dict[MessageKey, tuple[KeptContent, Rereading]]


@dataclass(eq=False, repr=False)
class KeptStatements:
    """Replays and discards kept messages.

    The `writers` fill only empty cells. `take_superseded_rows` returns where they have met another value.
    """

    _node: NodeContext
    _table: KeptTable
    _quotas: KeptQuotas
    _writers: MessageWriters
    _take_superseded_rows: Callable[[], list[tuple[str, int]]]

    def __post_init__(self) -> None:
        self._running = asyncio.Lock()

    def add_handlers(self, handlers: StatementHandlers) -> None:
        handlers.add(st.KeptMessagesStatement, self._execute)

    async def _execute(self, _: StatementCall, statement: st.KeptMessagesStatement) -> ResultSet:
        condition = _condition(statement)
        async with self._running:
            try:
                if isinstance(statement, st.ReplayMqttMessages):
                    result = await self._replay(condition, statement.user)
                elif isinstance(statement, st.DiscardMqttMessages):
                    result = rows_result("discarded:INT64", [(await self._table.discard(condition),)])
                else:
                    raise UnhandledStatement(type(statement).__name__)
                await self._table.clean_up()
            finally:
                if self._table.exists:
                    await self._quotas.announce_removal()
        return result

    async def _replay(self, condition: str, user: str | None) -> ResultSet:
        """Replay messages. Those of a named `user` get the privileges of the account that has this name now."""
        account = None if user is None else account_of(self._node.meta.state.auth, user)
        self._take_superseded_rows()  # an interrupted replay may have left some
        self._writers.rules.forget_rows()  # those of an earlier replay may have been deleted
        replayed = superseded = 0
        total = await self._table.count_payloads(condition)
        arrivals = ReplayedArrivals()
        async for page in self._table.pages(condition):
            messages = [message._replace(account=account) async for message in paced(page)] if account else page
            finished, conflicts = await self._replay_page(await self._readable(messages, arrivals))
            replayed += finished
            superseded += conflicts
            total += len(page)
        counts = replayed, total - replayed, superseded
        result = rows_result("replayed:INT64 waiting:INT64 superseded_rows:INT64", [counts])
        if superseded:
            result.header = replace(result.header, warnings=(superseded_warning(superseded),))

        # After a mistyped user or filter, the counts look as if nothing were left to replay.
        if not total and condition != "true" and self._table.exists:
            ((others,),) = await self._table.select("count(*)", "true")
            if others:
                text = f"no message matches this user or topic; SHOW MQTT REJECTIONS lists {count_of(others, 'others')}"
                result.header = replace(result.header, warnings=(WarningText(text),))
        return result

    async def _readable(self, page: list[KeptMessage], arrivals: ReplayedArrivals) -> _ReadPage:
        """Return the messages that have rows under the current rules, and record why the others have none."""
        node = self._node
        unit_ns = 1_000_000 // PER_MS[node.settings.timestamp_precision]
        context = ReadContext(node.world.clock.wall_ns(), zone_info, unit_ns)
        rules = {
            message.key: node.meta.state.mqtt_rules.topics.match(message.topic)
            async for message in paced(page)
            if message.content.format in (PayloadFormat.UNREAD, PayloadFormat.RULE)
        }
        if not rules:
            return _ReadPage(page, {})
        readable, errors = await node.world.workers.run(_read_by_rules, page, rules, context, arrivals, pool=Pool.LONG)
        await self._table.write({key: {"error": error} for key, error in errors.items()})
        return readable

    async def _replay_page(self, page: _ReadPage) -> tuple[int, int]:
        """Write messages and record what is left. Return the numbers of finished messages and superseded rows."""
        workers = self._node.world.workers
        keyed = [entry async for entry in paced(self._items(page.messages))]
        originals = {
            id(item): ReplayedRows(item.message, item.rows, keys, item.rule) async for item, keys in paced(keyed)
        }
        superseded = []
        outage = None
        for items in await workers.run(replay_rounds, keyed, pool=Pool.LONG):
            await self._write_round(items)
            if conflicts := self._take_superseded_rows():
                replayed = [originals[id(item)] async for item in paced(items)]
                described, held = await workers.run(sort_out_superseded, replayed, conflicts, pool=Pool.LONG)
                superseded += described
                async for index, rows in paced(held.items()):
                    items[index].hold(rows)
            # Older messages must not take the cells that this round may have left empty.
            if outage := next((item.error for item in items if item.error and not is_settled(item.error)), None):
                break

        stored, changed = await workers.run(_progress, page, [item for item, _ in keyed], pool=Pool.LONG)
        await self._table.write({self._table.new_key(): row async for row in paced(superseded)})
        if stored or changed:
            await self._wait_for_backups()
        await self._table.write({key: {"bytes": 0} for key in stored})
        await self._table.write(changed)
        if outage is not None:
            raise outage
        return len(stored), len(superseded)

    async def _wait_for_backups(self) -> None:
        """Wait until no backup is pinning files. One that lacks the replayed values must still find their messages."""
        node = self._node
        deadline = node.deadline(BACKUP_WAIT_MS_MAX)
        while any((responses := await node.poll(node.registered, BACKUP_IS_PINNING, BACKUP_RESPONSE_MS_MAX)).values()):
            deadline.check("a running backup pinned its files")
            await asyncio.sleep(BACKUP_POLL_S)
        if unresponsive := set(node.registered).difference(responses):
            await post_replay_notices(node, unresponsive)

    def _items(self, page: list[KeptMessage]) -> Iterator[tuple[_Item, list[Hashable]]]:
        """Yield the items of a page, newest first, each with keys that are equal for rows that may be the same."""
        for message in page:
            content = message.content
            if content.format is PayloadFormat.RULE:
                rule = self._node.meta.state.mqtt_rules.topics.match(message.topic)
                attributes = [] if rule is None else self._attributes(rule.database, rule.table)
                yield _Item(message, content.rows, rule), [row_key(row, attributes) for row in content.rows]
                continue
            for row in reversed(content.rows):
                if content.format is PayloadFormat.TREE:
                    yield _Item(message, [row]), [(parse_device(row.source), row.time)]
                else:
                    yield _Item(message, [row]), [row_key(row, self._attributes(content.database, row.source))]

    def _attributes(self, database: str, name: str) -> list[str]:
        table = self._node.meta.state.tables.get(database.lower(), name.lower())
        return [] if table is None else [column.name for column in table.attributes]

    async def _write_round(self, items: list[_Item]) -> None:
        by_sender: dict[Hashable, list[_Item]] = {}
        async for item in paced(items):
            message = item.message
            key = message.user, message.account, message.content.format, message.content.database
            by_sender.setdefault(key, []).append(item)
        pending = iter(by_sender.values())

        async def write_pending() -> None:
            for own in pending:
                for batch in _batches(own):
                    try:
                        await self._write(batch)
                    except CallerError as error:
                        for failed in batch:
                            failed.error = error.with_traceback(None)
                    if not all(is_settled(written.error) for written in batch):
                        return
                    await next_turn()

        await gather_all(write_pending() for _ in range(min(len(by_sender), CONCURRENT_SENDERS_MAX)))

    async def _write(self, items: list[_Item]) -> None:
        """Write items of one sender and format."""
        session = self._session_of(items[0].message)
        content = items[0].message.content
        if content.format is PayloadFormat.RULE:
            await self._write_by_rules(session, items)
            return
        rows = [item.rows[0] for item in items]
        if content.format is PayloadFormat.TREE:
            failed = await self._writers.tree.replay(session, rows)
        else:
            failed = await self._writers.lines.replay(session, content.database, rows)
        for index, item in enumerate(items):
            item.rows = [failed[index].rest()] if index in failed else []
            item.error = failed[index].error if index in failed else None

    async def _write_by_rules(self, session: Session, items: list[_Item]) -> None:
        matched = []
        for item in items:
            topic = item.message.topic
            content = item.message.content
            if item.rule is None or item.rule.ignores(topic):
                item.error = semantic_error(_NO_RULE)
            elif item.rule.list_keys != content.list_keys:
                item.error = semantic_error(CHANGED_OPTIONS)
            else:
                kept = {row.record: row for row in item.rows}
                matched.append((item, RuleMessage(item.rule, topic, content.payload, kept=kept)))
        errors = await self._writers.rules.write(session, [message for _, message in matched])
        for (item, message), error in zip(matched, errors, strict=True):
            item.rows = list((message.kept or {}).values())
            if item.rows:
                item.error = error or semantic_error("the rule now leaves out these values: check its option 'fields'")

    def _session_of(self, message: KeptMessage) -> Session:
        auth = self._node.meta.state.auth
        user = message.user if message.account else auth.administrator  # a restore can change that name
        if account_of(auth, user) != message.account:
            raise CallerError(Status.NO_PERMISSION, f"the account {user} that sent it was dropped: {AFTER_DROP}")
        return Session(0, user, "Z", "a replay of MQTT messages", CURRENT_DIALECT)


def _read_by_rules(
    page: list[KeptMessage], rules: dict[MessageKey, MqttRule | None], context: ReadContext, arrivals: ReplayedArrivals
) -> tuple[_ReadPage, dict[MessageKey, str]]:
    """Read the messages in `rules`. Return the page without those that fail, and their errors if these are new."""
    readable = _ReadPage([], {})
    errors = {}
    for message in page:
        if message.key not in rules:
            readable.messages.append(message)
            continue
        try:
            if (rule := rules[message.key]) is None or rule.ignores(message.topic):
                raise semantic_error(_NO_RULE)
            at_arrival = context._replace(now_ns=message.key.time * context.unit_ns)
            reading = read_again(message.content, message.topic, rule, at_arrival, arrivals)
        except CallerError as error:
            if shown_error(error) != message.error:
                errors[message.key] = shown_error(error)
            continue
        ready = KeptContent(
            PayloadFormat.RULE, reading.ready, payload=message.content.payload, list_keys=rule.list_keys
        )
        readable.messages.append(message._replace(content=ready))
        readable.readings[message.key] = message.content, reading
    return readable, errors


def _batches(items: Sequence[_Item]) -> Iterator[list[_Item]]:
    """Divide items into writes. The newest come first, because an attribute keeps the first value that it gets."""
    batch: list[_Item] = []
    values = 0
    for item in reversed(items):
        batch.append(item)
        values += sum(len(row.values) + len(row.positions) for row in item.rows)
        if values >= WRITE_VALUES_MAX or item is items[0]:
            yield batch[::-1]
            batch = []
            values = 0


def _progress(page: _ReadPage, items: list[_Item]) -> tuple[list[MessageKey], dict[MessageKey, dict[str, Any]]]:
    """Return the messages that are stored in full, and the changed fields of the others."""
    unstored: dict[MessageKey, list[_Item]] = {}
    for item in reversed(items):
        if item.rows:
            unstored.setdefault(item.message.key, []).append(item)
    finished = []
    changed = {}
    for message in page.messages:
        own = unstored.get(message.key, [])
        rows = [row for item in own for row in item.rows]
        earlier, reading = page.readings.get(message.key, (message.content, Rereading([], [], None)))
        if not rows and not reading.held:
            finished.append(message.key)
            continue

        content = earlier  # until a value is stored, the message can still be read under any other rule
        if rows != message.content.rows:
            content = structs.replace(message.content, rows=[*rows, *reading.held])
            content = structs.replace(content, format=PayloadFormat.UNREAD) if reading.held else content
        causes = [*(item.error for item in own), reading.error]
        error = next((shown_error(cause) for cause in causes if cause and is_settled(cause)), message.error)
        if (error, content) != (message.error, earlier):
            changed[message.key] = {"error": error, "content": encode_content(content)[0]}
    return finished, changed


def _condition(statement: st.KeptMessagesStatement) -> str:
    """Return the SQL condition for the messages that a statement selects."""
    terms = [] if statement.user is None else [f"user_name = {quote_string(statement.user)}"]
    if statement.topic_filter != "#":
        levels = statement.topic_filter.removesuffix("/#").split("/")
        pattern = "/".join("[^/]*" if level == "+" else re.escape(level) for level in levels)
        end = "(?s:/.*)?" if statement.topic_filter.endswith("/#") else ""
        terms.append(f"regexp_like(topic, {quote_string(pattern + end)})")
    return " AND ".join(terms) or "true"
