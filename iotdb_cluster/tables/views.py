"""Defines views over the tree model: the path patterns of their devices, and the fields inferred from their series."""

from __future__ import annotations

import re
from collections.abc import Sequence

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.query.devices.sets import DeviceSelection
from iotdb_cluster.query.requests import MatchSets, Steps
from iotdb_cluster.sql.names import display_path, node_named
from iotdb_cluster.tables.catalog import Category, TableColumn, TreeSource
from iotdb_cluster.tables.columns import ColumnSpec
from iotdb_cluster.tables.errors import TableStatus, semantic_error, table_error

EXAMPLES_MAX = 5  # series named in a warning
# The other types of series whose values a field converts to its own type. The narrowest field type comes first.
_WIDENED = {
    ClientType.INT64: (ClientType.INT32,),
    ClientType.DOUBLE: (ClientType.INT32, ClientType.INT64, ClientType.FLOAT),
    ClientType.STRING: (ClientType.TEXT,),
    ClientType.TEXT: (ClientType.STRING,),
}


def source_types(field: TableColumn) -> tuple[ClientType, ...]:
    """Return the types of the series that a field reads."""
    return field.type, *(field.earlier_types if field.source is None else _WIDENED.get(field.type, ()))


def device_patterns(prefixes: Sequence[str], tags: int, restrict: bool) -> tuple[str, ...]:
    """Return patterns for all series of the devices that are up to `tags` levels below the prefixes."""
    depths = range(tags if restrict else 0, tags + 1)
    return tuple(prefix + ".*" * (depth + 1) for prefix in prefixes for depth in depths)


def node_value(node: str) -> str:
    """Return a path node's name, unquoted. Unnecessary quotes remain part of the name, as for 0.12 clients."""
    name = re.sub(r"\\(.)", r"\1", node[1:-1]) if node.startswith('"') else node
    return name if node_named(name) == node else node


def is_unquoted(value: str) -> bool:
    """Return whether the path node for a tag's value has no quotes."""
    return not node_named(value).startswith('"')


def view_columns(
    source: TreeSource, tags: int, specs: Sequence[ColumnSpec], *, all_fields: bool
) -> Steps[tuple[tuple[TableColumn, ...], WarningText | None]]:
    """Complete the columns of a view from the series that the user may read. `all_fields` adds one for each of them.

    Also return a warning if the type of a field excludes some of its series.
    """
    selection: DeviceSelection = yield MatchSets((device_patterns([source.prefix], tags, source.restrict),))
    types: dict[str, set[str]] = {}
    for members in selection.sets:
        for measurement in members.measurements:
            types.setdefault(measurement.name, set()).add(measurement.declared_type)
    if all_fields:
        specs = [*specs, *(ColumnSpec(node_value(name), None, Category.FIELD, name) for name in sorted(types))]
        names = [spec.name for spec in specs]
        if len(set(names)) < len(names):
            twice = next(name for name in names if names.count(name) > 1)
            raise semantic_error(f"several columns would be named '{twice}': list the fields, as `name FIELD FROM m`")
    columns = tuple(_field(spec, types) if spec.category is Category.FIELD else spec.column() for spec in specs)
    return columns, _exclusion_warning(selection, columns)


def _exclusion_warning(selection: DeviceSelection, columns: Sequence[TableColumn]) -> WarningText | None:
    sources = {column.source for column in columns}
    covered = {(column.source, kind.name) for column in columns for kind in source_types(column)}
    excluded = [
        (len(positions), f"{selection.devices[positions[0]]}.{measurement.name} ({measurement.declared_type})")
        for number, positions in selection.by_set()
        for measurement in selection.sets[number].measurements
        if measurement.name in sources and (measurement.name, measurement.declared_type) not in covered
    ]
    if not excluded:
        return None
    examples = ", ".join(example for _, example in excluded[:EXAMPLES_MAX])
    return WarningText(
        f"The view is defined, but its queries will fail for {sum(count for count, _ in excluded)} series of other "
        f"types, such as {examples}. Use a wider type, or add a field for each type."
    )


def _field(spec: ColumnSpec, types: dict[str, set[str]]) -> TableColumn:
    source = spec.source or node_named(spec.spelling)
    if source not in types:  # table names ignore case, but the tree's do not
        alike = [name for name in types if name.lower() == source.lower()]
        source = alike[0] if len(alike) == 1 else source
    kind = _common_type(spec.name, source, types.get(source, set())) if spec.type is None else spec.type
    return TableColumn(spec.name, kind, Category.FIELD, comment=spec.comment, source=source)


def _common_type(field: str, source: str, type_names: set[str]) -> ClientType:
    """Return the narrowest field type that reads series of all these types."""
    if not type_names:
        text = f"no series of the view is named {source}: give the field '{field}' a type"
        raise table_error(TableStatus.COLUMN_NOT_EXIST, text)
    kinds = {ClientType[name] for name in type_names}
    if len(kinds) == 1:
        return kinds.pop()
    for kind, narrower in _WIDENED.items():
        if kinds <= {kind, *narrower}:
            return kind
    raise table_error(
        TableStatus.TYPE_MISMATCH,
        f"the series named {source} have the types {' and '.join(sorted(type_names))}, which no single field can hold: "
        f"declare one field per type, as `name TYPE FIELD FROM {display_path(source)}`; "
        "each reads the other series as null",
    )
