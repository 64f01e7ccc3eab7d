"""Splits a statement into its literals and its shape: the remaining text, with a number in place of each literal.

Statements that differ only in their literals share one parse tree, and the parser needs no rules for dates and
durations.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from sqlglot.dialects.dialect import Dialect

from iotdb_cluster.common.lexical_rules import DOUBLE_QUOTED, SINGLE_QUOTED, TABLE, closed
from iotdb_cluster.common.limits import STATEMENT_TOKENS_MAX
from iotdb_cluster.common.password_masking import masked_excerpt
from iotdb_cluster.common.postgres.quoting import LexicalError, standard_string
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.table_sql.errors import shorten, too_complex
from iotdb_cluster.table_sql.expressions.calls import TableSqlFunction
from iotdb_cluster.table_sql.expressions.variables import Late, pinned
from iotdb_cluster.tables.ambiguous_dates import MISWRITTEN_DATE, UTC_OFFSET, is_arithmetic
from iotdb_cluster.tables.errors import semantic_error, syntax_error

_TOKEN = re.compile(
    rf"""(?P<hint>/\*\+\s*+NO_PUSHDOWN\s*+\*/)
    |(?P<space>\s++|{closed(TABLE.comments)})
    |(?P<escaped>{closed(span for span in TABLE.strings if span is not SINGLE_QUOTED)})
    |(?P<parameter>\$[0-9]{{1,6}}+(?![\w.]))
    |(?P<blob>X{SINGLE_QUOTED.closed})
    |(?P<typed>(?:DATE|TIMESTAMP|TIMESTAMPTZ)\s*+{SINGLE_QUOTED.closed})
    |(?P<word>[^\W\d]\w*+|{DOUBLE_QUOTED.filled})
    |(?P<string>{SINGLE_QUOTED.closed})"""
    r"""
    |(?P<time>[0-9]{4}(?P<dash>[-/.])[0-9]{1,2}(?P=dash)[0-9]{1,2}
        (?:[T\ ][0-9]{2}:[0-9]{2}(?::[0-9]{2}(?:\.[0-9]++)?)?"""
    rf"(?:Z|{UTC_OFFSET})?)?(?![\w.]))"
    r"""
    |(?P<duration>(?>[0-9]++(?:mo|ms|us|ns|[ywdhms]))++(?!\w))
    |(?P<integer>[0-9]++(?![\w.]))
    |(?P<decimal>(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:E[-+]?[0-9]++)?(?![\w.]))
    |(?P<symbol>(?!/\*)[-+*/%(),.;<>=!|:\[\]?&^~])
    |(?P<invalid>.)""",
    re.VERBOSE | re.IGNORECASE | re.DOTALL,
)
_TOKEN_OR_LIST = re.compile(rf"(?P<list>[\s(),?]{{1,4096}}+)|{_TOKEN.pattern}", _TOKEN.flags)
_INTEGER = re.compile("(?P<integer>[0-9]+)")
_ELEMENT = re.compile(rb'(?>[^",\\]++|\\.?|"(?>[^"\\]++|\\.?)*+"?)++', re.DOTALL)
_PLACEHOLDER = re.compile(rf"{DOUBLE_QUOTED.closed}|'([0-9]+)'|\b([0-9]+)\b")
_EXPLAIN = re.compile(r"\s*EXPLAIN\b\s*(ANALYZE\b\s*(?:VERBOSE\b)?)?", re.IGNORECASE)
_TABLE = re.compile(r"^\s*TABLE\b", re.IGNORECASE)
_UNCLOSED = {"'": "string", '"': "quoted name", "/": "comment"}


class LiteralToken(NamedTuple):
    """A literal as written in a query. `kind` names a group of `_TOKEN`, or the value of a bound parameter.

    If an integer continues arithmetic that looks like a date, `miswritten_date` is the text of that arithmetic.
    `source` is its text, which may be a variable; reading `text` pins that.
    """

    kind: str
    source: Late[str]
    miswritten_date: str = ""

    @property
    def text(self) -> str:
        return pinned(self.source)


def rounded_size(text: str) -> int:
    """Return an upper bound for the bytes of a text that is the same for similar texts, so that they share a plan."""
    return len(text.encode(errors="replace")) | 63


def element_size(text: str) -> int:
    """Return the `rounded_size` of the longest element if a text is an array, and otherwise that of the text."""
    if not text.startswith(("{", "'{")):
        return rounded_size(text)
    return max(element.end() - element.start() for element in _ELEMENT.finditer(text.encode(errors="replace"))) | 63


def string_content(literal: str) -> str:
    """Return the content of a quoted literal, which may follow a keyword."""
    return literal[literal.index("'") + 1 : -1].replace("''", "'")


@dataclass(frozen=True, slots=True)
class QueryText:
    """A query split into its literals and its `shape`, the remaining text without the EXPLAIN prefix.

    `pushdown` is False if it has the hint NO_PUSHDOWN. `grammar` parses the shape; None is that of table sessions.
    `views` are the saved queries that binding has expanded in it, each before its reader.
    """

    shape: str
    literals: tuple[LiteralToken, ...]
    explain: bool
    analyze: bool
    pushdown: bool
    grammar: Dialect | None = None
    parameter_bytes: tuple[tuple[int, int], ...] = ()  # the `rounded_size` and `element_size` of each parameter
    views: tuple[QueryText, ...] = ()
    functions: Mapping[str, TableSqlFunction] = field(default_factory=dict, compare=False)  # those of its dialect
    # Given the number of characters from a token to the end of the shape, returns the token's offset in the query.
    locate: Callable[[int], int | None] | None = field(default=None, compare=False)

    def source_offset(self, offset: int | None) -> int | None:
        """Convert the offset of a token in the shape to that in the query, if the dialect reports positions."""
        return None if offset is None or self.locate is None else self.locate(len(self.shape) - offset)

    def restore(self, shape: str) -> str:
        """Substitute the literals for their placeholders in a piece of the query, for use in messages."""

        def literal(placeholder: re.Match[str]) -> str:
            number = placeholder[1] or placeholder[2]
            return self.literals[int(number)].text if number and int(number) < len(self.literals) else placeholder[0]

        return shorten(_PLACEHOLDER.sub(literal, shape))


def query_tokens(text: str) -> Iterator[re.Match[str]]:
    position, previous = 0, ""
    while token := _TOKEN.match(text, position):
        if token.lastgroup == "time" and is_arithmetic(text, *token.span(), previous):
            token = _INTEGER.match(text, position) or token
        yield token
        position, previous = token.end(), previous if token.lastgroup == "space" else token[0]


def with_folded_names(text: str) -> str:
    """Return a query with its quoted names in lower case, so that none stands for a sender's spelling."""
    if '"' not in text:
        return text
    return "".join(token[0].lower() if token[0].startswith('"') else token[0] for token in query_tokens(text))


def marker_tokens(text: str) -> Iterator[re.Match[str]]:
    """Split a statement into tokens, with one `list` token for a run of markers, commas, parentheses and spaces."""
    return _TOKEN_OR_LIST.finditer(text)


def escaped_string(token: str) -> LiteralToken:
    try:
        return LiteralToken("string", standard_string(token))
    except LexicalError as error:
        raise semantic_error(error.message) from None


def _follows_escape(pieces: Sequence[str]) -> bool:
    """Return whether the last word is ESCAPE, after which the parser accepts only a string."""
    return next((piece for piece in reversed(pieces) if piece != " "), "").upper() == "ESCAPE"


def split_statement(text: str) -> QueryText:
    """Split a query into its literals and a text with numbered placeholders. Raises CallerError for invalid tokens."""
    pieces: list[str] = []
    literals: list[LiteralToken] = []
    pushdown = True
    date: re.Match[str] | None = None
    for token in interruptible(query_tokens(text)):
        kind = token.lastgroup or ""
        if kind in ("word", "symbol"):
            pieces.append(token[0])
        elif kind in ("space", "hint"):
            pushdown &= kind != "hint"
            pieces.append(" ")
        elif kind == "escaped":
            pieces.append(f" '{len(literals)}'")
            literals.append(escaped_string(token[0]))
        elif kind == "invalid":
            problem = f"unclosed {_UNCLOSED[token[0]]}" if token[0] in _UNCLOSED else "syntax error"
            raise syntax_error(f"{problem} at: {shorten(masked_excerpt(text, token.start()))}")
        else:
            is_string = kind == "string" or (kind == "parameter" and _follows_escape(pieces))
            pieces.append(f" '{len(literals)}'" if is_string else f" {len(literals)} ")
            if date is not None and token.start() < date.end():
                literals.append(LiteralToken(kind, token[0], date[0]))
            else:
                literals.append(LiteralToken(kind, token[0]))
                date = MISWRITTEN_DATE.match(text, token.start()) if kind == "integer" else None
        if len(pieces) > 2 * STATEMENT_TOKENS_MAX:  # spaces count too
            raise too_complex()
    return query_text("".join(pieces), literals, pushdown)


def query_text(
    shape: str, literals: Sequence[LiteralToken], pushdown: bool, grammar: Dialect | None = None
) -> QueryText:
    """Return the `QueryText` of a shape that may still begin with EXPLAIN."""
    shape = shape.rstrip("; ")
    prefix = _EXPLAIN.match(shape)
    shape = _TABLE.sub("SELECT * FROM", shape[prefix.end() :] if prefix else shape)
    return QueryText(shape, tuple(literals), bool(prefix), bool(prefix and prefix[1]), pushdown, grammar)
