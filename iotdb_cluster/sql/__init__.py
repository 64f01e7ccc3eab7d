"""The SQL room: text of the 0.12 dialect to statements. It knows no server.

`parse(text, context)` gives a `Statement`, a frozen value of one of the classes of `statements`, or raises CallerError
with 401 (syntax, with line and column) or 303 (meaning). `ParseContext` holds what the meaning of a text depends on:
the session's zone, the moment, the server's precision.
"""

from iotdb_cluster.sql import tree  # first, so that the 0.12 rules can import its syntax tree nodes
from iotdb_cluster.sql.cache import StatementCache
from iotdb_cluster.sql.parser import parse, parse_by_grammar, warm_up
from iotdb_cluster.sql.times import ParseContext, duration_of, time_of

__all__ = [
    "ParseContext",
    "StatementCache",
    "duration_of",
    "parse",
    "parse_by_grammar",
    "time_of",
    "tree",
    "warm_up",
]
