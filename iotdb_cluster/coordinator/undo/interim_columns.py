"""Chooses the column of a dropped table for each one of its interim table, as its writers would have done."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec import structs

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.meta import MetaState, undo_interims
from iotdb_cluster.meta.undo_records import ColumnTarget, DroppedColumn, DroppedTables, UndoRecord
from iotdb_cluster.meta.undo_refusals import refusal
from iotdb_cluster.meta.undo_tables import fits_category, spare_name, spare_suffix
from iotdb_cluster.tables.catalog import DEFAULT_POLICY, Category, LineSource, Table, TableColumn
from iotdb_cluster.tables.column_quota import is_added_by_limited_account
from iotdb_cluster.tables.line_protocol.fitting import choose_columns
from iotdb_cluster.tables.line_protocol.lines import LineKey
from iotdb_cluster.tables.line_protocol.targets import LineTarget
from iotdb_cluster.tables.senders import Sender


def _written_names(table: Table, interim: Table, columns: Sequence[TableColumn]) -> dict[int, str]:
    """Return, by id, the names in `table` to which the senders of some columns of `interim` write. They may be new."""
    sent = [column for column in columns if column.category is not Category.ATTRIBUTE]  # no line creates one
    keys = {item.id: LineKey(item.spelling, item.category, item.type) for item in sent if item.spelling is not None}
    is_limited = interim.shares_claim or any(map(is_added_by_limited_account, columns))
    target = LineTarget(
        ObjectName(table.database, table.name),
        interim.line_source or LineSource(table.database, DEFAULT_POLICY, table.name),
        table.by_name,
        precision="",
        table_id=table.id,
        shares_claim=table.shares_claim,
        sender=Sender("a limited account" if is_limited else ""),
        renamed_labels=table.renamed_labels,
    )
    chosen = choose_columns(list(keys.values()), target)
    names = {}
    for column in columns:
        by_name = table.by_written_name.get(column.name) or table.renamed_labels.get(column.name) or column
        names[column.id] = (chosen.get(keys[column.id], column) if column.id in keys else by_name).name
    return names


def _table_targets(state: MetaState, record: UndoRecord, table: Table, interim: Table) -> Iterator[ColumnTarget]:
    def refuse(reason: str) -> Exception:
        return undo_interims.cannot_merge(record, reason, undo_interims.table_rename(state, interim))

    if not table.can_hold(interim.kind):
        raise refuse(f"the new '{interim.full_name}' is {interim.kind.phrase}, and the dropped one {table.kind.phrase}")
    sources = {own.line_source for own in (table, interim) if own.line_source is not None}
    if len(sources) > 1 and not (table.shares_claim or interim.shares_claim):
        raise refuse(f"the new table '{interim.full_name}' has the lines of another measurement or retention policy")
    columns = [column for column in interim.columns if column.category is not Category.TIME]
    names, taken = _written_names(table, interim, columns), set[str]()

    def has_other_type(column: TableColumn) -> bool:
        return column.type is not table.by_name.get(names[column.id], column).type

    for column in sorted(columns, key=has_other_type):
        name = names[column.id]
        target = table.by_name.get(name)
        if target is not None and not fits_category(column, target):
            if Category.TAG in (column.category, target.category):  # its rows would belong to other devices
                categories = (
                    f"{column.category.name} in the new table '{interim.full_name}', and was {target.category.name}"
                )
                raise refuse(f"'{column.name}' has the category {categories}")
            name = spare_name(column.name, spare_suffix(record.number))
        elif name in taken and (target is None or target.category is Category.FIELD):
            is_free = column.name not in taken and column.name not in table.by_name
            name = column.name if is_free else spare_name(column.name, spare_suffix(record.number))
        taken.add(name)
        yield ColumnTarget(interim.id, column.id, name)


def column_targets(node: NodeContext, record: UndoRecord) -> list[ColumnTarget]:
    """Return the target of each interim column of a drop. Raises CallerError if they cannot be merged."""
    state, subject = node.meta.state, record.subject
    if isinstance(subject, DroppedTables):
        pairs = ((table, state.tables.get(table.database, table.name)) for table in subject.tables)
        return [
            target for table, interim in pairs if interim for target in _table_targets(state, record, table, interim)
        ]
    if not isinstance(subject, DroppedColumn) or not (owner := state.tables.by_id(subject.database, subject.table_id)):
        return []
    if (column := owner.by_name.get(subject.column.name)) is None:
        return []
    restored = structs.replace(owner, columns=tuple(subject.column if own is column else own for own in owner.columns))
    if _written_names(restored, owner, [column])[column.id] != column.name or not fits_category(column, subject.column):
        reason = f"the senders of the new column '{column.name}' of '{owner.full_name}' could not write the dropped one"
        raise undo_interims.cannot_merge(record, reason, undo_interims.column_rename(owner, column))
    if column.category is Category.TAG and (short_nodes := node.undo_space.short_nodes(node.settings)):
        reason = f"node {short_nodes[0]} lacks the disk space to move the rows with the new tag '{column.name}'"
        raise refusal(reason, "First free some space")
    return [ColumnTarget(owner.id, column.id, column.name)]
