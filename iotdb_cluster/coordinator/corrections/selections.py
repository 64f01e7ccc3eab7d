"""Describes what an UPDATE or DELETE on a table selects, for its undo record. These functions take some time."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import structs

from iotdb_cluster.meta.undo_selections import Effect, Selection, globs_of, within_limit
from iotdb_cluster.schema import PathPattern
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.tables.writes.bounds import enclosing_ranges
from iotdb_cluster.tables.writes.corrections import RowCorrection


def range_selections(
    database_id: int,
    effect: Effect,
    ranges: Mapping[tuple[int, int], Sequence[PathPattern]],
    columns: tuple[int, ...] | None = (),
) -> tuple[Selection, ...]:
    """Return the selections of some patterns by time range."""
    return within_limit(
        Selection(database_id, effect, low, high, globs_of(patterns), columns)
        for (low, high), patterns in ranges.items()
    )


def condition_selections(
    database_id: int, effect: Effect, change: RowCorrection, context: ParseContext
) -> tuple[Selection, ...]:
    """Return selections that have all rows on which a statement's effect can depend."""
    everything = (Selection(database_id),)
    if change.has_subquery:
        return everything
    ranges = enclosing_ranges(change.table, change.where, context)
    return range_selections(database_id, effect, ranges, change.named_column_ids) or everything


def device_selections(database_id: int, change: RowCorrection, context: ParseContext) -> tuple[Selection, ...]:
    """Return the selections of a DELETE DEVICES whose condition tests more than the equality of tags."""
    selections = condition_selections(database_id, Effect.OTHER, change, context)
    return tuple(structs.replace(selection, columns=None) for selection in selections)
