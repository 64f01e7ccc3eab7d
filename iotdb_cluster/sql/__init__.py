"""Parses SQL text into a syntax tree, independently of schemas, sessions and servers.

`parse(text, context, dialect)` returns a frozen `Statement` of the `ast` package, the same for every dialect. `lexer`,
`grammar.lark` and `rules` read the SQL of 0.13 and later, and `v012` that of 0.12. `inserts` is a fast path, `cache`
holds parsed queries, and `names` and `request_names` convert between quoted and internal names.
"""

from iotdb_cluster.sql.parser import is_warm, outline, parse, parse_expression, parse_window, warm_up
from iotdb_cluster.sql.times import ParseContext

__all__ = ["ParseContext", "is_warm", "outline", "parse", "parse_expression", "parse_window", "warm_up"]
