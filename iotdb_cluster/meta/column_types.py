"""The rules for changing the type of a column. Only fields can change, and only to a wider type."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import structs

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.catalog import WIDER_TYPES, Category, Table
from iotdb_cluster.tables.errors import semantic_error, unknown_column


def with_column_type(table: Table, name: str, kind: ClientType) -> Table:
    """Return the table as ALTER COLUMN leaves it. Raises CallerError unless the type is the same or wider."""
    if table.alert:
        raise semantic_error(f"'{table.full_name}' is an alert, whose types cannot be changed")
    if table.derivation is not None:
        advice = "widen the column of its source, or use CREATE OR REPLACE MATERIALIZED VIEW"
        raise semantic_error(f"'{table.full_name}' is a materialized view, whose query determines its types: {advice}")
    if table.query is not None:
        raise semantic_error(f"'{table.full_name}' is a view, whose query determines its types: widen its source")
    if table.view is not None:
        raise semantic_error(f"'{table.full_name}' is a view: drop the column, and add it again with the other type")
    if (column := table.by_name.get(name)) is None:
        raise unknown_column(name)
    if column.type is kind or column.widens_to(kind):
        return with_wider_fields(table, {column.id: kind})
    if column.category is not Category.FIELD:
        raise semantic_error(
            f"the {column.category.name} column '{name}' must keep the type {column.type.name}: use CAST in queries"
        )
    wider = " or ".join(each.name for each in WIDER_TYPES.get(column.type, ()))
    reason = f"it can only be widened, to {wider}" if wider else "only INT32, INT64 and FLOAT can be widened"
    raise semantic_error(
        f"the type of column '{name}' cannot change from {column.type.name} to {kind.name}: {reason}. To convert its "
        "values, add a column of the new type, fill it with UPDATE and CAST, and drop the old one"
    )


def with_wider_fields(table: Table, types: Mapping[int, ClientType]) -> Table:
    """Return the table with these types, which are given by column id. A type that is not wider is ignored."""
    columns = (column.widened(types.get(column.id, column.type)) for column in table.columns)
    return structs.replace(table, columns=tuple(columns))
