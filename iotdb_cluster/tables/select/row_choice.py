"""Applies QUALIFY and DISTINCT ON, which remove rows after the window functions have seen them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from iotdb_cluster.tables.select.group_windows import GroupWindow
from iotdb_cluster.tables.select.scopes import OrderTerm, RelationField, Workspace, order_by
from iotdb_cluster.tables.select.values import SqlValue, comparison_key, is_volatile


def choose_rows(
    workspace: Workspace,
    body: str,
    fields: Sequence[RelationField],
    order: Sequence[OrderTerm],
    condition: str | None,
    keys: Sequence[SqlValue],
) -> tuple[str, list[RelationField], list[OrderTerm]]:
    """Keep the rows that satisfy a condition, and of those the first with each value of `keys`.

    Return the new FROM clause, and the select list and sort keys in terms of it.
    """
    workspace.record_operation("window")
    columns: dict[str, str] = {}

    def computed_first(sql: str) -> str:
        if " OVER (" not in sql and not is_volatile(sql):
            return sql
        name = columns.setdefault(sql, workspace.new_column(None).sql)
        workspace.device_keys[name] = workspace.device_of(sql)
        return name

    results = [replace(field, value=replace(field.value, sql=computed_first(field.value.sql))) for field in fields]
    terms = [key._replace(sql=computed_first(key.sql)) for key in order]
    partition = [comparison_key(computed_first(key.sql), key.type) for key in keys]
    where = "" if condition is None else f" WHERE {computed_first(condition)}"
    body = f"FROM (SELECT *{''.join(f', {sql} AS {name}' for sql, name in columns.items())} {body}){where}"
    if keys:
        ranking = GroupWindow("row_number()", order_by([key for key in terms if key.sql not in partition]))
        body = f"FROM (SELECT * {body} QUALIFY {ranking.sql(partition)} = 1)"
    return body, results, terms
