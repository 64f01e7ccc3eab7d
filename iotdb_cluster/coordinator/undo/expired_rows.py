"""Counts the rows that an undo brings back under a TTL that hides them, and refuses an undo that would lose some."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.blocks import Tablet, device_numbers, times_of
from iotdb_cluster.common.cache import Memo
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.wording import count_of, duration_literal
from iotdb_cluster.coordinator.schema.catalog import database_ref
from iotdb_cluster.coordinator.undo.progress import Progress, UndoServices
from iotdb_cluster.coordinator.undo.sources import list_steps, stored_pages, tablets_of
from iotdb_cluster.meta import DatabaseRecord, MetaState, TtlRules
from iotdb_cluster.meta.ttl_policies import TtlPolicy
from iotdb_cluster.meta.undo_interims import table_rename
from iotdb_cluster.meta.undo_records import DroppedDatabases, DroppedTables, Reverted, UndoRecord
from iotdb_cluster.meta.undo_refusals import refusal
from iotdb_cluster.meta.undo_selections import Selection
from iotdb_cluster.schema import Glob, split_path
from iotdb_cluster.sql.names import display_path
from iotdb_cluster.tables.layout import ROW_MARKER

COUNTED_MAX = 1_000_000  # rows or points of one database; a count that goes on would only delay the undo


class _Hiding(NamedTuple):
    """A change of what has expired in a database. Both policies refer to the Unix time 0, as from `TtlPolicy.at`."""

    database: DatabaseRecord
    before: TtlPolicy
    after: TtlPolicy


class _HiddenCounter:
    """Counts the selected rows of a table, or points of the tree, that a change hides."""

    def __init__(self, services: UndoServices, hiding: _Hiding, selections: Sequence[Selection]) -> None:
        self._node = services.node
        self._is_table = is_table_path(hiding.database.path)
        self._policies = [(policy, TtlRules.load(policy.rules.items())) for policy in (hiding.before, hiding.after)]
        self._selections = [(item, list(map(Glob.parse, item.globs))) for item in selections]
        self._cutoffs = Memo[str, list[int]](self._cutoffs_of)

    def _cutoffs_of(self, device: str) -> list[int]:
        ttls = (rules.of(device, policy.database, policy.ttl_ms) for policy, rules in self._policies)
        return [max(INT64_MIN, self._node.valid_from(0, ttl_ms)) for ttl_ms in ttls]

    def _selects(self, globs: Sequence[Glob], device: str, measurement: str) -> bool:
        nodes = split_path(device)
        tests = (glob.touches(nodes) if self._is_table else glob.matches([*nodes, measurement]) for glob in globs)
        return not globs or any(tests)

    def count(self, tablet: Tablet) -> int:
        (devices, numbers), times = device_numbers(tablet), times_of(tablet)
        bounds = np.array([self._cutoffs[device] for device in devices], np.int64)[numbers]
        is_hidden = (bounds[:, 0] <= times) & (times < bounds[:, 1])
        total = 0
        for measurement, column in zip(tablet.shape.measurements, tablet.columns, strict=True):
            is_selected = np.zeros(len(times), np.bool_)
            for item, globs in self._selections:
                by_device = np.array([self._selects(globs, device, measurement) for device in devices], np.bool_)
                is_selected |= by_device[numbers] & (item.low <= times) & (times <= item.high)
            total += int(np.count_nonzero(is_hidden & is_selected & column.mask()))
        return total


async def _count_hidden(progress: Progress, hiding: _Hiding, selections: Sequence[Selection]) -> int:
    """Return how many selected rows or points a change hides, or any number from `COUNTED_MAX` on."""
    node, database = progress.services.node, database_ref(hiding.database)
    low = max(node.valid_from(0, hiding.before.longest), min(item.low for item in selections))
    high = min(node.valid_from(0, hiding.after.shortest) - 1, max(item.high for item in selections))
    if low > high or not hiding.before.outlasts(hiding.after):
        return 0
    counter, total = _HiddenCounter(progress.services, hiding, selections), 0
    pattern = rf".*\.{ROW_MARKER}" if is_table_path(database.path) else None
    for shard in (await list_steps(progress, database, 0)).slots.items():
        if not low // node.partition_interval <= key_partition(shard[0]) <= high // node.partition_interval:
            continue
        async for page in stored_pages(progress, database, shard, pattern, (low, high)):
            for tablet in await tablets_of(progress, page):
                total += await node.world.workers.run(counter.count, tablet)
            if total >= COUNTED_MAX:
                return total
    return total


def _amount(database: DatabaseRecord, count: int) -> str:
    return "at least " * (count >= COUNTED_MAX) + count_of(count, "rows" if is_table_path(database.path) else "points")


async def note_expired_rows(progress: Progress, record: UndoRecord) -> None:
    """Say how many of the rows that are back have expired since their statement."""
    node = progress.services.node
    state, now_ms = node.meta.state, node.clock.wall_ms()
    subject = record.subject
    selections = list(map(Selection, subject.database_ids)) if isinstance(subject, Reverted) else record.restored
    for database in filter(None, map(state.database, dict.fromkeys(item.database_id for item in selections))):
        if database.dropping or database.is_set_aside:
            continue
        current = state.ttl_policy(database)
        earlier = state.grace.history.ttls_since(record.id, database.id, current)
        hiding = _Hiding(database, earlier.at(record.origin.started_ms(now_ms)), current.at(now_ms))
        if count := await _count_hidden(
            progress, hiding, [item for item in selections if item.database_id == database.id]
        ):
            name = progress.services.name_of(database.path)
            progress.notes.add(
                f"Expired since the statement, and hidden by the TTL of {name}: {_amount(database, count)}."
            )


# --- drops whose names have been taken --------------------------------------------------------------------------------


class _Loss(NamedTuple):
    """Rows that a merge may hide, and the parts of the refusal before and after their number."""

    hiding: _Hiding
    cause: str
    advice: str


def _ttl_text(policy: TtlPolicy) -> str:
    return "no TTL" if policy.longest is None else f"a TTL of {duration_literal(policy.longest, 'ms')}"


def _table_losses(state: MetaState, record: UndoRecord, drop_ms: int, now_ms: int) -> Iterator[_Loss]:
    for table in record.subject.tables if isinstance(record.subject, DroppedTables) else ():
        interim = state.tables.get(table.database, table.name)
        if interim is not None and (storage := state.table_storage(interim.storage_path)) is not None:
            restored = TtlPolicy(storage.path, table.ttl_ms)
            yield _Loss(
                _Hiding(storage, state.ttl_policy(storage).at(now_ms), restored.at(drop_ms)),
                f"the dropped table has {_ttl_text(restored)}, which would hide",
                f"of the new '{interim.full_name}'. To let them expire, first run ALTER TABLE {interim.sql_name} SET "
                f"PROPERTIES TTL={table.ttl_ms}. To keep the two apart, run {table_rename(state, interim)}, and then "
                f"UNDO {record.number} FORCE",
            )


def _tree_losses(state: MetaState, record: UndoRecord, drop_ms: int, now_ms: int) -> Iterator[_Loss]:
    database_ids = record.subject.database_ids if isinstance(record.subject, DroppedDatabases) else ()
    for database in filter(None, map(state.database, database_ids)):
        if (successor := state.registry.successor_of(database.path)) is None:
            continue
        own, present = state.ttl_policy(database), state.ttl_policy(successor)
        inherits_ttl = successor.path == database.path and successor.ttl_ms is None
        merged, name = own if inherits_ttl else present, display_path(successor.path)
        remedy = f"UNSET TTL TO {name}" if own.ttl_ms is None else f"SET TTL TO {name} {own.ttl_ms}"
        yield _Loss(
            _Hiding(database, own.at(now_ms), merged.at(now_ms)),
            f"the new database {name} has a shorter TTL, which would hide",
            f"of the deleted one. First run {remedy} in a tree session",
        )
        yield _Loss(
            _Hiding(successor, present.at(now_ms), merged.at(drop_ms)),
            f"the deleted database has {_ttl_text(own)}, which would hide",
            f"of the new {name}. First give that the TTL which both shall have, with SET TTL in a tree session",
        )


async def check_no_rows_expire(services: UndoServices, record: UndoRecord) -> None:
    """Raise CallerError if merging what a statement has dropped with its successor would hide rows of either.

    Rows that were within the TTL at the drop would have expired without it too.
    """
    state, now_ms = services.node.meta.state, services.node.clock.wall_ms()
    arguments = state, record, record.origin.started_ms(now_ms), now_ms
    progress = Progress(services, lambda: None, "")
    for hiding, cause, advice in [*_table_losses(*arguments), *_tree_losses(*arguments)]:
        if count := await _count_hidden(progress, hiding, [Selection(hiding.database.id)]):
            raise refusal(f"{cause} {_amount(hiding.database, count)} {advice}")
