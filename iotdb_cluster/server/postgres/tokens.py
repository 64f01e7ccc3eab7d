"""Splits SQL text into statements and tokens, by PostgreSQL's rules for quotes and comments."""

from __future__ import annotations

import re
import string
from collections.abc import Callable, Container, Iterator
from typing import NamedTuple, TypeVar

from iotdb_cluster.common.limits import STATEMENT_TOKENS_MAX
from iotdb_cluster.runtime.cancellation import interruptible, interruption_point
from iotdb_cluster.server.postgres.errors import PostgresError, SqlState
from iotdb_cluster.server.postgres.messages import decode_text

T = TypeVar("T")

_LETTER = r"(?:[A-Za-z_]|[^\x00-\x7f])"
_TOKEN = re.compile(
    rf"""(?P<space>[ \t\n\r\f\v]+|--[^\n\r]*)
    |(?P<comment>/\*)
    |(?P<string>[eE]'(?>[^'\\]+|\\.|'')*+'|'(?>[^']+|'')*+')
    |(?P<quoted>"(?>[^"]+|"")*+")
    |(?P<unterminated>[eE]?'|")
    |(?P<dollar>\$(?:{_LETTER}(?>{_LETTER}|[0-9])*+)?\$)
    |(?P<parameter>\$[0-9]+)
    |(?P<word>{_LETTER}(?>[A-Za-z0-9_$]+|[^\x00-\x7f]+)*+)
    |(?P<number>(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]+)?)
    |(?P<symbol>.)""",
    re.VERBOSE | re.DOTALL,
)
_COMMENT_MARK = re.compile(r"/\*|\*/")
_ESCAPE = re.compile(rb"''|\\(?:([0-7]{1,3})|x([0-9a-fA-F]{1,2})|(u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8})|(.))", re.DOTALL)
_CONTROL_CHARACTERS = bytes.maketrans(b"bfnrt", b"\b\f\n\r\t")
_ASCII_LOWER = str.maketrans(string.ascii_uppercase, string.ascii_lowercase)


class SqlToken(NamedTuple):
    """A token with its position. `text` is as written, except that words are in lower case."""

    kind: str
    text: str
    start: int
    end: int

    @property
    def value(self) -> str:
        """The token's text without quotes and escapes."""
        text = self.text
        if self.kind not in ("string", "quoted"):
            return text
        if text[0] == "$":
            size = text.index("$", 1) + 1
            return text[size:-size]
        if text[0] in "eE":
            return decode_text(_ESCAPE.sub(_unescape, text[2:-1].encode()))
        return text[1:-1].replace(2 * text[0], text[0])


def _unescape(match: re.Match[bytes]) -> bytes:
    octal, hexadecimal, code_point, character = match.groups()
    if octal or hexadecimal:
        return bytes([int(octal, 8) & 0xFF if octal else int(hexadecimal, 16)])
    if code_point:
        try:
            return chr(int(code_point[1:], 16)).encode()
        except (ValueError, OverflowError):
            raise PostgresError(SqlState.SYNTAX_ERROR, "invalid Unicode escape") from None
    return character.translate(_CONTROL_CHARACTERS) if character else b"'"


def _comment_end(text: str, start: int) -> int:
    depth = 0
    for mark in interruptible(_COMMENT_MARK.finditer(text, start)):
        depth += 1 if mark[0] == "/*" else -1
        if not depth:
            return mark.end()
    raise PostgresError(SqlState.SYNTAX_ERROR, "unterminated /* comment")


def _tokenize(text: str) -> Iterator[SqlToken]:
    end = 0
    for _ in interruptible(range(4 * STATEMENT_TOKENS_MAX)):  # spaces and comments count too
        if (match := _TOKEN.match(text, end)) is None:
            return
        kind, (start, end) = match.lastgroup or "", match.span()
        if kind == "comment":
            end = _comment_end(text, start)
        elif kind == "dollar" and (closing := text.find(match[0], end)) >= 0:
            end = closing + len(match[0])
            yield SqlToken("string", text[start:end], start, end)
        elif kind in ("dollar", "unterminated"):
            raise PostgresError(SqlState.SYNTAX_ERROR, f"unterminated quote at or near {text[start : start + 40]}")
        elif kind != "space":
            yield SqlToken(kind, match[0].translate(_ASCII_LOWER) if kind == "word" else match[0], start, end)
    raise PostgresError(SqlState.LIMIT_EXCEEDED, "the query has too many tokens: split it, or use an array parameter")


def split_statements(text: str) -> Iterator[TokenStream]:
    """Yield the tokens of each statement that is not empty."""
    tokens: list[SqlToken] = []
    for token in _tokenize(text):
        if token.text != ";":
            tokens.append(token)
        elif tokens:
            yield TokenStream(text, tokens)
            tokens = []
    if tokens:
        yield TokenStream(text, tokens)


def quote_name(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


class TokenStream:
    """The tokens of one statement, which a parser consumes from left to right."""

    def __init__(self, text: str, tokens: list[SqlToken]) -> None:
        self._text = text
        self._tokens = tokens
        self.position = 0

    @property
    def at_end(self) -> bool:
        return self.position >= len(self._tokens)

    def peek(self, ahead: int = 0) -> SqlToken:
        index = self.position + ahead
        return self._tokens[index] if index < len(self._tokens) else SqlToken("end", "", 0, 0)

    def names_among(self, names: Container[str]) -> tuple[str, ...]:
        """Return those of the names that occur anywhere in the statement, with or without double quotes."""
        return tuple({name for token in self._tokens if (name := token.text.strip('"')) in names})

    def error(self) -> PostgresError:
        token = self.peek()
        location = "end of input" if self.at_end else f'or near "{self._text[token.start : token.end]}"'
        return PostgresError(SqlState.SYNTAX_ERROR, f"syntax error at {location}")

    def accept(self, *phrases: str) -> str:
        """Consume and return the first of these phrases that comes next, or return an empty string."""
        for phrase in phrases:
            words = phrase.split()
            if all(self.peek(index).text == word for index, word in enumerate(words)):
                self.position += len(words)
                return phrase
        return ""

    def expect(self, *phrases: str) -> str:
        if not (phrase := self.accept(*phrases)):
            raise self.error()
        return phrase

    def take(self, *kinds: str) -> str:
        """Consume a token of one of these kinds, and return its value."""
        token = self.peek()
        if token.kind not in kinds or token.text == '""':
            raise self.error()
        self.position += 1
        return token.value

    def name(self) -> str:
        return self.take("word", "quoted")

    def separated(self, read: Callable[[], T], separator: str = ",") -> list[T]:
        items = [read()]
        while self.accept(separator):
            interruption_point()
            items.append(read())
        return items

    def parenthesized(self, read: Callable[[], T]) -> list[T]:
        """Read a list in parentheses if one comes next."""
        if not self.accept("("):
            return []
        items = self.separated(read)
        self.expect(")")
        return items

    def split_until(self, stop: str) -> TokenStream:
        """Consume tokens up to `stop` outside brackets, and return them as a statement of their own."""
        first = self.position
        self.source_until(stop)
        return TokenStream(self._text, self._tokens[first : self.position])

    def source_until(self, *stops: str) -> str:
        """Consume tokens up to the end, or up to one of `stops` outside brackets, and return their source text."""
        first, depth = self.position, 0
        while stops and not self.at_end and (depth or self.peek().text not in stops):
            text = self.peek().text
            depth += (text in ("(", "[")) - (text in (")", "]"))
            self.position += 1
        if not stops:
            self.position = len(self._tokens)
        if self.position == first:
            raise self.error()
        return self._text[self._tokens[first].start : self._tokens[self.position - 1].end]
