"""Finds the time, tags and attributes among the columns of an exported table query."""

from __future__ import annotations

from iotdb_cluster.cli.client.connection import RemoteResultSet, ServerConnection
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.tables.catalog import Category


def result_categories(connection: ServerConnection, statement: str) -> dict[str, Category]:
    """Return the categories of a query's columns by name, if it selects from one table; otherwise none."""
    from sqlglot import exp  # the parser is slow to load, and the export of a whole table does not need it

    from iotdb_cluster.table_sql.parse.literals import split_statement
    from iotdb_cluster.table_sql.parse.parser import parse

    try:
        select = parse(split_statement(statement))
    except CallerError:  # a statement such as SHOW TABLES
        return {}
    if not isinstance(select, exp.Select) or select.ctes or select.args.get("joins"):
        return {}
    table = source.this if (source := select.args.get("from_")) else None
    if not isinstance(table, exp.Table) or not isinstance(table.this, exp.Identifier) or table.alias_column_names:
        return {}
    stored = stored_categories(connection, ".".join(quote_name(part.name) for part in table.parts))
    origins: dict[str, str] = {}
    for item in select.expressions:
        if item.is_star:
            origins |= {name: name for name in stored}
        elif isinstance(column := item.unalias(), exp.Column) and column.name.lower() in stored:
            origins[item.alias_or_name.lower()] = column.name.lower()
    categories = {name: stored[origin] for name, origin in origins.items()}
    if all(name in origins.values() for name, category in stored.items() if category is Category.TAG):
        return categories
    # With fewer tags, devices are merged, and an attribute can have several values for each.
    return {name: category for name, category in categories.items() if category is Category.TAG}


def stored_categories(connection: ServerConnection, quoted_table: str) -> dict[str, Category]:
    """Return the categories of a table's columns by name."""
    result = connection.execute(f"DESC {quoted_table}")
    return {
        name.decode(): Category[category.decode()]
        for page in (result.pages() if isinstance(result, RemoteResultSet) else ())
        for name, _, category in zip(*(column.cells.tolist() for column in page.columns), strict=True)
    }
