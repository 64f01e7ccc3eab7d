"""Splits a PostgreSQL query into its literals and its shape; see `parse.literals`. Parameters count as literals."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import NamedTuple

from iotdb_cluster.common.limits import STATEMENT_TOKENS_MAX
from iotdb_cluster.common.password_masking import masked_excerpt
from iotdb_cluster.common.postgres.quoting import standard_string
from iotdb_cluster.common.postgres.tokens import SqlToken, tokenize
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.table_sql.errors import shorten, too_complex
from iotdb_cluster.table_sql.parse.literals import LiteralToken, QueryText, query_text
from iotdb_cluster.table_sql.parse.names import encode_name
from iotdb_cluster.table_sql.postgres.names import truncated_name
from iotdb_cluster.table_sql.postgres.parser import POSTGRES_GRAMMAR, POSTGRES_OPERATORS
from iotdb_cluster.tables.errors import semantic_error, syntax_error

_RESERVED_LABELS = ("select", "from", "group", "order", "partition")  # others need no quotes after AS
_OPERATORS = {*"+-*/%^<>=", "<=", ">=", "<>", "!=", "=>", "||", *POSTGRES_OPERATORS}
# Besides ANALYZE and FORMAT. They select details that this server's plans do not have, and so have no effect.
_EXPLAIN_DETAILS = ("verbose", "costs", "settings", "buffers", "wal", "timing", "summary")
_SWITCH_VALUES = {"": True, "true": True, "on": True, "1": True, "false": False, "off": False, "0": False}


class _Shape(NamedTuple):
    """The tokens of a query, the piece of the shape for each, and the literals that these pieces refer to."""

    tokens: list[SqlToken]
    pieces: list[str]
    literals: list[LiteralToken]
    pushdown: bool


def split_query(text: str) -> QueryText:
    """Split a query into its literals and a text with numbered placeholders. Raises CallerError for invalid tokens."""
    shape = _shape(text)
    statement = query_text(" ".join(shape.pieces), shape.literals, shape.pushdown, POSTGRES_GRAMMAR)
    return replace(statement, locate=partial(_locate, text))


def _shape(text: str) -> _Shape:
    tokens: list[SqlToken] = []
    pushdown = True
    for token in interruptible(tokenize(text)):
        if token.kind == "hint":
            pushdown = False
        elif token.kind != "space":
            _check(token, text)
            tokens.append(token)
            if len(tokens) > STATEMENT_TOKENS_MAX:
                raise too_complex()
    while tokens and tokens[-1].text == ";":
        tokens.pop()
    if tokens and tokens[0].text == "explain":
        tokens[1:] = _without_explain_options(tokens[1:])
    pieces: list[str] = []
    literals: list[LiteralToken] = []
    for kind, source, _ in interruptible(tokens):
        if kind == "word":
            is_label = pieces[-1:] == ["as"] and source in _RESERVED_LABELS
            pieces.append(f'"{encode_name(source)}"' if is_label or "$" in source or not source.isascii() else source)
        elif kind == "string":
            pieces.append(f"'{len(literals)}'")
            literals.append(LiteralToken(kind, standard_string(source)))
        elif kind in ("number", "parameter"):
            pieces.append(str(len(literals)))
            number_kind = "integer" if source.isdigit() else "decimal"
            literals.append(LiteralToken(number_kind if kind == "number" else kind, source))
        else:
            pieces.append("=>" if source == ":=" else encode_name(source))
    # Only aliases are truncated, so that tables and columns with longer names remain accessible.
    aliases = {name: truncated_name(name) for keyword, name in pairwise(pieces) if keyword == "as"}
    return _Shape(tokens, [aliases.get(piece, piece) for piece in pieces], literals, pushdown)


def _check(token: SqlToken, text: str) -> None:
    kind, source, start = token
    if kind == "operator" and source not in _OPERATORS:
        raise semantic_error(f"the operator {source} is not supported; see docs/postgres-sql.md").at(start)
    if kind == "unsupported":
        raise semantic_error(f"a literal that starts with {source} is not supported; see docs/postgres-sql.md").at(
            start
        )
    if kind == "invalid" or (kind == "quoted" and (source == '""' or "\0" in source)):
        raise syntax_error(f"syntax error at or near: {shorten(masked_excerpt(text, start))}").at(start)


def _without_explain_options(tokens: list[SqlToken]) -> list[SqlToken]:
    """Reduce the options among the tokens after EXPLAIN to the word ANALYZE, or to nothing."""
    words = [token.text for token in tokens]
    if words[:1] == ["verbose"]:
        return tokens[1:]
    if words[:1] != ["("] or ")" not in words or words[1] in ("select", "with", "values", "table", "("):
        return tokens
    end = words.index(")")
    analyzes = False
    for option in " ".join(token.value.lower() for token in tokens[1:end]).split(" , "):
        name, _, value = option.partition(" ")
        if name == "format":
            if value != "text":
                raise semantic_error("EXPLAIN supports only FORMAT TEXT")
        elif name not in ("analyze", "analyse", *_EXPLAIN_DETAILS) or value not in _SWITCH_VALUES:
            raise syntax_error(f'unrecognized EXPLAIN option "{shorten(option)}"')
        elif name not in _EXPLAIN_DETAILS:
            analyzes = _SWITCH_VALUES[value]
    return [SqlToken("word", "analyze", tokens[0].start), *tokens[end + 1 :]] if analyzes else tokens[end + 1 :]


def _locate(text: str, remaining_chars: int) -> int | None:
    """Implement `QueryText.locate`. Only errors need it, so the text is split again instead of keeping its offsets."""
    if remaining_chars <= 0:
        return len(text)
    shape = _shape(text)
    for token, piece in zip(reversed(shape.tokens), reversed(shape.pieces), strict=True):
        remaining_chars -= len(piece) + 1
        if remaining_chars < 0:
            return token.start
    return None
