"""The lexer of PostgreSQL's SQL."""

from __future__ import annotations

import re
import string
from collections.abc import Generator, Iterator
from typing import NamedTuple

from iotdb_cluster.common.lexical_rules import BLOCK_COMMENT, LETTER, LINE_COMMENT, POSTGRES, closed, opening
from iotdb_cluster.common.password_masking import masked_excerpt
from iotdb_cluster.common.postgres.quoting import LexicalError, unquote

_TOKEN = re.compile(
    rf"""(?P<hint>/\*\+\s*+(?i:NO_PUSHDOWN)\s*+\*/)
    |(?P<space>[ \t\n\r\f\v]++|{LINE_COMMENT.closed})
    |(?P<comment>{BLOCK_COMMENT.opening})
    |(?P<string>{closed(POSTGRES.strings)})
    |(?P<quoted>{closed(POSTGRES.names)})
    |(?P<unterminated>{opening(POSTGRES.quotes)})
    |(?P<unsupported>(?i:[BXN](?=')|U&(?=['"])|0[XOB][0-9A-F]|[0-9]++_[0-9]))
    |(?P<word>{LETTER}(?>[A-Za-z0-9_$]++|[^\x00-\x7f]++)*+)
    |(?P<parameter>\$[0-9]{{1,5}}(?!{LETTER}|[0-9]))
    |(?P<number>(?>[0-9]++\.?[0-9]*+|\.[0-9]++)(?:[eE][-+]?[0-9]++)?(?!{LETTER}|\.))
    |(?P<operator>(?:(?!{opening(POSTGRES.comments)})[-+*/<>=~!@\#%^&|`?]){{1,63}})
    |(?P<symbol>:[:=]|[(),.;:\[\]])
    |(?P<invalid>[0-9]++|.)""",
    re.VERBOSE | re.DOTALL,
)
_COMMENT_MARK = re.compile(f"{BLOCK_COMMENT.opening}|{BLOCK_COMMENT.closing}")
_STANDARD_OPERATOR = re.compile("[-+*/<>=]+")
_ASCII_LOWER = str.maketrans(string.ascii_uppercase, string.ascii_lowercase)


class SqlToken(NamedTuple):
    """A token with its position. `text` is as written, except that the ASCII letters of words are in lower case.

    `kind` is word, quoted, string, number, parameter, operator, symbol, space, hint, invalid, or unsupported for the
    start of a literal such as B'01'.
    """

    kind: str
    text: str
    start: int

    @property
    def end(self) -> int:
        return self.start + len(self.text)

    @property
    def value(self) -> str:
        """The token's text without quotes and escapes."""
        return unquote(self.text) if self.kind in ("string", "quoted") else self.text


def tokenize(text: str) -> Iterator[SqlToken]:
    """Yield all tokens of a text. Comments count as space. Raises LexicalError."""
    start = 0
    while match := _TOKEN.match(text, start):
        kind = match.lastgroup or ""
        token = match[0]
        if kind == "comment":
            start = yield from _comment(text, start)
            continue
        if kind == "word":
            token = token.translate(_ASCII_LOWER)
        elif kind == "operator" and _STANDARD_OPERATOR.fullmatch(token):  # the sign in 1<-2 belongs to the operand
            token = token[0] + token[1:].rstrip("+-")
        elif kind == "unterminated":
            raise LexicalError(f"unterminated quote at or near {masked_excerpt(text, start, start + 40)}").at(start)
        yield SqlToken(kind, token, start)
        start += len(token)


def _comment(text: str, start: int) -> Generator[SqlToken, None, int]:
    """Yield a nested comment in pieces, between which the caller can stop, and return its end."""
    depth = 0
    end = start
    for mark in _COMMENT_MARK.finditer(text, start):
        yield SqlToken("space", text[end : mark.end()], end)
        end = mark.end()
        depth += 1 if mark[0] == "/*" else -1
        if not depth:
            return end
    raise LexicalError("unterminated /* comment").at(start)
