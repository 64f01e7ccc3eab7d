"""The catalog's rules for materialized views."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from msgspec import structs

from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import Rollup, Table
from iotdb_cluster.tables.errors import semantic_error


def replace_query(old: Table, change: changes.DefineRollup, source_of: Callable[[Table], Table | None]) -> Table:
    """Return a materialized view with a new query, source and owner. Its stored rows must remain meaningful."""
    if old.rollup is None:
        raise semantic_error(f"'{old.full_name}' is not a materialized view")
    layouts = [[(item.name, item.type, item.category) for item in columns] for columns in (old.columns, change.columns)]
    if layouts[0] != layouts[1] or old.rollup.windows != change.rollup.windows:
        raise semantic_error(
            f"the new query of '{old.full_name}' must have the same columns and windows as the old one: "
            "create a materialized view with another name"
        )
    rollup = structs.replace(change.rollup, revision=old.rollup.revision + 1, expired_before=old.rollup.expired_before)
    ttl_ms = old.ttl_ms if change.ttl_ms == changes.DEFAULT_TTL else change.ttl_ms
    new = structs.replace(old, rollup=rollup, ttl_ms=ttl_ms, comment=change.comment or old.comment)
    source = source_of(new)
    while source is not None:
        if source.id == old.id:
            raise semantic_error(f"'{old.full_name}' cannot be computed from itself")
        source = source_of(source)
    return new


def record_refresh(rollup: Rollup, change: changes.RecordRefresh) -> Rollup:
    expired_before = max(rollup.expired_before, change.expired_before)
    return structs.replace(rollup, expired_before=expired_before, stale_since_ms=change.stale_since_ms)


def with_owner_replaced(tables: Iterable[Table], old: str, new: str) -> list[Table]:
    """Return the materialized views that belong to the user `old`, with the owner `new`."""
    return [
        structs.replace(table, rollup=structs.replace(table.rollup, owner=new))
        for table in tables
        if table.rollup is not None and table.rollup.owner == old
    ]
