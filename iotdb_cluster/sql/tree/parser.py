"""Parses the SQL of 0.13 and later."""

from __future__ import annotations

import re
from dataclasses import replace
from functools import cache

from lark import Lark

from iotdb_cluster.dialects import CURRENT_DIALECT, Dialect
from iotdb_cluster.sql.ast.expressions import Expression
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.cache import StatementCache
from iotdb_cluster.sql.grammars import Builder, grammar_of, run_parser
from iotdb_cluster.sql.inserts import scan_insert
from iotdb_cluster.sql.lexer import Source
from iotdb_cluster.sql.parser import parse as parse_legacy
from iotdb_cluster.sql.statements import Statement
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.sql.tree.continuous import ANY_WINDOW, ContinuousRules, within_window
from iotdb_cluster.sql.tree.data_rules import DataRules
from iotdb_cluster.sql.tree.lexer import GRAMMAR, TERMINALS, ContextualLexer
from iotdb_cluster.sql.tree.release_0_13 import parse_select
from iotdb_cluster.sql.tree.rules import ExpressionRules, GroupRules, SelectRules
from iotdb_cluster.sql.tree.schema_rules import SchemaRules
from iotdb_cluster.sql.tree.show_rules import ShowRules
from iotdb_cluster.sql.tree.system_rules import AccountRules, SystemRules
from iotdb_cluster.sql.tree.template_rules import TemplateRules

_CACHE = StatementCache()
_SELECT_START = re.compile(r"\s*select\b", re.IGNORECASE)
# The first keywords of the statements that 0.13 writes as 0.12 does, and that 1.0 changed or removed.
_LEGACY_STATEMENT = re.compile(
    r"\s*(?:show\s+(?:version|query|functions|triggers|(?:all\s+)?ttl|flush|lock|merge|temporary|metadata)"
    r"|(?:un)?set\s+ttl|(?:create|drop|alter)\s+(?:user|role|index|snapshot|temporary)|delete\s+partition|set\s+system"
    r"|(?:grant|revoke)(?!\s+(?:user|role)\s+\S+\s+privileges)|list(?!\s+privileges)"
    r"|flush|merge|full|clear|kill|tracing|load|remove|move|update|describe|debug)\b",
    re.IGNORECASE,
)
# A stored continuous query does not record its dialect, and must not fail a check that was added after its creation.
_STORED_GRAMMAR = replace(CURRENT_DIALECT.grammar, strict_names=False, into_paths=True)


@cache
def _parser() -> Lark:
    queries = (ExpressionRules(), GroupRules(), SelectRules(), DataRules(), ContinuousRules())
    others = (SchemaRules(), ShowRules(), TemplateRules(), AccountRules(), SystemRules())
    return grammar_of(GRAMMAR, TERMINALS, ContextualLexer, Builder({}, *queries, *others))


def is_ready() -> bool:
    """Return whether the parser's tables are built, which can take a second."""
    return bool(_parser.cache_info().currsize)


def warm_up() -> None:
    _parser()


def parse(text: str, context: ParseContext, dialect: Dialect = CURRENT_DIALECT) -> Statement:
    """Parse one statement. Raises CallerError as `sql.parse` does."""
    if not dialect.grammar.legacy_keywords:
        return parse_query(text, context)
    if _SELECT_START.match(text):
        return parse_select(text, context, parse_query)
    if _LEGACY_STATEMENT.match(text):
        return parse_legacy(text, context)
    return scan_insert(text, context, legacy=False) or parse_by_grammar(text, context, dialect)


def parse_query(text: str, context: ParseContext) -> Statement:
    statement = _CACHE.find(text, context) or scan_insert(text, context, legacy=False)
    if statement is None:
        source = Source(text, context, CURRENT_DIALECT)
        statement = run_parser(_parser(), source, Statement)
        if statement.is_query:
            _CACHE.keep(source, statement)
    return statement


def parse_by_grammar(text: str, context: ParseContext, dialect: Dialect = CURRENT_DIALECT) -> Statement:
    """Parse without the cache and the INSERT fast path."""
    return run_parser(_parser(), Source(text, context, dialect), Statement)


def parse_expression(text: str) -> Expression:
    """Parse an expression that is not part of a statement. Raises CallerError."""
    source = Source(text, ParseContext(), CURRENT_DIALECT, "_ONLY_EXPRESSION")
    return run_parser(_parser(), source, Query).items[0].expression


def _parse_stored(select: str, context: ParseContext, window: tuple[int, int]) -> tuple[Query, Source]:
    source = Source(select, context, CURRENT_DIALECT, "_ONLY_SELECT")
    source.grammar, source.window = _STORED_GRAMMAR, window
    return run_parser(_parser(), source, Query), source


def parse_window(select: str, context: ParseContext, window: tuple[int, int]) -> Query:
    """Return the SELECT of a stored continuous query for the time range [start, end). Raises CallerError."""
    return within_window(_parse_stored(select, context, window)[0], window)


def outline(select: str, context: ParseContext) -> tuple[Query, str, str]:
    """Return the SELECT of a stored continuous query, and its select list and GROUP BY interval as they were typed."""
    query, source = _parse_stored(select, context, ANY_WINDOW)
    items = select[source.clauses["_SELECT"] + len("SELECT") : source.clauses["_INTO"]]
    return query, items.strip(), source.interval
