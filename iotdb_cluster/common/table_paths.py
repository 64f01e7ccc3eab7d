"""Paths of the hidden databases that store the rows of tables.

A database of the tree cannot have `$` in its name, so these paths never collide with one.
"""

TABLE_PATH_PREFIX = "root.$"


def is_table_path(path: str) -> bool:
    """Return whether a path is that of a table's hidden database, or lies below one."""
    return path.startswith(TABLE_PATH_PREFIX)
