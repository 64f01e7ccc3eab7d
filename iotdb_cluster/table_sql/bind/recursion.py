"""Binds the UNION of WITH RECURSIVE, and follows the devices of its values from step to step."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from iotdb_cluster.table_sql.bind.listed_types import combine_over_views, unify_over_views
from iotdb_cluster.table_sql.bind.scopes import Relation, RelationField, Workspace
from iotdb_cluster.table_sql.bind.shared_ctes import SharedCte, share
from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.conventions import Conventions
from iotdb_cluster.table_sql.expressions.ordering import ascending
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql, joined
from iotdb_cluster.table_sql.expressions.types import (
    MICRO_TIMESTAMP,
    NUMERIC,
    STRING,
    TEXT,
    TIMESTAMP,
    ArrayType,
    Type,
    is_numeric,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, bind, comparison_key
from iotdb_cluster.table_sql.plan.nodes import (
    Recursion,
    Select,
    SetOperation,
    SingleRow,
)
from iotdb_cluster.tables.errors import semantic_error

# A step can combine the values of any number of devices, but has a fixed number of columns. One key therefore holds a
# set of devices: a marker, and the sorted digests of their tags. The list `k` has tags and such keys of earlier steps.
_MARKER = "chr(1) || 'devices'"
_IS_SET = f"coalesce(starts_with(e, {_MARKER}), false)"
_TAGS = f"list_filter(k, lambda e: NOT {_IS_SET})"
_OWN_DEVICE = f"CASE WHEN len({_TAGS}) > 0 THEN sha256(CAST(list_transform({_TAGS}, lambda e: hex(e)) AS VARCHAR)) END"
_EARLIER_DEVICES = f"flatten(list_transform(list_filter(k, lambda e: {_IS_SET}), lambda e: string_split(e, ',')))"
_DEVICE_SET = f"array_to_string(list_sort(list_distinct([{_MARKER}, {_OWN_DEVICE}] || {_EARLIER_DEVICES})), ',')"


def _general_type(kind: Type, conventions: Conventions) -> Type:
    """Return the representation that holds every value of what the dialect treats as one type."""
    if isinstance(kind, ArrayType):
        return ArrayType(_general_type(kind.element, conventions))
    if kind is TIMESTAMP and conventions.computes_in_micros:
        return MICRO_TIMESTAMP
    return NUMERIC if is_numeric(kind) else STRING if kind in (None, TEXT) else kind


def recursive_union(
    workspace: Workspace,
    start: Relation,
    translate_step: Callable[[SharedCte], Relation],
    *,
    distinct: bool,
    keeps_devices: bool,
) -> Relation:
    """Return the rows of `start` and of all steps. Each step reads the rows of the previous one."""

    def union(values: Sequence[SqlValue]) -> Relation:
        return _union(workspace, start, values, translate_step, distinct=distinct, keeps_devices=keeps_devices)

    return combine_over_views(workspace, [field.value for field in start.fields], union)


def _union(
    workspace: Workspace,
    start: Relation,
    values: Sequence[SqlValue],
    translate_step: Callable[[SharedCte], Relation],
    *,
    distinct: bool,
    keeps_devices: bool,
) -> Relation:
    """Bind a recursion whose columns begin with `values`, which are computed from the rows of `start`."""
    rules = workspace.rules
    fields = [
        RelationField(
            field.label,
            workspace.new_column(_general_type(value.type, rules.conventions)),
            field.qualifier,
            stored=field.stored,
        )
        for field, value in zip(start.fields, values, strict=True)
    ]
    columns = [field.value for field in fields]
    if distinct and any(comparison_key(column.sql, column.type) != column.sql for column in columns):
        raise unsupported("a numeric column in a recursive UNION without ALL")
    if keeps_devices:
        for column, initial in zip(columns, start.fields, strict=True):
            # Further columns would change which rows are distinct.
            keys = _selected_keys(workspace, start, initial, columns) if distinct else (workspace.names.new(),)
            workspace.device_keys[column.name] = keys
    previous = share(workspace, Relation(SingleRow(), fields))
    step = translate_step(previous)
    if len(step.fields) != len(fields):
        raise semantic_error(f"the queries of UNION have {len(fields)} and {len(step.fields)} columns", "42601")
    sides = {}
    for number, (column, initial, repeated) in enumerate(zip(columns, start.fields, step.fields, strict=True), 1):
        _, value = unify_over_views(workspace, (column, repeated.value.literal or repeated.value), "UNION")
        if value.type != column.type:
            raise semantic_error(
                f"column {number} of the recursive query changes its type: cast it in the first part of UNION", "42804"
            )
        sides[column.name] = rules.cast(values[number - 1], column.type), value
        workspace.record_copy(initial.value, column)
        if keeps_devices and not distinct:
            (key,) = workspace.device_keys[column.name]
            sides[key] = _device_set(workspace, start, initial), _device_set(workspace, step, repeated)
        elif keeps_devices and (keys := _selected_keys(workspace, step, repeated, columns)):
            workspace.device_keys[column.name] = keys
    order = [ascending(column) for column, initial in zip(columns, start.fields, strict=True) if initial.is_time]
    union = SetOperation(start.node, step.node, "UNION" if distinct else "UNION ALL", sides)
    return Relation(Recursion(union, previous.name), fields, order)


def _definition(side: Relation, name: str) -> Sql:
    return (
        side.node.outputs[name].sql if isinstance(side.node, Select) and name in side.node.outputs else ColumnRef(name)
    )


def _tag_keys(workspace: Workspace, side: Relation, field: RelationField) -> list[str]:
    """Return the device keys of a field, without the constants that would separate the first rows from the steps."""
    return [key for key in workspace.device_of(field.value.sql) if not _definition(side, key).is_fixed]


def _selected_keys(
    workspace: Workspace, side: Relation, field: RelationField, columns: Sequence[SqlValue]
) -> tuple[str, ...]:
    """Return the columns of the union into which one side selects the device keys of a field."""
    keys = {_definition(side, key) for key in _tag_keys(workspace, side, field)}
    pairs = zip(columns, side.fields, strict=True)
    return tuple(column.name for column, source in pairs if _definition(side, source.value.name) in keys)


def _device_set(workspace: Workspace, side: Relation, field: RelationField) -> SqlValue:
    """Return a string that is equal for values that were computed from the same devices."""
    keys = [Sql("CAST({} AS VARCHAR)", ColumnRef(key)) for key in _tag_keys(workspace, side, field)]
    return SqlValue(bind(_DEVICE_SET, k=Sql("[{}]", joined([Sql(_MARKER), *keys]))), STRING)
