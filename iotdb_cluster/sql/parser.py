"""The entry points of parsing: the INSERT fast path, then the cache, then the grammar of the client's dialect."""

from __future__ import annotations

import re
from dataclasses import replace
from functools import cache as once

from lark import Lark

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.dialects import CURRENT_DIALECT, DEFAULT_DIALECT, Dialect
from iotdb_cluster.sql.ast.expressions import Expression
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.ast.statements import Statement
from iotdb_cluster.sql.cache import StatementCache
from iotdb_cluster.sql.inserts import scan_insert
from iotdb_cluster.sql.lalr import TreeBuilder, build_parser, run_parser
from iotdb_cluster.sql.lexer import GRAMMAR, TERMINALS, ContextualLexer, has_word
from iotdb_cluster.sql.rules.continuous import ANY_WINDOW, ContinuousRules, within_window
from iotdb_cluster.sql.rules.data import DataRules
from iotdb_cluster.sql.rules.legacy_select import LegacySelectRules
from iotdb_cluster.sql.rules.schema import SchemaRules, TemplateRules
from iotdb_cluster.sql.rules.select import ExpressionRules, GroupRules, SelectRules
from iotdb_cluster.sql.rules.show import ShowRules
from iotdb_cluster.sql.rules.system import AccountRules, SystemRules
from iotdb_cluster.sql.source import ParseSource, tree_hint, with_hint
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.sql.v012 import lexer as legacy_lexer
from iotdb_cluster.sql.v012.select import V012SelectRules
from iotdb_cluster.sql.v012.statements import RULES_BY_CLASS_NAME, SIMPLE_RULES, StatementRules
from iotdb_cluster.sql.v012.values import ValueRules

_CACHE = StatementCache()
# The first keywords of the statements that 0.13 writes as 0.12 does, and that 1.0 changed or removed.
_LEGACY_STATEMENT = re.compile(
    r"\s*(?:show\s+(?:version|query|functions|triggers|(?:all\s+)?ttl|flush|lock|merge|temporary|metadata)"
    r"|(?:un)?set\s+ttl|(?:create|drop|alter)\s+(?:user|role|index|snapshot|temporary)|delete\s+partition|set\s+system"
    r"|grant|revoke|list(?!\s+privileges)"
    r"|flush|merge|full|clear|kill|tracing|load|remove|move|update|describe|debug)\b",
    re.IGNORECASE,
)
_GRANTEE = re.compile(r"\s*(?:grant|revoke)\s+(?:user|role)\b", re.IGNORECASE)
# A stored continuous query does not record its dialect, and must not fail a check that was added after its creation.
_STORED_GRAMMAR = replace(CURRENT_DIALECT.grammar, strict_names=False, into_paths=True)


@once
def current_parser() -> Lark:
    queries = (ExpressionRules(), GroupRules(), SelectRules(), LegacySelectRules(), DataRules(), ContinuousRules())
    others = (SchemaRules(), ShowRules(), TemplateRules(), AccountRules(), SystemRules())
    return build_parser(GRAMMAR, TERMINALS, ContextualLexer, TreeBuilder({}, *queries, *others))


@once
def legacy_parser() -> Lark:
    builder = TreeBuilder(RULES_BY_CLASS_NAME | SIMPLE_RULES, ValueRules(), V012SelectRules(), StatementRules())
    return build_parser(legacy_lexer.GRAMMAR, legacy_lexer.TERMINALS, legacy_lexer.StatementLexer, builder)


def warm_up(dialect: Dialect = DEFAULT_DIALECT) -> None:
    """Build the parser tables for this dialect, which takes up to a second unless they are cached on disk."""
    (legacy_parser if dialect.grammar.legacy_parser else current_parser)()


def is_warm(dialect: Dialect) -> bool:
    """Return whether the parser for this dialect has been built already."""
    return bool((legacy_parser if dialect.grammar.legacy_parser else current_parser).cache_info().currsize)


def parse(
    text: str, context: ParseContext, dialect: Dialect = DEFAULT_DIALECT, cache: StatementCache = _CACHE
) -> Statement:
    """Parse one statement. May be called from any thread.

    Raises CallerError: SQL_PARSE_ERROR with line and column, or METADATA_ERROR if no schema could make it valid.
    """
    statement = scan_insert(text, context, dialect.grammar.legacy_parser) or cache.get(text, context, dialect)
    if statement is None:
        source = ParseSource(text, context, dialect)
        statement = _parse(source)
        if statement.is_query:
            cache.put(source, statement, _parse)
    return statement


def parse_by_grammar(text: str, context: ParseContext, dialect: Dialect = DEFAULT_DIALECT) -> Statement:
    """Parse a statement with the grammar only, bypassing the INSERT fast path and the cache."""
    return _parse(ParseSource(text, context, dialect))


def _is_legacy(text: str) -> bool:
    """Return whether a statement of 0.13 needs the grammar of 0.12."""
    if grantee := _GRANTEE.match(text):
        return not has_word(text, "PRIVILEGES", grantee.end())
    return _LEGACY_STATEMENT.match(text) is not None


def _parse(source: ParseSource) -> Statement:
    grammar = source.grammar
    legacy = grammar.legacy_parser or (grammar.legacy_keywords and _is_legacy(source.text))
    try:
        return run_parser(legacy_parser() if legacy else current_parser(), source, Statement)
    except CallerError as error:
        raise with_hint(error, lambda: tree_hint(source)) from None


def parse_expression(text: str) -> Expression:
    """Parse an expression that is not part of a statement. Raises CallerError."""
    source = ParseSource(text, ParseContext(), CURRENT_DIALECT, "_ONLY_EXPRESSION")
    return run_parser(current_parser(), source, Query).items[0].expression


def _parse_stored(select: str, context: ParseContext, window: tuple[int, int]) -> tuple[Query, ParseSource]:
    source = ParseSource(select, context, CURRENT_DIALECT, "_ONLY_SELECT")
    source.grammar, source.window = _STORED_GRAMMAR, window
    return run_parser(current_parser(), source, Query), source


def parse_window(select: str, context: ParseContext, window: tuple[int, int]) -> Query:
    """Return the SELECT of a stored continuous query for the time range [start, end). Raises CallerError."""
    return within_window(_parse_stored(select, context, window)[0], window)


def outline(select: str, context: ParseContext) -> tuple[Query, str, str]:
    """Return the SELECT of a stored continuous query, and its select list and GROUP BY interval as they were typed."""
    query, source = _parse_stored(select, context, ANY_WINDOW)
    items = select[source.clauses["_SELECT"] + len("SELECT") : source.clauses["_INTO"]]
    return query, items.strip(), source.interval
