"""From text to statement: a fast way for plain INSERTs, a cache, and the grammar."""

from __future__ import annotations

from functools import cache as once
from importlib.resources import files

from lark import Lark

from iotdb_cluster.sql.cache import StatementCache
from iotdb_cluster.sql.grammars import Builder, grammar_of, run_parser
from iotdb_cluster.sql.inserts import scan_insert
from iotdb_cluster.sql.lexer import TERMINALS, Source, StatementLexer
from iotdb_cluster.sql.rules_select import SelectRules
from iotdb_cluster.sql.rules_statements import BY_NAME, TABLE, StatementRules
from iotdb_cluster.sql.rules_values import ValueRules
from iotdb_cluster.sql.statements import Statement
from iotdb_cluster.sql.times import ParseContext

# Read at import: the first statement may be parsed on an event loop, where no file is opened.
_GRAMMAR = files("iotdb_cluster.sql").joinpath("grammar.lark").read_text(encoding="utf-8")


@once
def _lark() -> Lark:
    return grammar_of(
        _GRAMMAR, TERMINALS, StatementLexer, Builder(BY_NAME | TABLE, ValueRules(), SelectRules(), StatementRules())
    )


def warm_up() -> None:
    """Build the parser's tables now (about 0.3 s) rather than at the first statement."""
    _lark()


def parse_by_grammar(text: str, context: ParseContext) -> Statement:
    """Parse with the grammar alone: neither the cache nor the fast way. Raises CallerError as `parse` does."""
    return run_parser(_lark(), Source(text, context), Statement)


_CACHE = StatementCache()


def parse(text: str, context: ParseContext, cache: StatementCache = _CACHE) -> Statement:
    """Parse one statement; DEBUG before it and one semicolon behind it are allowed.

    Raises CallerError: SQL_PARSE_ERROR (401) with line and column for what is no statement, METADATA_ERROR (303) for a
    statement whose meaning is wrong whatever the schema.
    """
    known = cache.find(text, context)
    if known is not None:
        return known
    insert = scan_insert(text, context, legacy=True)
    if insert is not None:
        return insert
    source = Source(text, context)
    statement = run_parser(_lark(), source, Statement)
    cache.keep(source, statement)
    return statement
