"""From a text of the tree dialect to its statement."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cache
from importlib.resources import files
from typing import Any

from lark import Lark
from lark.exceptions import UnexpectedToken

from iotdb_cluster.errors import CallerError, Status
from iotdb_cluster.limits import STATEMENT_CHARS_MAX
from iotdb_cluster.releases import Release
from iotdb_cluster.sql.ast.queries import InsertRows, Query
from iotdb_cluster.sql.cache import ANY, LONG, Shape, StatementCache
from iotdb_cluster.sql.grammars import grammar_of, soft, statement_by
from iotdb_cluster.sql.lexer import shown, syntax_error
from iotdb_cluster.sql.parser import parse as parse_old
from iotdb_cluster.sql.statements import Statement
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.sql.tree.inserts import scan_rows
from iotdb_cluster.sql.tree.lexer import TERMINALS, WORDLESS, SchemaLexer, TreeLexer, TreeSource
from iotdb_cluster.sql.tree.moments import named_query_with, query_with
from iotdb_cluster.sql.tree.refusals import refusal
from iotdb_cluster.sql.tree.release_0_13 import parse_select
from iotdb_cluster.sql.tree.rules import SOURCE, DataRules, ExpressionRules, GroupRules, SelectRules
from iotdb_cluster.sql.tree.schema_rules import SchemaRules
from iotdb_cluster.sql.tree.schema_statements import Explain
from iotdb_cluster.sql.tree.show_rules import ShowRules
from iotdb_cluster.sql.tree.show_times import with_times
from iotdb_cluster.sql.tree.system_rules import AccountRules, SystemRules
from iotdb_cluster.sql.tree.template_rules import TemplateRules

# Read at import: the first statement may be parsed on an event loop, where no file is opened.
_QUERY_GRAMMAR = files("iotdb_cluster.sql.tree").joinpath("query.lark").read_text(encoding="utf-8")
_SCHEMA_GRAMMAR = files("iotdb_cluster.sql.tree").joinpath("schema.lark").read_text(encoding="utf-8")
_SCHEMA_TERMINALS = WORDLESS | set(re.findall(r"\b_[A-Z_]+\b", _SCHEMA_GRAMMAR))

_CACHE = StatementCache(shapes=(Shape(ANY, named_query_with), Shape(LONG, query_with)))
_SELECT_START = re.compile(r"\s*select\b", re.IGNORECASE)
_QUERY_START = re.compile(r"\s*(?:select|insert|delete\s+from)\b", re.IGNORECASE)


_QUERY_RULES = (ExpressionRules(), GroupRules(), SelectRules(), DataRules())
_SCHEMA_RULES = (SchemaRules(), ShowRules(), TemplateRules(), AccountRules(), SystemRules())


class _Builder:
    """What lark calls at the end of each rule, by its name."""

    def __init__(self, *rules: object) -> None:
        self.start: Callable[[list[Any]], Any] = lambda children: children[0]
        for some in rules:
            for name in dir(some):
                if not name.startswith("_"):
                    setattr(self, name, soft(getattr(some, name)))


@cache
def _queries() -> Lark:
    return grammar_of(_QUERY_GRAMMAR, TERMINALS, TreeLexer, _Builder(*_QUERY_RULES))


@cache
def _schemas() -> Lark:
    return grammar_of(_SCHEMA_GRAMMAR, _SCHEMA_TERMINALS, SchemaLexer, _Builder(*_SCHEMA_RULES))


def _complaint(error: UnexpectedToken) -> str:
    return f"mismatched input '{'<EOF>' if error.token.type == '$END' else shown(str(error.token))}'"


def parse_by(grammar: Lark, source: TreeSource) -> Statement:
    """The statement that a grammar makes of the text; raises CallerError (401, 303)."""
    token = SOURCE.set(source)
    try:
        return statement_by(grammar, source, _complaint)
    finally:
        SOURCE.reset(token)


def is_query_text(text: str) -> bool:
    """Whether `query.lark` has the statement, by its first words."""
    return _QUERY_START.match(text) is not None


def is_ready(text: str) -> bool:
    """Whether the grammar that has the statement is built: half a second that the first one of its kind takes."""
    return bool((_queries if is_query_text(text) else _schemas).cache_info().currsize)


_EXPLAIN = re.compile(r"\s*explain\s+(analyze\s+(?:verbose\s+)?)?(?=select\b)", re.IGNORECASE)
# What 0.13 says as 0.12, and later releases otherwise or not at all.
_AS_0_12 = re.compile(
    r"\s*(?:show\s+(?:version|query|functions|triggers|(?:all\s+)?ttl|flush|lock|merge|temporary|metadata)|(?:un)?set\s+ttl"
    r"|(?:create|drop|alter)\s+(?:user|role|function|trigger|index|snapshot|temporary)|(?:start|stop)\s+trigger"
    r"|delete\s+partition|set\s+system|(?:grant|revoke)(?!\s+(?:user|role)\s+\S+\s+privileges)|list(?!\s+privileges)|flush|merge|full|clear|kill|tracing|load|remove|move|update"
    r"|describe|debug)\b",
    re.IGNORECASE,
)


def parse(text: str, context: ParseContext, release: Release = Release.V1_0) -> Statement:
    """Any statement of the dialect, as a client of that release means it; raises CallerError as `sql.parse` does."""
    if is_query_text(text):
        return parse_query(text, context) if release > Release.V0_13 else parse_0_13(text, context)
    if release < Release.V1_0 and _AS_0_12.match(text):
        return parse_old(text, context)
    explained = _EXPLAIN.match(text) if release >= Release.V1_0 else None
    if explained is not None:
        query = parse_query(" " * explained.end() + text[explained.end() :], context)  # errors keep their place
        if isinstance(query, Query):
            return Explain(query, explained[1] is not None)
    return refusal(text) or _parse_schema(text, context, release)


def _parse_schema(text: str, context: ParseContext, release: Release) -> Statement:
    def read(text: str) -> Statement:
        return parse_by(_schemas(), _source(text, context, release))

    try:
        return read(text)
    except CallerError as error:
        if error.code is Status.SQL_PARSE_ERROR:
            found = with_times(text, read, lambda text: parse_query(text, context))
            if found is not None:
                return found
        raise


def _source(text: str, context: ParseContext, release: Release = Release.V1_0) -> TreeSource:
    if len(text) > STATEMENT_CHARS_MAX:
        raise syntax_error("", 0, f"the statement has {len(text)} characters, more than {STATEMENT_CHARS_MAX}")
    return TreeSource(text, context, release)


def parse_0_13(text: str, context: ParseContext) -> Statement:
    """SELECT, INSERT or DELETE FROM as clients of 0.13 mean them."""
    if _SELECT_START.match(text):
        return parse_select(text, context, parse_query)
    statement = parse_query(text, context)
    if isinstance(statement, InsertRows) and any('"' in name for name in statement.measurements):
        raise syntax_error(text, 0, "a name in back quotes may hold no dot")
    return statement


remembered = _CACHE.find


def parse_query(text: str, context: ParseContext) -> Statement:
    """SELECT, INSERT or DELETE FROM; raises CallerError as `sql.parse` does."""
    known = _CACHE.find(text, context)
    if known is not None:
        return known
    source = _source(text, context)
    rows = scan_rows(text, context)
    if rows is not None:
        return rows
    statement = parse_by(_queries(), source)
    _CACHE.keep(source, statement)
    return statement


def parse_by_grammar(text: str, context: ParseContext, window: tuple[int, int] | None = None) -> Statement:
    """As `parse_query`, without the fast way of INSERT; for a `window` of a continuous query."""
    return parse_by(_queries(), TreeSource(text, context, window=window))
