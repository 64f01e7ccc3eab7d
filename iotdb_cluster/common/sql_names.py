"""Writes names into the statements that messages suggest, so that a pasted statement denotes exactly that object.

| Text | Table SQL | Tree SQL |
|---|---|---|
| A name | `sql_name` | `tree_name`, or `sql.names.display_path` for a path |
| A string | `postgres.quoting.quote_string` | The same |

Statements that only a program reads always quote their names, with `postgres.quoting.quote_name` or `backquoted`.
"""

from __future__ import annotations

import re
from typing import Final

from iotdb_cluster.common.postgres.quoting import quote_name

_PLAIN = re.compile(r"[a-z_][a-z0-9_]*")  # capitals are folded, and the tree's lexer refuses most other letters
_PLAIN_IN_TREE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_RESERVED_WORDS = """
all and any array as asc attribute between case cast comment concurrently cross cube current_catalog current_database
current_date current_role current_schema current_time current_timestamp current_user database default desc distinct else
end except false fetch field for force from full grant group having if ilike immediate in inner intersect into is join
lateral left like limit localtime localtimestamp natural not notify null offset on only or order outer prepare qualify
right rollup select session_user since table tablesample tag then true union until user using values when where window
with
"""
RESERVED_WORDS: Final = frozenset(_RESERVED_WORDS.split())
"""The words that are keywords in some place where table SQL also accepts a name. TIME is one only after a type."""


def sql_name(*parts: str) -> str:
    """Return a name for table SQL, in double quotes if it needs them. Several parts are joined by dots."""
    return ".".join(
        part if _PLAIN.fullmatch(part) and part not in RESERVED_WORDS else quote_name(part) for part in parts
    )


def tree_name(name: str) -> str:
    """Return the name of a user, role or template for tree SQL, in backquotes if it needs them.

    Statements about users and roles accept it in table sessions too.
    """
    return name if _PLAIN_IN_TREE.fullmatch(name) else backquoted(name)


def backquoted(name: str) -> str:
    return "`" + name.replace("`", "``") + "`"
