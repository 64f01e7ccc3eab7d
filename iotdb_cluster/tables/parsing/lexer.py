"""Splits a statement into the tokens that the parser can accept, and finds the ends of unparsed expressions."""

from __future__ import annotations

import re
from collections.abc import Iterator
from importlib.resources import files
from typing import Any, ClassVar

from lark.common import LexerConf
from lark.lexer import Lexer, Token

from iotdb_cluster.common.lexical_rules import TABLE, closed, opening
from iotdb_cluster.common.limits import STATEMENT_DEPTH_MAX, STATEMENT_TOKENS_MAX
from iotdb_cluster.common.postgres.quoting import standard_string
from iotdb_cluster.sql.source import ParseSource, syntax_error
from iotdb_cluster.tables.ambiguous_dates import UTC_OFFSET

GRAMMAR = files("iotdb_cluster.tables.parsing").joinpath("grammar.lark").read_text(encoding="utf-8")
TERMINALS = frozenset(re.findall(r"\b[A-Z_]{2,}\b", re.sub(r"//.*", "", GRAMMAR)))

SPACE = rf"\s*+(?>{closed(TABLE.comments)}\s*+)*+"
DATE = (
    r"[0-9]{4}[-/.][0-9]{1,2}[-/.][0-9]{1,2}"
    r"(?:[Tt ][0-9]{1,2}:[0-9]{2}(?::[0-9]{2}(?:\.[0-9]++)?)?"
    rf"(?:[Zz]|{UTC_OFFSET})?)?"
)
DURATION = r"(?>[0-9]++(?i:mo|ms|us|ns|[ywdhms]))++\b"
NUMBER = r"(?:[0-9]++(?:\.[0-9]*+)?|\.[0-9]++)(?:[eE][+-]?[0-9]++)?"
STRING = closed(TABLE.strings)
QUOTED_NAME = closed(TABLE.names)
NOW = r"(?i:now)\s*+\(\s*+\)"
TOKEN = re.compile(
    rf"{SPACE}(?:(?P<DATE>{DATE})|(?P<DURATION>{DURATION})|(?P<NUMBER>{NUMBER})"
    rf"|(?P<STRING>{STRING})|(?P<NOW>{NOW})|(?P<WORD>[^\W\d]\w*+)|(?P<NAME>{QUOTED_NAME})"
    r"|(?P<COMPARISON><>|!=|[<>]=?)|(?P<SYMBOL>\S))"
)
_OPENING = re.compile(opening(TABLE.quotes + TABLE.comments))
_SYMBOLS = {"(": "_LPAR", ")": "_RPAR", ",": "_COMMA", ".": "_DOT", ";": "_SEMICOLON"}
_SYMBOLS |= {"=": "EQ", "+": "PLUS", "-": "MINUS"}
_NOT_KEYWORDS = frozenset({*_SYMBOLS.values(), "_ONLY_CONDITION"})
_AFTER_EXPRESSIONS = frozenset({",", ";", ")", "WHERE", "LIMIT", "OFFSET"})
_AFTER_TEXTS = {
    "EXPRESSION": _AFTER_EXPRESSIONS,
    "CONDITION": _AFTER_EXPRESSIONS | {"FOR", "UNTIL", "NOTIFY", "SINCE", "WITH"},  # of an alert
}
QUERY_START = re.compile(rf"(?>{SPACE}\()*+{SPACE}(?:select|from|with(?!{SPACE}\()|table)\b", re.IGNORECASE)


def expression_end(text: str, start: int, followers: frozenset[str] = _AFTER_EXPRESSIONS) -> int:
    """Return the end of the expression that begins here. Its parentheses are balanced, so it can be embedded in SQL."""
    end, depth = start, 0
    for _ in range(STATEMENT_TOKENS_MAX):
        match = TOKEN.match(text, end)
        token = "" if match is None else match[match.lastgroup or 0]
        if match is None or (not depth and token.upper() in followers):
            if depth or end == start:
                raise syntax_error(text, end, "expected ')'" if depth else "expected an expression")
            return end
        if token in "'\"`;/$eE" and (token == ";" or _OPENING.match(text, match.end() - 1)):  # it is not closed
            raise syntax_error(text, match.end() - 1, f"unexpected {token} in an expression")
        depth, end = depth + (token == "(") - (token == ")"), match.end()
    raise syntax_error(text, start, f"an expression has more than {STATEMENT_TOKENS_MAX} tokens")


class TableLexer(Lexer):
    """A lark lexer for a `ParseSource`, which treats a word as a keyword only if the parser expects it."""

    __future_interface__: ClassVar = 2  # makes lark pass the parser's state

    def __init__(self, _configuration: LexerConf) -> None:
        pass

    def lex(self, lexer_state: Any, parser_state: Any) -> Iterator[Token]:
        source: ParseSource = lexer_state.text
        text, states, stack = source.text, parser_state.parse_conf.states, parser_state.state_stack
        if source.start:
            yield Token(source.start, "", 0)
        position = depth = 0
        # All statements share the state after a table's name, and the FROM of a REVOKE does not start a query.
        is_insert = False
        for _ in range(STATEMENT_TOKENS_MAX):
            expected = states[stack[-1]]
            if "REST" in expected or (is_insert and "QUERY" in expected and QUERY_START.match(text, position)):
                yield Token("REST" if "REST" in expected else "QUERY", text[position:], position)
                return
            if "EXPRESSION" in expected or "CONDITION" in expected:
                kind = "EXPRESSION" if "EXPRESSION" in expected else "CONDITION"
                start, position = position, expression_end(text, position, _AFTER_TEXTS[kind])
                yield Token(kind, text[start:position].strip(), start)
                continue
            match = TOKEN.match(text, position)
            if match is None:
                return
            kind = match.lastgroup or ""
            value, start, position = match[kind], match.start(kind), match.end()
            if kind == "WORD":
                keyword = f"_{value.upper()}"
                kind = keyword if keyword in expected and keyword not in _NOT_KEYWORDS else "NAME"
                is_insert |= kind == "_INSERT"
            elif kind == "STRING":
                value = standard_string(value)
            elif kind == "SYMBOL":
                if value not in _SYMBOLS:
                    raise syntax_error(text, start, f"unexpected character {source.excerpt(value, start)!r}")
                kind, depth = _SYMBOLS[value], depth + (value == "(") - (value == ")")
                if depth > STATEMENT_DEPTH_MAX:
                    raise syntax_error(text, start, f"more than {STATEMENT_DEPTH_MAX} nested parentheses")
            yield Token(kind, value, start)
        raise syntax_error(text, position, f"the statement has more than {STATEMENT_TOKENS_MAX} tokens")
