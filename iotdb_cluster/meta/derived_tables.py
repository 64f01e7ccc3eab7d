"""The catalog's rules for derived tables: materialized views and alerts."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec import UNSET, structs

from iotdb_cluster.common.cutoffs import Cutoffs
from iotdb_cluster.common.limits import INT64_MIN, TTL_RULES_MAX
from iotdb_cluster.common.time_ranges import coarsen, complement, subtract, unite
from iotdb_cluster.meta import alerts, private_tags
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import Derivation, Table, TableColumn
from iotdb_cluster.tables.errors import semantic_error

NO_SOURCE = -1  # the source id of a view that was restored without its source
EXPIRED_PATHS_MAX = 4 * TTL_RULES_MAX  # per view; beyond that, the latest cutoff applies to all devices
MISSED_RANGES_MAX = 256  # per view; beyond that, the closest ranges are merged


def replace_query(old: Table, change: changes.DefineDerivedTable, below: Callable[[Table], Sequence[Table]]) -> Table:
    """Return a materialized view with a new query, source and owner. Its stored rows must remain meaningful."""
    if change.derivation.alert and old.alert is None:
        raise semantic_error(f"'{old.full_name}' is not an alert")
    if old.derivation is None or (old.alert and not change.derivation.alert):
        raise semantic_error(f"'{old.full_name}' is not a materialized view")
    layouts = [[(item.name, item.type, item.category) for item in columns] for columns in (old.columns, change.columns)]
    if layouts[0] != layouts[1] or old.derivation.windows != change.derivation.windows:
        raise semantic_error(
            f"the new query of '{old.full_name}' must have the same columns and windows as the old one"
            f"{', and can only add fields' if change.may_add_fields else ''}: "
            "create a materialized view with another name"
        )
    expired = old.derivation.expired
    if change.derivation.source_id != old.derivation.source_id:  # the paths refer to the tags of the old source
        expired = Cutoffs.uniform(expired.latest)
    derivation = with_expiry(structs.replace(change.derivation, revision=old.derivation.revision + 1), expired)
    derivation = structs.replace(
        derivation, missed=old.derivation.missed, suspect=old.derivation.suspect, stalled=old.derivation.stalled
    )
    if old.private_tags is not None:
        derivation = private_tags.limited_to(derivation, old.private_tags)
    if old.alert and derivation.alert:
        derivation = structs.replace(derivation, alert=alerts.replace_rule(old.alert, derivation.alert))
    ttl_ms = old.ttl_ms if change.ttl_ms == changes.DEFAULT_TTL else change.ttl_ms
    new = structs.replace(old, derivation=derivation, ttl_ms=ttl_ms, comment=change.comment or old.comment)
    if any(source.id == old.id for source in below(new)):
        raise semantic_error(f"'{old.full_name}' cannot be computed from itself")
    return new


def inherits_readings(old: Derivation, new: Derivation, new_source: Table | None) -> bool:
    """Return whether the last readings that a view has kept under one definition apply under the next.

    They are stored by column id, so another source must agree on the ids and names that both queries use. A step
    discloses them, so a new owner must be the administrator, or read the same table. The tree has grants by path.
    """
    is_trusted = new.owner in (None, old.owner)
    if old.source_id == new.source_id:
        return is_trusted or (new_source is not None and new_source.view is None)
    namings = (old.source_columns, old.renamed_columns or old.source_columns)
    return is_trusted and any(_is_unambiguous({*columns, *new.source_columns}) for columns in namings)


def _is_unambiguous(columns: set[tuple[str, int]]) -> bool:
    return len(columns) == len({name for name, _ in columns}) == len({number for _, number in columns})


def with_latest_names(derivation: Derivation, source: Table) -> Derivation:
    """Return a definition that records the names which the columns of its query now have in the source."""
    names = {column.id: column.name for column in source.columns}
    columns = tuple((names.get(number, name), number) for name, number in derivation.source_columns)
    return structs.replace(derivation, renamed_columns=UNSET if columns == derivation.source_columns else columns)


def record_state(derivation: Derivation, change: changes.DerivedStateChange) -> Derivation:
    if isinstance(change, changes.AlertStateChange):
        rule = derivation.alert and alerts.record_state(derivation.alert, derivation.revision, change)
        return structs.replace(derivation, alert=rule)
    if isinstance(change, changes.RecordExpiry):
        return with_expiry(derivation, Cutoffs(dict(change.cutoffs)))
    if isinstance(change, changes.RecordMissed):
        missed = subtract(unite([derivation.missed, change.added]), change.removed)
        return structs.replace(derivation, missed=coarsen(missed, MISSED_RANGES_MAX))
    if isinstance(change, changes.RecordStalled):
        stalled = subtract(unite([derivation.stalled or (), change.added]), change.removed)
        return structs.replace(derivation, stalled=coarsen(stalled, MISSED_RANGES_MAX) or UNSET)
    if isinstance(change, changes.ClearSuspects):
        if derivation.suspect is not UNSET:
            return structs.replace(
                derivation, suspect=coarsen(subtract(derivation.suspect, change.cleared), MISSED_RANGES_MAX)
            )
        suspect = complement(change.cleared)
        # A new revision makes the trackers report all windows as changed.
        return structs.replace(derivation, suspect=suspect, revision=derivation.revision + bool(suspect))
    if isinstance(change, changes.UnfreezeWindows):
        lowered = derivation.expired.lowered(Cutoffs(dict(change.expected)), Cutoffs(dict(change.targets)))
        unfrozen = structs.replace(derivation, expired_before=INT64_MIN, expired_by_path=())
        return with_expiry(unfrozen, lowered) if change.revision == derivation.revision else derivation
    is_filling = UNSET if change.filled_revision == derivation.revision else derivation.is_filling
    return structs.replace(derivation, stale_since_ms=change.stale_since_ms, is_filling=is_filling)


def with_expiry(derivation: Derivation, cutoffs: Cutoffs) -> Derivation:
    """Return a definition in which the windows that start before `cutoffs` are frozen, too."""
    expired = derivation.expired | cutoffs
    if len(expired.by_path) > EXPIRED_PATHS_MAX:
        expired = Cutoffs.uniform(expired.latest)
    (_, before), *by_path = expired.by_path.items()
    return structs.replace(derivation, expired_before=before, expired_by_path=tuple(by_path))


def with_internal_columns(table: Table, columns: Sequence[TableColumn]) -> Table | None:
    """Return an internal table with exactly these columns, or None if its values do not fit them."""
    if not {tag.name for tag in table.tags} <= {column.name for column in columns}:
        return None
    defined = []
    next_id = table.next_column_id
    for column in columns:
        if (old := table.by_name.get(column.name)) is None:
            defined.append(structs.replace(column, id=next_id))
            next_id += 1
        elif old.type is column.type or old.widens_to(column.type):
            defined.append(old.widened(column.type))
        else:
            return None
    return structs.replace(table, columns=tuple(defined), next_column_id=next_id)
