"""Keeps the MQTT messages that are not stored in full, and reports what is waiting."""

from __future__ import annotations

import base64
from collections.abc import Sequence
from itertools import compress
from typing import Any

from iotdb_cluster.auth import AuthState, GroupedPrivilege
from iotdb_cluster.auth.table_privileges import TablePrivilege
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.kept_messages import (
    KeepOutcome,
    KeptRow,
    MissingRule,
    RejectedMessage,
    UnstoredMessage,
    UnstoredValues,
)
from iotdb_cluster.common.limits import CHECKUP_SYNC_MS_MAX, ENTRY_BYTES_MAX, KIB, MIB
from iotdb_cluster.common.postgres.quoting import quote_string
from iotdb_cluster.common.terminal import printable
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.coordinator.access.privileges import PrivilegeChecker
from iotdb_cluster.coordinator.mqtt.kept_table import AFTER_DROP, KeptTable, MessageKey, encode_content
from iotdb_cluster.coordinator.mqtt.quotas import AccountKey, KeptQuotas, Source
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
PAYLOAD_SHARE = 0.25  # of a quota, in addition to it, for the messages that no replay can store
PAYLOAD_BYTES_MAX = MIB  # of a longer one, the start is kept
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
        can_store = await self._can_store_anything(session)
        is_device = _is_single_device(state.auth, session.user)

        def outcome_without_room(message: UnstoredMessage) -> KeepOutcome:
            # Each resend would store the stored part again, and a doubtful message would block its device for good.
            can_wait = is_device and not message.is_stored_in_part and _quota_share(message.error) == 1
            return KeepOutcome.REFUSED if can_wait or not can_store else KeepOutcome.EXCESS

        outcomes = zip(messages, are_kept, strict=True)
        return [KeepOutcome.KEPT if is_kept else outcome_without_room(message) for message, is_kept in outcomes]

    async def keep_payloads(self, session: Session, messages: Sequence[RejectedMessage]) -> list[KeepOutcome]:
        """Like `keep`, for the messages that no replay can store. They take no room from the others."""
        node = self._node
        if not node.meta.state.features.kept_payloads:
            return [KeepOutcome.EXCESS] * len(messages)
        session.require_open()
        self._privileges.require_writable()
        if not _has_any_grant(node.meta.state.auth, session.user):
            return [KeepOutcome.REFUSED] * len(messages)
        sender = self._sender_of(session)
        await self.quotas.prepare()
        are_kept = [
            self.quotas.admit(Source(sender, item.topic, only_payload=True), _payload_bytes(item), PAYLOAD_SHARE)
            async for item in paced(messages)
        ]
        kept = list(compress(messages, are_kept))
        rows = await run_by_cost(
            node.world.workers, _cost(kept), lambda: [_payload_row(sender, session, item) for item in kept]
        )
        await self._store({self._table.new_key(only_payload=True): row for row in rows})
        return [KeepOutcome.KEPT if is_kept else KeepOutcome.EXCESS for is_kept in are_kept]

    def _sender_of(self, session: Session) -> AccountKey:
        return AccountKey(session.user, account_of(self._node.meta.state.auth, session.user) or "")

    async def _write(self, session: Session, messages: Sequence[UnstoredMessage]) -> list[bool]:
        sender = self._sender_of(session)
        await self._assign_arrivals(messages)
        await self.quotas.prepare()
        rows = await run_by_cost(
            self._node.world.workers, _cost(messages), lambda: [_rows(sender, session, item) for item in messages]
        )
        are_kept = [
            all(len(row["content"]) <= CONTENT_BYTES_MAX for row in own)
            and self.quotas.admit(
                Source(sender, item.topic), sum(row["bytes"] for row in own), _quota_share(item.error)
            )
            async for own, item in paced(zip(rows, messages, strict=True))
        ]
        await self._store({self._table.new_key(): row for own in compress(rows, are_kept) for row in own})
        return are_kept

    async def _store(self, admitted: dict[MessageKey, dict[str, Any]]) -> None:
        if not admitted:
            return
        has_failed = True
        try:
            await self._table.write(admitted)
            has_failed = False
        finally:
            self.quotas.record_write(has_failed=has_failed)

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

    async def dropped_account_warning(self, user: str, account: str) -> WarningText:
        """Return a warning if messages of a dropped account may be waiting, and otherwise an empty one."""
        condition = f"user_name = {quote_string(user)} AND account = {quote_string(account)}"
        try:
            async with self._node.deadline(LISTING_MS_MAX).timeout():
                count = sum(row[0] for row in await self._table.select("count(*)", condition))
            subject = count_of(count, "kept MQTT messages") if count else ""
        except CallerError, TimeoutError:  # the account is gone, so its statement must succeed
            subject = "any kept MQTT messages"
        return WarningText(f"{subject} of {user} will keep waiting: {AFTER_DROP}" if subject else "")

    async def findings(self) -> list[Finding]:
        """Return the findings on the waiting messages of the whole cluster, if this node leads the meta group."""
        if not self._node.meta.leads:
            return []
        findings = []
        try:
            async with self._node.deadline(LISTING_MS_MAX).timeout():
                findings = await self._causes()
        except CallerError, TimeoutError:  # the last count is still worth reporting
            if self.quotas.messages:
                summary = f"{count_of(self.quotas.messages, 'MQTT messages')} waiting"
                findings.append(Finding.problem(summary, f"see SHOW MQTT REJECTIONS, then {_REMEDY}"))

        sender = self.quotas.largest_sender
        for owner, share, key in (
            ("all users", self.quotas.total_share, "mqtt_kept_total_mb"),
            (f"user {sender.user}", self.quotas.share_of(sender), "mqtt_kept_account_mb"),
        ):
            if findings and share >= WARNING_SHARE:
                text = f"the kept MQTT messages of {owner} use {share:.0%} of {key}; readings can soon be lost"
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


def _is_single_device(auth: AuthState, user: str) -> bool:
    """Return whether an account may write only the rows that have its own name in a tag."""
    privileges = {privilege for _, grants in auth.table_grants(user) for _, privilege, _ in grants.rows()}
    if TablePrivilege.INSERT in privileges or auth.grouped_rows(user, False):
        return False
    by_tag = [grant for grants in auth.tag_grants(user).values() for grant in grants.options]
    conditions = [grant.condition for grant in by_tag if grant.privilege is TablePrivilege.INSERT]
    return bool(conditions) and all(any(test.has_user and not test.values for test in tests) for tests in conditions)


def _cost(messages: Sequence[UnstoredMessage | RejectedMessage]) -> float:
    return sum(len(item.payload) for item in messages) / INLINE_BYTES_MAX + len(messages) / INLINE_ITEMS_MAX


def _payload_bytes(message: RejectedMessage) -> int:
    """Return the size with which a bare payload counts. It is known before the row is built."""
    size = len(message.payload)
    texts = len(message.topic) + len(shown_error(message.error))
    return ROW_BYTES + texts + min(size, SAMPLE_BYTES_MAX) + min(size, PAYLOAD_BYTES_MAX)


def _payload_row(sender: AccountKey, session: Session, message: RejectedMessage) -> dict[str, Any]:
    """Return a row whose content is the payload in Base64, so that the administrator can decode it."""
    return {
        "user_name": sender.user,
        "account": sender.account,
        "address": session.client,
        "topic": message.topic,
        "sample": message.payload[:SAMPLE_BYTES_MAX].decode(errors="backslashreplace"),
        "error": f"only the payload is kept: {shown_error(message.error)}",
        "content": base64.b64encode(message.payload[:PAYLOAD_BYTES_MAX]),
        "bytes": _payload_bytes(message),
    }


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
