"""Splits a PostgreSQL query into its literals and its shape; see `select.literals`. Parameters count as literals."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import pairwise

from iotdb_cluster.common.limits import STATEMENT_TOKENS_MAX
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.tables.errors import semantic_error, syntax_error
from iotdb_cluster.tables.select.errors import shorten, too_complex
from iotdb_cluster.tables.select.parse.literals import LiteralToken, QueryText, query_text
from iotdb_cluster.tables.select.parse.quoting import DOLLAR_STRING, ESCAPED_STRING, standard_string
from iotdb_cluster.tables.select.postgres.names import encode_name, truncated_name
from iotdb_cluster.tables.select.postgres.parser import POSTGRES_GRAMMAR, POSTGRES_OPERATORS

_TOKEN = re.compile(
    rf"""(?P<hint>/\*\+\s*+NO_PUSHDOWN\s*+\*/)
    |(?P<space>[ \t\n\r\f\v]++|--[^\n\r]*+)
    |(?P<comment>/\*)
    |(?P<escaped>{ESCAPED_STRING}|{DOLLAR_STRING})
    |(?P<refused>[BXN]'|U&['"]|0[XOB][0-9A-F]|[0-9]++_[0-9])
    |(?P<word>[^\W\d][\w$]*+)
    |(?P<name>"(?>[^"\0]++|"")++")
    |(?P<string>'(?>[^']++|'')*+')
    |(?P<parameter>\$[0-9]{{1,5}}(?!\w))
    |(?P<integer>[0-9]++(?![\w.]))
    |(?P<decimal>(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:E[-+]?[0-9]++)?(?![\w.]))
    |(?P<operator>(?:(?!--|/\*)[-+*/<>=~!@\#%^&|`?]){{1,63}})
    |(?P<symbol>::|[(),.;:\[\]])
    |(?P<invalid>.)""",
    re.VERBOSE | re.IGNORECASE | re.DOTALL,
)
_COMMENT_MARK = re.compile(r"/\*|\*/")
_STANDARD_OPERATOR = re.compile("[-+*/<>=]+")
_RESERVED_LABELS = ("select", "from", "group", "order", "partition")  # others need no quotes after AS
_OPERATORS = {*"+-*/%^<>=", "<=", ">=", "<>", "!=", "=>", "||", *POSTGRES_OPERATORS}


def split_query(text: str) -> QueryText:
    """Split a query into its literals and a text with numbered placeholders. Raises CallerError for invalid tokens."""
    pieces: list[str] = []
    literals: list[LiteralToken] = []
    pushdown = True
    for kind, token in interruptible(_tokens(text)):
        if kind == "hint":
            pushdown = False
        elif kind == "word":
            word = encode_name(token.encode().lower().decode())  # only ASCII letters are folded
            is_label = pieces[-1:] == ["as"] and word in _RESERVED_LABELS
            pieces.append(f'"{word}"' if "\0" in word or "$" in word or is_label else word)
        elif kind in ("name", "symbol", "operator"):
            pieces.append(encode_name(token))
        elif kind in ("string", "escaped"):
            pieces.append(f"'{len(literals)}'")
            literals.append(LiteralToken("string", token if kind == "string" else standard_string(token)))
        elif kind not in ("space", "comment"):
            pieces.append(str(len(literals)))
            literals.append(LiteralToken(kind, token))
        if len(pieces) > STATEMENT_TOKENS_MAX:
            raise too_complex()
    # Only aliases are truncated, so that tables and columns with longer names remain accessible.
    aliases = {name: truncated_name(name) for keyword, name in pairwise(pieces) if keyword == "as"}
    return query_text(" ".join(aliases.get(piece, piece) for piece in pieces), literals, pushdown, POSTGRES_GRAMMAR)


def _tokens(text: str) -> Iterator[tuple[str, str]]:
    position = 0
    while match := _TOKEN.match(text, position):
        kind, token = match.lastgroup or "", match[0]
        if kind == "comment":
            token = text[position : _comment_end(text, position)]
        elif kind == "operator":
            if _STANDARD_OPERATOR.fullmatch(token):  # the signs in 1<-2 belong to the operand
                token = token[0] + token[1:].rstrip("+-")
            if token not in _OPERATORS:
                raise semantic_error(f"the operator {token} is not supported; see docs/postgres-sql.md")
        elif kind == "refused":
            raise semantic_error(f"a literal that starts with {token} is not supported; see docs/postgres-sql.md")
        elif kind == "invalid":
            raise syntax_error(f"syntax error at or near: {shorten(text[position:])}")
        yield kind, token
        position += len(token)


def _comment_end(text: str, start: int) -> int:
    depth = 0
    for mark in interruptible(_COMMENT_MARK.finditer(text, start)):
        depth += 1 if mark[0] == "/*" else -1
        if not depth:
            return mark.end()
    raise syntax_error(f"unclosed comment at: {shorten(text[start:])}")
