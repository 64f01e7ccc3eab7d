"""Lists the functions of table queries, for completion."""

from __future__ import annotations


def table_function_names() -> list[str]:
    """Return the sorted names. The first call loads the SQL translator, so it must not run on the event loop."""
    from iotdb_cluster.table_sql.bind.table_dialect import TABLE_DIALECT

    return sorted(TABLE_DIALECT.functions)
