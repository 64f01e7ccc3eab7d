"""The literal text that a string must have to satisfy a condition such as =, IN or LIKE.

Patterns may admit more strings than their condition, but never fewer.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

import msgspec

VALUES_MAX = 1_024  # whole strings among the alternatives
SEARCHES_MAX = 8  # other alternatives, each of which takes a pass over the bytes
PATTERN_BYTES_MAX = 65_536  # of all alternatives
COMPARED_BYTES_MAX = 32  # of a piece; storage ignores the rest

_NON_ASCII = re.compile(rb"[\x80-\xff]+")
_REGEX_STRUCTURE = re.compile(r"[\\()\[\]{}]|^\*")  # PostgreSQL's options begin with stars
_REGEX_GAP = re.compile(r".?[*+?]+|[.^$]", re.DOTALL)


class TextPatterns(msgspec.Struct, frozen=True, array_like=True):
    """Alternative patterns, each a sequence of UTF-8 pieces with any text between them.

    A single piece is thus the whole string; of several, the first is a prefix and the last a suffix. If it
    `ignores_case`, the pieces are ASCII in lower case, and no alternative is a whole string.
    """

    alternatives: tuple[tuple[bytes, ...], ...]
    ignores_case: bool = False

    @property
    def values(self) -> list[bytes] | None:
        """The only strings that match, or None if an alternative has a wildcard."""
        values = [pieces[0] for pieces in self.alternatives if len(pieces) == 1]
        return values if len(values) == len(self.alternatives) else None

    @property
    def nbytes(self) -> int:
        return sum(len(piece) for pieces in self.alternatives for piece in pieces)

    def __str__(self) -> str:
        texts = ("%".join(piece.decode(errors="replace") for piece in pieces) for pieces in self.alternatives)
        return " or ".join(map(repr, texts)) + " in any case" * self.ignores_case


ANY_TEXT: Final = TextPatterns(((b"", b""),))


def _patterns(alternatives: Iterable[tuple[bytes, ...]], *, ignores_case: bool = False) -> TextPatterns:
    """Return the patterns, or `ANY_TEXT` if they exclude nothing or exceed a limit."""
    if ignores_case:  # the cases of other characters are not known here, so they become wildcards
        alternatives = (
            (*(part for piece in pieces for part in _NON_ASCII.split(piece.lower())), *[b""] * (len(pieces) == 1))
            for pieces in alternatives
        )
    patterns = TextPatterns(tuple(sorted(set(alternatives))), ignores_case)
    searches = [pieces for pieces in patterns.alternatives if len(pieces) > 1]
    is_large = len(searches) > SEARCHES_MAX or len(patterns.alternatives) > VALUES_MAX
    return ANY_TEXT if is_large or patterns.nbytes > PATTERN_BYTES_MAX or not all(map(any, searches)) else patterns


def _encoded(*pieces: str) -> tuple[bytes, ...]:
    return tuple(piece.encode(errors="surrogatepass") for piece in pieces)


def one_of(strings: Iterable[str]) -> TextPatterns:
    """Return the patterns of = and IN."""
    return _patterns(map(_encoded, strings))


def starting_with(prefix: str) -> TextPatterns:
    return _patterns([_encoded(prefix, "")])


def ending_with(suffix: str) -> TextPatterns:
    return _patterns([_encoded("", suffix)])


def containing(part: str) -> TextPatterns:
    return _patterns([_encoded("", part, "")])


def like_patterns(pattern: str, escape: str, ignores_case: bool = False) -> TextPatterns:
    """Return what LIKE implies. `escape` is one character, or empty."""
    pieces: list[list[str]] = [[]]
    characters = iter(pattern)
    for character in characters:
        if character == escape:
            pieces[-1].append(next(characters, escape))
        elif character not in "%_":
            pieces[-1].append(character)
        elif pieces[-1] or len(pieces) == 1:
            pieces.append([])
    return _patterns([_encoded(*map("".join, pieces))], ignores_case=ignores_case)


def regex_patterns(regex: str, ignores_case: bool = False) -> TextPatterns:
    """Return what a match of a regular expression implies. One with escapes, classes or groups implies nothing."""
    if _REGEX_STRUCTURE.search(regex):
        return ANY_TEXT
    branches = (_encoded("", *filter(None, _REGEX_GAP.split(branch)), "") for branch in regex.split("|"))
    return _patterns(branches, ignores_case=ignores_case)


def exact_pieces(pattern: str, escape: str, changes_case: bool, ignores_case: bool) -> tuple[bytes, ...]:
    """Return the pieces of a LIKE pattern that is short plain text with % at most at its ends, and otherwise none.

    If the condition `changes_case`, the text must be ASCII.
    """
    text = pattern.strip("%")
    if "%" in text or "_" in text or (escape and escape in pattern) or (changes_case and not text.isascii()):
        return ()
    piece = (text.lower() if ignores_case else text).encode(errors="replace")
    if not 0 < len(piece) <= COMPARED_BYTES_MAX:
        return ()
    return (b"",) * pattern.startswith("%") + (piece,) + (b"",) * pattern.endswith("%")


def in_any_case(patterns: TextPatterns) -> TextPatterns:
    """Return what a string must match for its lower or upper case to match some patterns."""
    return _patterns(patterns.alternatives, ignores_case=True)


def either(*branches: TextPatterns) -> TextPatterns:
    """Return the patterns of a disjunction."""
    alternatives = (pieces for patterns in branches for pieces in patterns.alternatives)
    return _patterns(alternatives, ignores_case=any(patterns.ignores_case for patterns in branches))


def stricter(first: TextPatterns, second: TextPatterns) -> TextPatterns:
    """Return those patterns of a conjunction that probably admit fewer strings."""

    def strictness(patterns: TextPatterns) -> tuple[bool, int]:
        literal_bytes = (sum(map(len, pieces)) for pieces in patterns.alternatives)
        return patterns.values is not None, min(literal_bytes, default=PATTERN_BYTES_MAX)

    return max(first, second, key=strictness)
