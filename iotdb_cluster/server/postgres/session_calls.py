"""Recognizes calls of the functions that have an effect, such as set_config and pg_terminate_backend.

The query engine may evaluate an expression any number of times, so the session runs these functions itself. They must
be whole items of the outermost select list. Unless all arguments are constants, a query computes them first.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import NamedTuple

from iotdb_cluster.common.postgres.queries import SESSION_VIEWS
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.server.postgres import commands
from iotdb_cluster.server.postgres.errors import PostgresError, not_supported
from iotdb_cluster.server.postgres.tokens import TokenStream

# The argument types and the result type of each function. current_setting must see the effect of an earlier call.
SESSION_FUNCTIONS = {
    "set_config": (("text", "text", "bool"), "text"),
    "current_setting": (("text",), "text"),
    "pg_cancel_backend": (("int4",), "bool"),
    "pg_terminate_backend": (("int4",), "bool"),
    "pg_sleep": (("float8",), "void"),
}
SESSION_CALLS_MAX = 100  # per statement
EFFECT_FUNCTIONS = SESSION_FUNCTIONS.keys() - {"current_setting"}
# These would read the results of the calls, or drop rows after the calls have run.
_REFUSED_CLAUSES = ("union", "intersect", "except", "group", "order", "offset")
_ITEM_ENDS = (",", "from", "where", "having", "limit", "fetch", *_REFUSED_CLAUSES)


class _SelectItem(NamedTuple):
    sql: str  # for a call, an array of its arguments as text
    call: commands.SessionCall | None = None
    is_constant: bool = False


def parse_session_calls(tokens: TokenStream) -> commands.CallFunctions | None:
    """Parse a SELECT that calls a function with an effect. For any other query, consume nothing and return None."""
    items = []
    if tokens.names_among(EFFECT_FUNCTIONS) and tokens.accept("select") and not tokens.accept("distinct"):
        with suppress(PostgresError):  # the translator reports syntax errors
            items = tokens.separated(lambda: _item(tokens))
    calls = {index: item.call for index, item in enumerate(items) if item.call is not None}
    effect = next((call.function for call in calls.values() if call.function in EFFECT_FUNCTIONS), None)
    if effect is None:
        tokens.position = 0
        return None
    if len(calls) > SESSION_CALLS_MAX or any(item.sql.endswith("*") for item in items[: max(calls)]):
        raise not_supported(f"{effect} after * or among more than {SESSION_CALLS_MAX} calls")
    if tokens.at_end and all(item.is_constant for item in items):
        return commands.CallFunctions(calls)
    first_change = min((index for index, call in calls.items() if call.function == "set_config"), default=len(items))
    if not all(item.is_constant for item in items[first_change + 1 :]):
        raise not_supported("an expression after set_config in the same SELECT")
    clauses = "" if tokens.at_end or tokens.peek().text in _REFUSED_CLAUSES else tokens.source_until(*_REFUSED_CLAUSES)
    if not tokens.at_end:
        raise not_supported(f"{effect} in a query with {tokens.peek().text.upper()}")
    text = f"SELECT {', '.join(item.sql for item in items)} {clauses}"
    return commands.CallFunctions(calls, commands.RunQuery(text, tokens.names_among(SESSION_VIEWS)))


def _item(tokens: TokenStream) -> _SelectItem:
    start = tokens.position
    tokens.accept("pg_catalog .")
    if function := tokens.accept(*SESSION_FUNCTIONS):
        types, arguments = SESSION_FUNCTIONS[function][0], tokens.parenthesized(lambda: _argument(tokens))
        has_alias = tokens.accept("as") or (
            tokens.peek().kind in ("word", "quoted") and tokens.peek().text not in (*_ITEM_ENDS, "isnull", "notnull")
        )
        alias = tokens.name() if has_alias else function
        if len(arguments) == len(types) and (tokens.at_end or tokens.peek().text in _ITEM_ENDS):
            casts = (f"CAST(({sql}) AS {kind})::text" for (sql, _), kind in zip(arguments, types, strict=True))
            constants = [value for _, values in arguments for value in values]
            call = commands.SessionCall(function, constants, alias)
            return _SelectItem(f"ARRAY[{', '.join(casts)}] AS {quote_name(alias)}", call, len(constants) == len(types))
    tokens.position = start
    return _SelectItem(tokens.source_until(*_ITEM_ENDS))


def _argument(tokens: TokenStream) -> tuple[str, list[str | int | None]]:
    """Return an argument's source text, and a list with its value if it is a simple constant or a parameter."""
    token, start = tokens.peek(), tokens.position
    sql = tokens.source_until(",", ")")
    if tokens.position == start + 1:
        if re.fullmatch(r"\$[1-9][0-9]{0,2}", token.text):
            return sql, [int(token.text[1:])]
        if token.kind in ("string", "number") or token.text in ("true", "false", "null"):
            return sql, [None if token.text == "null" else token.value]
    return sql, []
