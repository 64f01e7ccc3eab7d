"""Splits SQL text into statements, each of which is a stream of tokens."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator

from iotdb_cluster.common.limits import STATEMENT_TOKENS_MAX
from iotdb_cluster.common.password_masking import masked_excerpt
from iotdb_cluster.common.postgres.tokens import SqlToken, tokenize
from iotdb_cluster.runtime.cancellation import interruptible, interruption_point
from iotdb_cluster.server.postgres.errors import PostgresError, SqlState


def split_statements(text: str) -> Iterator[TokenStream]:
    """Yield the tokens of each statement that is not empty."""
    tokens: list[SqlToken] = []
    hint = ""
    for count, token in enumerate(interruptible(tokenize(text))):
        if count >= 4 * STATEMENT_TOKENS_MAX:  # spaces and comments count too
            raise PostgresError(
                SqlState.LIMIT_EXCEEDED, "the query has too many tokens: split it, or use an array parameter"
            )
        if token.kind == "space":
            continue
        if token.kind == "hint":
            hint = token.text
        elif token.text != ";":
            tokens.append(token)
        elif tokens:
            yield TokenStream(text, tokens, hint)
            tokens = []
            hint = ""
    if tokens:
        yield TokenStream(text, tokens, hint)


class TokenStream:
    """The tokens of one statement, which a parser consumes from left to right. `hint` is its planner hint, if any."""

    def __init__(self, text: str, tokens: list[SqlToken], hint: str) -> None:
        self._text = text
        self._tokens = tokens
        self.hint = hint
        self.position = 0

    @property
    def at_end(self) -> bool:
        return self.position >= len(self._tokens)

    def peek(self, ahead: int = 0) -> SqlToken:
        index = self.position + ahead
        return self._tokens[index] if index < len(self._tokens) else SqlToken("end", "", self._tokens[-1].end)

    def names_among(self, names: Container[str]) -> tuple[str, ...]:
        """Return those of the names that occur anywhere in the statement, with or without double quotes."""
        return tuple({name for token in self._tokens if (name := token.text.strip('"')) in names})

    def error(self) -> PostgresError:
        token = self.peek()
        location = "end of input" if self.at_end else f'or near "{masked_excerpt(self._text, token.start, token.end)}"'
        return PostgresError(SqlState.SYNTAX_ERROR, f"syntax error at {location}").at(token.start)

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

    def separated[T](self, read: Callable[[], T], separator: str = ",") -> list[T]:
        items = [read()]
        while self.accept(separator):
            interruption_point()
            items.append(read())
        return items

    def parenthesized[T](self, read: Callable[[], T]) -> list[T]:
        """Read a list in parentheses if one comes next."""
        if not self.accept("("):
            return []
        items = self.separated(read)
        self.expect(")")
        return items

    def split_until(self, *stops: str) -> TokenStream:
        """Consume tokens up to one of `stops` outside brackets, and return them as a statement of their own."""
        first = self.position
        self.source_until(*stops)
        return TokenStream(self._text, self._tokens[first : self.position], self.hint)

    def split_before(self, *phrases: str) -> TokenStream:
        """Consume tokens up to one of several phrases; otherwise like `split_until`."""
        first = self.position
        while True:
            self.source_until(*(phrase.split()[0] for phrase in phrases))
            end = self.position
            if self.at_end or self.accept(*phrases):
                self.position = end
                return TokenStream(self._text, self._tokens[first:end], self.hint)
            self.position += 1

    def values(self) -> list[str]:
        """Return the names and symbols of all tokens. Only names lose their quotes."""
        return [token.value if token.kind == "quoted" else token.text for token in self._tokens]

    def split_at_parameters(self) -> tuple[list[str], list[int]]:
        """Return the source text before, between and after the parameters, and their numbers."""
        parameters = [token for token in self._tokens if token.kind == "parameter"]
        starts = [self._tokens[0].start, *(token.end for token in parameters)]
        ends = [*(token.start for token in parameters), self._tokens[-1].end]
        texts = [self._text[start:end] for start, end in zip(starts, ends, strict=True)]
        return texts, [int(token.text[1:]) for token in parameters]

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
