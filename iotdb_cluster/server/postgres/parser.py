"""Parses the statements that manage a session, and finds the text of the queries among and inside them."""

from __future__ import annotations

import re
import shlex
import string
from collections.abc import Callable
from functools import partial
from itertools import pairwise

from iotdb_cluster.common.lexical_rules import DOUBLE_QUOTED, POSTGRES, opening, unambiguous
from iotdb_cluster.common.limits import STATEMENT_TOKENS_MAX
from iotdb_cluster.common.postgres.queries import SESSION_VIEWS
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.server.postgres import commands
from iotdb_cluster.server.postgres.commands import SessionCommand
from iotdb_cluster.server.postgres.copy_options import parse_copy_options
from iotdb_cluster.server.postgres.errors import PostgresError, SqlState, not_supported
from iotdb_cluster.server.postgres.insert_parser import parse_insert, parse_target
from iotdb_cluster.server.postgres.session_calls import EFFECT_FUNCTIONS, parse_session_calls
from iotdb_cluster.server.postgres.settings import ISOLATION_LEVELS
from iotdb_cluster.server.postgres.tokens import TokenStream, split_statements

_QUERY_STARTS = ("select", "with", "values", "table", "(")
_WRITES = {
    *("alter", "analyse", "analyze", "checkpoint", "cluster", "comment", "create", "delete", "drop", "grant"),
    *("import", "merge", "reassign", "refresh", "reindex", "revoke", "security", "truncate", "update"),
    *("flush", "purge", "replay", "undo", "vacuum", "verify"),
}
_CREATED_OBJECTS = (
    "database",
    "link",
    "materialized view",
    "mqtt rule",
    "reference table",
    "role",
    "site",
    "user",
    "view",
)
_LISTINGS = ("links", "sites")
_TABLE_STATEMENTS = {
    **dict.fromkeys(("ANALYSE", "ANALYZE", "CLUSTER", "REINDEX", "VACUUM"), ""),
    "CHECKPOINT": "FLUSH",
    "CREATE": "CREATE TABLE name (device TAG, value DOUBLE)",
    "MERGE": "INSERT INTO name SELECT ...",
    "TRUNCATE": "DELETE FROM name",
}
_UNSUPPORTED = ("call", "do", "listen", "load", "lock", "notify")
_SETTING_PHRASES = {
    "time zone": "timezone",
    "transaction isolation level": "transaction_isolation",
    "session authorization": "session_authorization",
    "names": "client_encoding",
    "schema": "search_path",
    "role": "role",
}
_SINGLE_ROWS = {"next": ("forward", 1), "first": ("absolute", 1), "prior": ("backward", 1), "last": ("absolute", -1)}

# One query without comments and dollar quotes. Unless it has one of the names, its tokens are of no use to the port.
_SINGLE_QUERY = re.compile(
    rf"""\s*+(?P<query>(?i:select|with)\s
    (?>[^'";$/-]++|{unambiguous("'")}|{DOUBLE_QUOTED.closed}|\$[0-9]|(?!{opening(POSTGRES.comments)})[/-])*+)[;\s]*+""",
    re.ASCII | re.VERBOSE,
)
_NAMES_FOR_PORT = re.compile("|".join(sorted({"insert", *EFFECT_FUNCTIONS, *SESSION_VIEWS})))


def parse_commands(text: str) -> list[SessionCommand]:
    """Parse the statements of a message: at least one, which may be empty. Raises PostgresError or LexicalError."""
    match = _SINGLE_QUERY.fullmatch(text) if len(text) <= STATEMENT_TOKENS_MAX else None
    if match and not _NAMES_FOR_PORT.search(text.lower()):
        return [commands.RunQuery(match["query"].rstrip(string.whitespace), offset=match.start("query"))]
    parsed = []
    for tokens in split_statements(text):
        parsed.append(_command(tokens))
        if not tokens.at_end:
            raise tokens.error()
    return parsed or [commands.EmptyCommand()]


def _command(tokens: TokenStream) -> SessionCommand:
    first = tokens.peek().text
    if first in ("with", "explain") and tokens.names_among(("insert",)):
        _refuse_nested_insert(tokens)
    if first in _QUERY_STARTS:
        return parse_session_calls(tokens) or _query(tokens)
    if first == "explain":
        return _remaining_query(tokens)
    if first in _WRITES:
        subject = tokens.accept(*_CREATED_OBJECTS) if tokens.accept("create or replace", "create") else ""
        tokens.source_until()
        return commands.RefusedWrite(f"{first} {subject}".strip().upper())
    if first in _UNSUPPORTED:
        raise not_supported(first.upper())
    if first not in _RULES:
        raise tokens.error()
    return _RULES[tokens.name()](tokens)


def refusal_of(verb: str, database: str = "DATABASE") -> PostgresError:
    """Return the error for a statement that only a table session can execute, with the command to use."""
    statement = _TABLE_STATEMENTS.get(verb, f"{verb} ...")
    command = f'iotdb sql --database {shlex.quote(database)} -e "{statement}"'
    advice = f"run {command}" if statement else "it is never needed here"
    return PostgresError(SqlState.READ_ONLY, f"cannot execute {verb}: the PostgreSQL port only inserts rows; {advice}")


def _refuse_nested_insert(tokens: TokenStream) -> None:
    if ("insert", "into") in pairwise(tokens.values()):
        reason = "INSERT inside WITH or EXPLAIN is not supported: write INSERT INTO table WITH ... SELECT ..."
        raise PostgresError(SqlState.NOT_SUPPORTED, reason)


def _query(tokens: TokenStream) -> commands.RunQuery:
    first = tokens.peek().text
    if first not in _QUERY_STARTS:
        if first == "insert":
            raise not_supported("INSERT in place of a query")
        raise refusal_of(first.upper()) if first in _WRITES else tokens.error()
    return _remaining_query(tokens)


def _remaining_query(tokens: TokenStream) -> commands.RunQuery:
    first = tokens.peek()
    text = tokens.source_until()
    if tokens.hint not in text:  # it stood before the query's first token or after its last
        text = f"{text} {tokens.hint}"
    return commands.RunQuery(text, tokens.names_among(SESSION_VIEWS), first.text == "explain", first.start)


def _copy(tokens: TokenStream) -> SessionCommand:
    if tokens.accept("("):
        inner = tokens.split_until(")")
        query = parse_session_calls(inner) or _query(inner)
        tokens.expect(")")
    else:
        target = parse_target(tokens, tokens.separated(tokens.name, "."))
        if tokens.accept("from"):
            if not tokens.accept("stdin"):
                reason = "COPY can only read FROM STDIN: in psql, use \\copy for a file"
                raise PostgresError(SqlState.NOT_SUPPORTED, reason)
            return commands.CopyIn(target, parse_copy_options(tokens, "FROM"))
        table = ".".join(map(quote_name, [*target.qualifiers, target.table]))
        columns = ", ".join(map(quote_name, target.columns))
        query = commands.RunQuery(f"SELECT {columns or '*'} FROM {table}", tokens.names_among(SESSION_VIEWS))
    tokens.expect("to")
    if not tokens.accept("stdout"):
        raise PostgresError(SqlState.NOT_SUPPORTED, "COPY can only write TO STDOUT: in psql, use \\copy for a file")
    return commands.CopyOut(query, parse_copy_options(tokens, "TO"))


def _setting_name(tokens: TokenStream) -> str:
    phrase = "" if tokens.peek(1).text == "." else tokens.accept(*_SETTING_PHRASES)
    return _SETTING_PHRASES[phrase] if phrase else ".".join(tokens.separated(tokens.name, ".")).lower()


def _set(tokens: TokenStream) -> SessionCommand:
    if tokens.accept("session characteristics as transaction"):
        return commands.ChangeSettings({f"default_{name}": value for name, value in _modes(tokens).items()})
    is_local = tokens.peek(1).text != "authorization" and tokens.accept("local", "session") == "local"
    if phrase := tokens.accept("transaction snapshot", "constraints"):
        raise not_supported(f"SET {phrase.upper()}")
    if tokens.accept("transaction"):
        return commands.ChangeSettings(_modes(tokens), is_local=True)
    is_phrase = any(phrase.split()[0] == tokens.peek().text for phrase in _SETTING_PHRASES)
    name = _setting_name(tokens)
    if not tokens.accept("to", "=") and not is_phrase:
        raise tokens.error()
    value = None
    if name == "timezone" and tokens.accept("interval"):
        value = f"interval '{tokens.take('string')}'"
        tokens.accept("hour to minute")
    elif not (tokens.accept("default") or (name == "timezone" and tokens.accept("local"))):
        items = tokens.separated(lambda: _setting_value(tokens))
        if name == "search_path":
            items = [item if re.fullmatch("[a-z_][a-z0-9_]*", item) else quote_name(item) for item in items]
        elif len(items) > 1 and name != "datestyle":
            raise PostgresError(SqlState.INVALID_VALUE, f"SET {name} takes only one value")
        value = ", ".join(items)
    return commands.ChangeSettings({name: value}, is_local)


def _setting_value(tokens: TokenStream) -> str:
    if sign := tokens.accept("-", "+"):
        return sign.strip("+") + tokens.take("number")
    return tokens.take("word", "quoted", "string", "number")


def _show(tokens: TokenStream) -> SessionCommand:
    name = None if tokens.accept("all") else _setting_name(tokens)
    if name is not None and name in _LISTINGS:
        reason = f'the PostgreSQL port does not list {name}: run iotdb sql --tables -e "SHOW {name.upper()}"'
        raise PostgresError(SqlState.NOT_SUPPORTED, reason)
    return commands.ShowSetting(name)


def _reset(tokens: TokenStream) -> SessionCommand:
    if tokens.accept("all"):
        return commands.ResetSettings()
    return commands.ChangeSettings({_setting_name(tokens): None}, tag="RESET")


def _modes(tokens: TokenStream) -> dict[str, str | None]:
    modes: dict[str, str | None] = {}
    while not tokens.at_end:
        if modes:
            tokens.accept(",")
        if tokens.accept("isolation level"):
            modes["transaction_isolation"] = tokens.expect(*ISOLATION_LEVELS)
        elif tokens.accept("read"):
            modes["transaction_read_only"] = "on" if tokens.expect("only", "write") == "only" else "off"
        else:
            modes["transaction_deferrable"] = "off" if tokens.accept("not") else "on"
            tokens.expect("deferrable")
    return modes


def _begin(tokens: TokenStream) -> SessionCommand:
    tokens.accept("work", "transaction")
    return commands.BeginTransaction(_modes(tokens), "BEGIN")


def _start(tokens: TokenStream) -> SessionCommand:
    tokens.expect("transaction")
    return commands.BeginTransaction(_modes(tokens), "START TRANSACTION")


def _end(tokens: TokenStream, *, commits: bool) -> SessionCommand:
    tokens.accept("work", "transaction")
    if not commits and tokens.accept("to"):
        return commands.RollbackToSavepoint(_skip_keyword(tokens, "savepoint").name())
    return commands.EndTransaction(commits, tokens.accept("and chain", "and no chain") == "and chain")


def _skip_keyword(tokens: TokenStream, keyword: str) -> TokenStream:
    """Consume an optional keyword, unless it is the last token and therefore a name."""
    if tokens.peek(1).kind != "end":
        tokens.accept(keyword)
    return tokens


def _name_or_all(tokens: TokenStream) -> str | None:
    return None if tokens.accept("all") else tokens.name()


def _declare(tokens: TokenStream) -> SessionCommand:
    name = tokens.name()
    options = set(iter(lambda: tokens.accept("binary", "asensitive", "insensitive", "no scroll", "scroll"), ""))
    if "scroll" in options:
        raise not_supported("a SCROLL cursor")
    tokens.expect("cursor")
    is_held = tokens.accept("with hold", "without hold") == "with hold"
    tokens.expect("for")
    return commands.DeclareCursor(name, _query(tokens), "binary" in options, is_held)


def _fetch(tokens: TokenStream, *, returns_rows: bool) -> SessionCommand:
    count: int | None = 1
    direction = tokens.accept(*_SINGLE_ROWS, "absolute", "relative", "forward", "backward") or "forward"
    is_position = direction in ("absolute", "relative")
    if direction in _SINGLE_ROWS:
        direction, count = _SINGLE_ROWS[direction]
    elif not is_position and tokens.accept("all"):
        count = None
    elif is_position or tokens.peek().kind in ("number", "operator"):
        sign = tokens.accept("-", "+")
        if not re.fullmatch("[0-9]{1,18}", tokens.peek().text):
            raise tokens.error()
        count = int(sign + tokens.take("number"))
    tokens.accept("from", "in")
    return commands.FetchRows(tokens.name(), direction, count, returns_rows)


def _prepare(tokens: TokenStream) -> SessionCommand:
    name, types = tokens.name(), tokens.parenthesized(lambda: tokens.source_until(",", ")"))
    tokens.expect("as")
    start = tokens.position
    text = tokens.source_until()
    tokens.position = start
    statement = parse_insert(tokens, _query) if tokens.accept("insert") else _query(tokens)
    return commands.PrepareQuery(name, types, statement, text)


def _execute(tokens: TokenStream) -> SessionCommand:
    return commands.ExecutePrepared(tokens.name(), tokens.parenthesized(lambda: tokens.source_until(",", ")")))


def _discard(tokens: TokenStream) -> SessionCommand:
    if tokens.accept("all"):
        return commands.DiscardSession()
    subject = "temp" if tokens.accept("temporary") else tokens.expect("plans", "sequences", "temp")
    return commands.NoEffect(f"DISCARD {subject.upper()}")


def _unlisten(tokens: TokenStream) -> SessionCommand:
    if not tokens.accept("*"):
        tokens.name()
    return commands.NoEffect("UNLISTEN")


_RULES: dict[str, Callable[[TokenStream], SessionCommand]] = {
    "abort": partial(_end, commits=False),
    "begin": _begin,
    "close": lambda tokens: commands.CloseCursors(_name_or_all(tokens)),
    "commit": partial(_end, commits=True),
    "copy": _copy,
    "deallocate": lambda tokens: commands.Deallocate(_name_or_all(_skip_keyword(tokens, "prepare"))),
    "declare": _declare,
    "discard": _discard,
    "end": partial(_end, commits=True),
    "execute": _execute,
    "fetch": partial(_fetch, returns_rows=True),
    "insert": lambda tokens: parse_insert(tokens, _query),
    "move": partial(_fetch, returns_rows=False),
    "prepare": _prepare,
    "release": lambda tokens: commands.ReleaseSavepoint(_skip_keyword(tokens, "savepoint").name()),
    "reset": _reset,
    "rollback": partial(_end, commits=False),
    "savepoint": lambda tokens: commands.CreateSavepoint(tokens.name()),
    "set": _set,
    "show": _show,
    "start": _start,
    "unlisten": _unlisten,
}
