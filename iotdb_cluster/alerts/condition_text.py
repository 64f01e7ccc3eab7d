"""Finds the parts of an alert's condition in its text, so that they can be put into queries unchanged."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from iotdb_cluster.sql.names import unquote
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.parsing.lexer import TOKEN

_OPENING = ("(", "CASE")
_CLOSING = (")", "END")
SILENT_FORM = "write SILENT(field) or SILENT() first, optionally followed by AND and a test of tags or attributes"


class Word(NamedTuple):
    """A token. Its `text` includes the space before it. `name` is set if it may be the name of a column."""

    text: str
    keyword: str
    name: str = ""


type Words = Sequence[Word]


class Clause(NamedTuple):
    """A condition, or its negation. It holds if all of its `parts` do or, if it `is_or`, one. A *test* has no parts."""

    words: Words
    is_negated: bool
    parts: tuple[Clause, ...] = ()
    is_or: bool = False

    def text(self, numeric: Collection[str]) -> str:
        return f"(NOT {text_of(self.words, numeric)})" if self.is_negated else text_of(self.words, numeric)

    def text_without(self, names: Collection[str], numeric: Collection[str]) -> str:
        """Return the text in which each test of one of these columns is unknown."""
        if self.parts:
            texts = (part.text_without(names, numeric) for part in self.parts)
            return f"({(' OR ' if self.is_or else ' AND ').join(texts)})"
        return "CAST(NULL AS BOOLEAN)" if any(word.name in names for word in self.words) else self.text(numeric)


class Comparison(NamedTuple):
    """A test that holds if `greater` is the greater side."""

    greater: Words
    less: Words


def words_of(text: str) -> list[Word]:
    words: list[Word] = []
    position = 0
    while (match := TOKEN.match(text, position)) is not None:
        token, position = match[match.lastgroup or 0], match.end()
        if token == "(" and words:  # the previous word is a function
            words[-1] = words[-1]._replace(name="")
        words.append(
            Word(match[0], token.upper(), unquote(token).lower() if match.lastgroup in ("WORD", "NAME") else "")
        )
    return words


def text_of(words: Words, numeric: Collection[str] = ()) -> str:
    """Return an expression in parentheses, in which the columns with these names are converted to numbers."""
    texts = (f" TRY_CAST({word.text} AS DOUBLE)" if word.name in numeric else word.text for word in words)
    return f"({''.join(texts)})"


def outermost(words: Words, keywords: Collection[str]) -> list[int]:
    """Return the positions of these keywords outside parentheses and CASE. The AND of a BETWEEN does not count."""
    positions = []
    depth = 0
    is_between = False
    for position, word in enumerate(words):
        depth += (word.keyword in _OPENING) - (word.keyword in _CLOSING)
        if depth:
            continue
        if word.keyword == "AND" and is_between:
            is_between = False
        elif word.keyword in keywords:
            positions.append(position)
        is_between |= word.keyword == "BETWEEN"
    return positions


def conjuncts(words: Words) -> list[Words]:
    """Return the parts that AND joins in a condition without an outer OR."""
    cuts = outermost(words, ("AND",))
    return [words[first + 1 : stop] for first, stop in zip([-1, *cuts], [*cuts, len(words)], strict=True) if words]


def conjunction(parts: Sequence[Words]) -> list[Word]:
    """Return the condition that holds if all parts do. It is empty if there are none."""
    return [word for part in parts for word in (Word(" AND ", "AND"), *part)][1:]


def parsed(words: Words, *, is_negated: bool = False) -> Clause:
    """Return the structure of a condition, with each NOT moved down to the tests."""
    for keyword in ("OR", "AND"):
        if cuts := outermost(words, (keyword,)):
            bounds = zip([-1, *cuts], [*cuts, len(words)], strict=True)
            parts = tuple(parsed(words[first + 1 : stop], is_negated=is_negated) for first, stop in bounds)
            return Clause(words, is_negated, parts, is_or=(keyword == "OR") != is_negated)
    if words and words[0].keyword == "NOT":
        return parsed(words[1:], is_negated=not is_negated)
    if words and words[0].keyword == "(" and outermost(words, (")",))[:1] == [len(words) - 1]:
        return parsed(words[1:-1], is_negated=is_negated)
    return Clause(words, is_negated)


def comparisons(test: Clause) -> Iterator[Comparison]:
    """Yield the comparisons by size of which a single test needs one to hold."""
    words, is_negated = test.words, test.is_negated
    if operators := outermost(words, ("<", "<=", ">", ">=")):
        left, right = words[: operators[0]], words[operators[0] + 1 :]
        is_greater = words[operators[0]].keyword.startswith(">") != is_negated
        yield Comparison(left, right) if is_greater else Comparison(right, left)
    elif operators := outermost(words, ("BETWEEN",)):
        has_not = words[operators[0] - 1].keyword == "NOT"
        value, bounds = words[: operators[0] - has_not], words[operators[0] + 1 :]
        for middle in outermost(bounds, ("AND",)) if has_not != is_negated else ():
            yield Comparison(bounds[:middle], value)
            yield Comparison(value, bounds[middle + 1 :])


def names_in_calls(words: Words, functions: Collection[str]) -> set[str]:
    """Return the names in the arguments of these functions."""
    names = set()
    for position, word in enumerate(words):
        if word.keyword in functions and not word.name:
            rest = words[position + 1 :]
            names |= {each.name for each in rest[: outermost(rest, (")",))[0]]}
    return names


def silence_of(words: Words) -> tuple[Words, Words] | None:
    """Return the argument of SILENT and the condition after it, or None without SILENT. Raises CallerError."""
    calls = [position for position, word in enumerate(words) if word.keyword == "SILENT" and not word.name]
    if not calls:
        return None
    end = next(position for position, word in enumerate(words) if word.keyword == ")")
    argument, rest = words[2:end], words[end + 1 :]
    is_field = len(argument) == 1 and bool(argument[0].name)
    has_only_and = not rest or (rest[0].keyword == "AND" and len(rest) > 1 and not outermost(rest, ("OR",)))
    if calls != [0] or (argument and not is_field) or not has_only_and:
        raise semantic_error(SILENT_FORM)
    return argument, rest[1:]
