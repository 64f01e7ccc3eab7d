"""Applies the commands that change what an edge knows about the center's copy of a table."""

from __future__ import annotations

from collections.abc import Collection

from msgspec import UNSET
from msgspec.structs import replace

from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.link_records import REVERSIBLE_BREAKS_MAX, Link, TableCopy
from iotdb_cluster.common.time_ranges import Intervals, coarsen, subtract, unite
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.undo_records import TableMerge

KEPT_RANGES_MAX = 64  # per table and kind; beyond that, the closest ones are merged


def _updated(ranges: Intervals, removed: Intervals, added: Intervals) -> Intervals:
    return coarsen(unite([subtract(ranges, removed), added]), KEPT_RANGES_MAX)


def changed_copy(copy: TableCopy, command: commands.CopyCommand) -> TableCopy:
    match command:
        case commands.RecordViewSources(sources=sources):
            is_break = not set(copy.sources) <= set(sources)
            return replace(copy, sources=sources, source_breaks=copy.source_breaks + is_break)
        case commands.RecordTableHistory(history=history, horizon=horizon):
            return copy if history == copy.history else replace(copy, history=history, outdated_before=horizon)
        case commands.RecordKeptRows(verified=verified):
            deletes = _updated(copy.kept_deletes, verified, command.deletes)
            return replace(copy, kept_deletes=deletes, kept_values=_updated(copy.kept_values, verified, command.values))
        case commands.OverwriteCopy():
            return replace(copy, outdated_before=INT64_MIN, overwrites=copy.overwrites + 1, kept_values=())


def with_copy(link: Link, command: commands.CopyCommand, tables: Collection[int]) -> Link:
    """Apply a command to a link, and forget the copies of all but these `tables`."""
    copies = _copies_with(link, changed_copy(link.copy_of(command.table), command))
    return replace(link, copies=tuple(copy for copy in copies if copy.table in tables) or UNSET)


def with_revival(link: Link, table_id: int) -> Link:
    copy = link.copy_of(table_id)
    return replace(link, copies=_copies_with(link, replace(copy, revivals=(copy.revivals or 0) + 1)))


def with_merge(link: Link, merge: TableMerge, breaks: int) -> Link:
    """Record that a table with this number of breaks has all rows of an interim table or column."""
    copy = link.copy_of(merge.table_id)
    if merge.is_of_column:
        pairs = (pair for pair in merge.column_ids if pair[0] != pair[1])
        copy = replace(copy, merged_columns=(*(copy.merged_columns or ()), *pairs)[-REVERSIBLE_BREAKS_MAX:])
    else:
        inherited = [table_id for table_id, _ in link.copy_of(merge.source.id).merged_tables or ()]
        added = ((table_id, breaks) for table_id in (*inherited, merge.source.id))
        copy = replace(copy, merged_tables=(*(copy.merged_tables or ()), *added)[-REVERSIBLE_BREAKS_MAX:])
    return replace(link, copies=_copies_with(link, copy))


def _copies_with(link: Link, changed: TableCopy) -> tuple[TableCopy, ...]:
    """Return the copies of a link in the order of their tables, with one added or replaced."""
    by_table = {copy.table: copy for copy in (*(link.copies or ()), changed)}
    return tuple(by_table[table_id] for table_id in sorted(by_table))


def without_kept_rows(link: Link) -> Link:
    copies = tuple(replace(copy, kept_deletes=(), kept_values=()) for copy in link.copies or ())
    return replace(link, copies=copies or UNSET)
