"""Decides which of an edge's values may be outdated, and on what the rows of its materialized views depend."""

from __future__ import annotations

from iotdb_cluster.cluster.maintenance import source_databases
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.link_records import Link
from iotdb_cluster.meta import MetaState
from iotdb_cluster.tables.catalog import Table


def may_regain_source(state: MetaState, view: Table) -> bool:
    """Return whether a materialized view has stopped, and keeps its rows, because of a drop that can be undone."""
    tables = view, *state.tables.tables_below(view)
    missing = {key for table in tables for key in table.source_ids} - {table.id for table in tables}
    return bool(missing) and all(key in state.tables.revivable_ids for key in missing)


def view_sources(state: MetaState, view: Table) -> tuple[str, ...]:
    """Return a name for each thing whose loss can remove rows from a materialized view without a delete."""
    names: list[str] = []
    for reader in view, *state.tables.tables_below(view):
        if reader.derivation is None or not (sources := state.tables.sources_of(reader)):
            continue
        names.append(f"query {reader.id}.{reader.derivation.revision}")
        for _, source in sources:
            names.append(f"table {source.id}")
            if source.view is not None:
                readable = state.auth.readable(reader.owner or state.auth.administrator, schema=False)
                names += (f"privilege {pattern}" for pattern in (("all",) if readable is None else readable))
                names += (f"database {database.id}" for database in source_databases(state, source))
                names += (f"column {column.id}" for column in source.columns)
    return tuple(sorted(names))


def history_of(link: Link, table: Table) -> str:
    """Return a text that changes whenever a table may have got older values than those that it has sent."""
    # Only over the tree does a new column have values already.
    breaks = sum(record.breaks for record in link.tables if record.id == table.id and table.view is not None)
    return f"{link.identity}/{breaks}"


def outdated_before(link: Link, table: Table) -> int:
    """Return the time before which the center may have newer values than the edge, or INT64_MAX if that is unknown."""
    if link.identity and table.is_base_table and table.id > link.last_older_table:  # it began empty
        return INT64_MIN
    copy = link.copy_of(table.id)
    return copy.outdated_before if copy.history == history_of(link, table) else INT64_MAX
