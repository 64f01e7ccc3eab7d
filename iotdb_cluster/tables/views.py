"""Views over the tree: the patterns of their devices, and the fields that a definition takes from the tree."""

from __future__ import annotations

import re
from collections.abc import Sequence

from iotdb_cluster.common.columns import ClientType
from iotdb_cluster.query.device_sets import Fleet
from iotdb_cluster.query.requests import MatchSets, Steps
from iotdb_cluster.sql.names import node_named
from iotdb_cluster.tables.catalog import Category, TableColumn, TreeSource
from iotdb_cluster.tables.columns import ColumnSpec
from iotdb_cluster.tables.errors import TableStatus, semantic_error, table_error


def device_patterns(prefixes: Sequence[str], tags: int, restrict: bool) -> tuple[str, ...]:
    """Return patterns for all series of the devices that are up to `tags` levels below the prefixes."""
    depths = range(tags if restrict else 0, tags + 1)
    return tuple(prefix + ".*" * (depth + 1) for prefix in prefixes for depth in depths)


def node_value(node: str) -> str:
    """Return the name of a node. Quotes that the name does not need are part of it, as for 0.12 clients."""
    name = re.sub(r"\\(.)", r"\1", node[1:-1]) if node.startswith('"') else node
    return name if node_named(name) == node else node


def view_columns(
    source: TreeSource, tags: int, specs: Sequence[ColumnSpec], *, all_fields: bool
) -> Steps[tuple[TableColumn, ...]]:
    """Complete the columns of a view from the series that the user may read. `all_fields` adds one for each of them."""
    fleet: Fleet = yield MatchSets((device_patterns([source.prefix], tags, source.restrict),))
    types: dict[str, set[str]] = {}
    for members in fleet.sets:
        for measurement in members.measurements:
            types.setdefault(measurement.name, set()).add(measurement.declared_type)
    if all_fields:
        specs = [*specs, *(ColumnSpec(node_value(name), None, Category.FIELD, name) for name in sorted(types))]
        names = [spec.name for spec in specs]
        if len(set(names)) < len(names):
            twice = next(name for name in names if names.count(name) > 1)
            raise semantic_error(f"several columns would be named '{twice}': list the fields, as `name FIELD FROM m`")
    return tuple(_field(spec, types) if spec.category is Category.FIELD else spec.column() for spec in specs)


def _field(spec: ColumnSpec, types: dict[str, set[str]]) -> TableColumn:
    source = spec.source or node_named(spec.spelling)
    if source not in types:  # table names ignore case, but the tree's do not
        alike = [name for name in types if name.lower() == source.lower()]
        source = alike[0] if len(alike) == 1 else source
    kind, found = spec.type, sorted(types.get(source, ()))
    if kind is None and not found:
        text = f"no series of the view is named {source}: give the field '{spec.name}' a type"
        raise table_error(TableStatus.COLUMN_NOT_EXIST, text)
    if kind is None and len(found) > 1:
        text = f"the series named {source} have the types {' and '.join(found)}: give the field '{spec.name}' a type"
        raise table_error(TableStatus.TYPE_MISMATCH, text)
    kind = ClientType[found[0]] if kind is None else kind
    return TableColumn(spec.name, kind, Category.FIELD, comment=spec.comment, source=source)
