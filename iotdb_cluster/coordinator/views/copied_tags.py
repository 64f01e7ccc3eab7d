"""Finds the tags of a new materialized view that select only the source rows with the same values."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from msgspec import structs

from iotdb_cluster.tables.catalog import Category, Derivation, TableColumn

if TYPE_CHECKING:
    from iotdb_cluster.table_sql.views.analysis import RollupPlan
    from iotdb_cluster.table_sql.views.joins import JoinedTable


def with_copied_tags(derivation: Derivation, plan: RollupPlan, database: str) -> Derivation:
    """Return the definition of a view in a database with `copied_tags` and `private_tags`, if it needs them."""
    copies = tuple(sorted(_copies(plan, database)))
    if plan.joined or plan.has_window_function:
        return structs.replace(derivation, copied_tags=copies, private_tags=tuple(own for own, _ in copies))
    is_plain = plan.source.derivation is None and plan.source.view_copy is None
    return derivation if is_plain else structs.replace(derivation, copied_tags=copies)


def _copies(plan: RollupPlan, database: str) -> Iterator[tuple[int, tuple[int, ...]]]:
    # A grant on the view's database does not stand for one on a third database.
    if any(joined.table.database not in (database, plan.source.database) for joined in plan.joined):
        return
    own_tags = [column for column in plan.columns if column.category is Category.TAG]
    taken = {tag.name for table in (plan.source, *(joined.table for joined in plan.joined)) for tag in table.tags}
    for position, index in plan.tag_columns.items():
        tag, copy = plan.source.tags[position], plan.columns[index]
        equal = [other for joined in plan.joined for other in _equal_positions(joined, tag)]
        if len(equal) == len(plan.joined) and (copy.name == tag.name or copy.name not in taken):
            yield own_tags.index(copy), (position, *equal)


def _equal_positions(joined: JoinedTable, tag: TableColumn) -> Iterator[int]:
    """Yield the position of the joined table's tag of the same name, if the join equates the two."""
    for position, other in enumerate(joined.table.tags):
        if other.name == tag.name and joined.equal_labels.get(other.id) == tag.id:
            yield position
