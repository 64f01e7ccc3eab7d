"""Keeps the MQTT messages that can be stored after a repair, and reports what is waiting."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress
from typing import Any

from iotdb_cluster.auth import AuthState, GroupedPrivilege
from iotdb_cluster.auth.table_privileges import TablePrivilege
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.kept_messages import KeepOutcome, KeptRow, MissingRule, UnstoredMessage, UnstoredValues
from iotdb_cluster.common.limits import CHECKUP_SYNC_MS_MAX, ENTRY_BYTES_MAX, KIB
from iotdb_cluster.common.postgres.quoting import quote_string
from iotdb_cluster.common.terminal import printable
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.coordinator.access.privileges import PrivilegeChecker
from iotdb_cluster.coordinator.mqtt.kept_table import KeptTable, encode_content
from iotdb_cluster.coordinator.mqtt.quotas import AccountKey, KeptQuotas
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.meta.mqtt_records import account_of
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.rpc.published_messages import SAMPLE_BYTES_MAX, shown_error
from iotdb_cluster.runtime.held_writes import HELD_NS_MAX, held_ns
from iotdb_cluster.runtime.offload import INLINE_ITEMS_MAX, run_by_cost
from iotdb_cluster.runtime.turns import paced
from iotdb_cluster.tables.errors import DEVICE_DENIED
from iotdb_cluster.tables.mqtt.times import ArrivalTimes

INLINE_BYTES_MAX = 64 * KIB  # more is encoded on a worker thread
CONTENT_BYTES_MAX = ENTRY_BYTES_MAX - 256 * KIB  # leaves room for the other columns
ROW_BYTES = 100  # counted for each message, besides its texts
WARNING_SHARE = 0.5  # of a quota
# Messages that may never be stored are kept only until these shares of a quota are used, to leave room for the others.
UNWANTED_SHARE = 0.75  # the operator may have left out their rule or their tags on purpose
DOUBTFUL_SHARE = 0.5
CAUSES_SHOWN_MAX = 5
LISTING_MS_MAX = 2 * CHECKUP_SYNC_MS_MAX  # a node must send its report to `iotdb doctor` in time
_REMEDY = "repair the cause and run REPLAY MQTT MESSAGES, or run DISCARD MQTT MESSAGES; see docs/mqtt-replay.md"


class MessageKeeper:
    """Writes messages to the table of kept messages, as far as the quotas allow."""

    def __init__(self, node: NodeContext, privileges: PrivilegeChecker, table: KeptTable) -> None:
        self._node = node
        self._privileges = privileges
        self._table = table
        self.quotas = KeptQuotas(node, table)
        self._arrivals = ArrivalTimes(node.world.clock.wall_ms, HELD_NS_MAX // 1_000_000)

    async def keep(self, session: Session, messages: Sequence[UnstoredMessage]) -> list[KeepOutcome]:
        """Return the outcome of each message, once those that are kept are durable. Raises CallerError."""
        session.require_open()
        self._privileges.require_writable()
        state = self._node.meta.state
        if not _has_any_grant(state.auth, session.user):
            return [KeepOutcome.REFUSED] * len(messages)
        are_kept = await self._write(session, messages)
        if all(are_kept):
            return [KeepOutcome.KEPT] * len(messages)
        other = KeepOutcome.EXCESS if await self._can_store_anything(session) else KeepOutcome.REFUSED
        return [KeepOutcome.KEPT if is_kept else other for is_kept in are_kept]

    async def _write(self, session: Session, messages: Sequence[UnstoredMessage]) -> list[bool]:
        node = self._node
        sender = AccountKey(session.user, account_of(node.meta.state.auth, session.user) or "")
        cost = sum(len(item.payload) for item in messages) / INLINE_BYTES_MAX + len(messages) / INLINE_ITEMS_MAX
        await self._assign_arrivals(messages)
        await self.quotas.prepare()
        rows = await run_by_cost(node.world.workers, cost, lambda: [_rows(sender, session, item) for item in messages])
        are_kept = [
            all(len(row["content"]) <= CONTENT_BYTES_MAX for row in own)
            and self.quotas.admit(sender, sum(row["bytes"] for row in own), _quota_share(item.error))
            for own, item in zip(rows, messages, strict=True)
        ]
        if kept := {self._table.new_key(): row for own in compress(rows, are_kept) for row in own}:
            has_failed = True
            try:
                await self._table.write(kept)
                has_failed = False
            finally:
                self.quotas.record_write(has_failed=has_failed)
        return are_kept

    async def _assign_arrivals(self, messages: Sequence[UnstoredMessage]) -> None:
        """Give each record of the messages without a rule its own time, because their future rule may read none."""
        held_ms = held_ns() // 1_000_000
        records = (
            message
            for message in messages
            if isinstance(message.error, MissingRule)
            for _ in range(message.error.records)
        )
        async for message in paced(records):
            arrival_ms = self._arrivals.assign(message.topic, held_ms)
            message.error.content.rows.append(KeptRow(self._table.time_of(arrival_ms)))

    async def _can_store_anything(self, session: Session) -> bool:
        """Return whether the user may write to the tree or to an existing table, or may be able to create a table."""
        node = self._node
        auth = node.meta.state.auth
        if not self._privileges.is_restricted(session.user) or any(
            privilege == GroupedPrivilege.WRITE_DATA for _, _, privilege, _ in auth.grouped_rows(session.user, False)
        ):
            return True
        access = TableAccess(node, session)
        held = {privilege for _, grants in auth.table_grants(session.user) for _, privilege, _ in grants.rows()}
        may_insert = TablePrivilege.INSERT in held or bool(auth.tag_grants(session.user))
        if may_insert and TablePrivilege.CREATE in held and node.settings.auto_create_schema:
            return True
        async for table in paced(list(node.meta.state.tables.all_tables()) if may_insert else []):
            is_current = node.meta.state.tables.get(table.database, table.name) is table
            if table.is_base_table and is_current and access.granted_devices(TablePrivilege.INSERT, table):
                return True
        return False

    async def dropped_account_warning(self, user: str, account: str) -> str:
        """Return a warning if messages of a dropped account may be waiting, and otherwise ""."""
        condition = f"user_name = {quote_string(user)} AND account = {quote_string(account)}"
        try:
            async with self._node.deadline(LISTING_MS_MAX).timeout():
                count = sum(row[0] for row in await self._table.select("count(*)", condition))
        except (CallerError, TimeoutError):  # the account is gone, so its statement must succeed
            return f"Warning: any kept MQTT messages of {user} can no longer be replayed. See SHOW MQTT REJECTIONS."
        if not count:
            return ""
        advice = "The administrator can still read and discard them; see docs/mqtt-replay.md."
        return f"Warning: {count_of(count, 'kept MQTT messages')} of {user} can no longer be replayed. {advice}"

    async def findings(self) -> list[Finding]:
        """Return the findings on the waiting messages of the whole cluster, if this node leads the meta group."""
        if not self._node.meta.leads:
            return []
        findings = []
        try:
            async with self._node.deadline(LISTING_MS_MAX).timeout():
                findings = await self._causes()
        except (CallerError, TimeoutError):  # the last count is still worth reporting
            if self.quotas.messages:
                summary = f"{count_of(self.quotas.messages, 'MQTT messages')} waiting"
                findings.append(Finding.problem(summary, f"see SHOW MQTT REJECTIONS, then {_REMEDY}"))

        sender = self.quotas.largest_sender
        for owner, share, key in (
            ("all users", self.quotas.total_share, "mqtt_kept_total_mb"),
            (f"user {sender.user}", self.quotas.share_of(sender), "mqtt_kept_account_mb"),
        ):
            if findings and share >= WARNING_SHARE:
                text = f"the kept MQTT messages of {owner} use {share:.0%} of {key}; beyond it, readings can be lost"
                findings.append(Finding.problem(text, f"raise that key, or {_REMEDY}"))
        return findings

    async def _causes(self) -> list[Finding]:
        """Return a finding for each of the most frequent errors. One mistake usually affects the topics of a fleet."""
        columns = "error, count(*), min(topic), count(DISTINCT topic), min(user_name), count(DISTINCT user_name)"
        causes = await self._table.select(
            columns, "true", f"GROUP BY error ORDER BY 2 DESC, 1 LIMIT {CAUSES_SHOWN_MAX + 1}"
        )
        findings = []
        for error, messages, topic, topics, user, users in causes[:CAUSES_SHOWN_MAX]:
            reason = printable(error)
            sources = f"on the topic {_first_of(repr(topic), topics)}, from {_first_of(user, users)}"
            findings.append(
                Finding.problem(f"{count_of(messages, 'MQTT messages')} waiting {sources}: {reason}", _REMEDY)
            )
        if len(causes) > CAUSES_SHOWN_MAX:
            findings.append(Finding.problem("more MQTT messages wait with other errors", "see SHOW MQTT REJECTIONS"))
        return findings


def _quota_share(error: UnstoredValues) -> float:
    """Return the used part of a quota from which on such a message is no longer kept."""
    if error.is_doubtful:
        return DOUBTFUL_SHARE
    return UNWANTED_SHARE if isinstance(error, MissingRule) or error.message.startswith(DEVICE_DENIED) else 1


def _first_of(name: str, count: int) -> str:
    return name if count == 1 else f"{name} and {count - 1:,} more"


def _has_any_grant(auth: AuthState, user: str) -> bool:
    return bool(auth.tag_grants(user) or auth.table_grants(user) or auth.grouped_rows(user, False))


def _rows(sender: AccountKey, session: Session, message: UnstoredMessage) -> list[dict[str, Any]]:
    return [_row(sender, session, message, part) for part in (message.error, message.error.unread) if part is not None]


def _row(sender: AccountKey, session: Session, message: UnstoredMessage, part: UnstoredValues) -> dict[str, Any]:
    content, size = encode_content(part.content)
    texts = {
        "user_name": sender.user,
        "account": sender.account,
        "address": session.client,
        "topic": message.topic,
        "sample": message.payload[:SAMPLE_BYTES_MAX].decode(errors="replace"),
        "error": shown_error(part),
    }
    return {**texts, "content": content, "bytes": ROW_BYTES + size + sum(map(len, texts.values()))}
