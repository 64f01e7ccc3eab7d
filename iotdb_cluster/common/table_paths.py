"""Paths of the hidden storage groups that hold the rows of tables.

A database of the tree cannot have `$` in its name, so these paths never collide with one.
"""

TABLE_PATH_PREFIX = "root.$"


def is_table_path(path: str) -> bool:
    """Return whether this is the path of a table's storage group, or of something in it."""
    return path.startswith(TABLE_PATH_PREFIX)
