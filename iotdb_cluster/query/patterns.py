"""LIKE and regular expressions, within limits on compiled size, matching time and matching memory."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np
import regex

from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.columns import BoolArray, TextColumn
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.errors import refuse
from iotdb_cluster.query.regex_size import compiled_nodes
from iotdb_cluster.runtime.cancellation import Abandoned, interruption_point, is_inline, thread_seconds

REGEX_SECONDS_MAX = 1.0  # thread CPU time for matching one string; typical matches take microseconds
REGEX_LONGER_MAX = 4.0  # the largest factor by which the timeout grows when other threads have used it up
REGEX_CHARS_MAX = 4_096
REGEX_INLINE_SECONDS = 0.001  # time for matching one string while holding the GIL
REGEX_NODES_MAX = 50_000  # compiling this many takes 40 ms
NODE_BYTES = 300
CACHED_NODES_MAX = 500  # larger expressions are not cached, and count against their query's budget
CACHED_PATTERNS_MAX = 128
BACKTRACK_BYTES = 64  # for each group and each character of the text, if a group is repeated

_RECURSION = re.compile(r"\(\?(?:R|[+-]?\s*[0-9]|&|P\s*[>&])")
_REPEATED_GROUP = re.compile(r"\)\s*[*+{]")


def like_pattern(pattern: str) -> str:
    """Translate a LIKE pattern to a regular expression: % is any run, _ is one character, and a backslash escapes.

    The text between two % is matched only at its first occurrence, which avoids backtracking.
    """
    runs: list[list[str]] = [[]]
    at = 0
    while at < len(pattern):
        char = pattern[at]
        if char == "%":
            runs.append([])
        elif char == "\\" and at + 1 < len(pattern):
            at += 1
            runs[-1].append(re.escape(pattern[at]))
        else:
            runs[-1].append("." if char == "_" else re.escape(char))
        at += 1
    first, *between = ("".join(run) for run in runs)
    if not between:
        return rf"\A{first}\Z"
    last = between.pop()
    return rf"\A{first}{''.join(f'(?>.*?{run})' for run in between if run)}.*{last}\Z"


@dataclass(frozen=True, slots=True)
class TextPattern:
    """A regular expression with a time limit per string. A slow match releases the GIL."""

    text: str
    compiled: Any

    def search(self, text: str) -> bool:
        return self._within(self.compiled.search, text)

    def fullmatch(self, text: str) -> bool:
        return self._within(self.compiled.fullmatch, text)

    def _within(self, match: Callable[..., object], text: str) -> bool:
        """Run a match within the time and memory limits, since it can be exponential. Raises CallerError beyond
        them.
        """
        try:
            return match(text, timeout=REGEX_INLINE_SECONDS) is not None
        except TimeoutError:
            if is_inline():
                raise Abandoned from None
        groups = self.compiled.groups + 2 if _REPEATED_GROUP.search(self.text) else 0
        with Reservation("a regular expression with a repeated group", BACKTRACK_BYTES * groups * len(text)):
            return self._slowly(match, text)

    def _slowly(self, match: Callable[..., object], text: str) -> bool:
        # Retry with the GIL released. The timeout of `regex` counts the CPU time of the whole process, so it can expire
        # early while other threads compute. It is then extended in proportion.
        limit, spent = REGEX_SECONDS_MAX, 0.0
        while spent < REGEX_SECONDS_MAX:
            interruption_point()
            began = thread_seconds()
            found: bool | None = None
            with suppress(TimeoutError):
                found = match(text, timeout=limit, concurrent=True) is not None
            spent = thread_seconds() - began
            if found is not None and spent < REGEX_SECONDS_MAX:
                return found
            limit *= min(REGEX_LONGER_MAX, 1.1 * REGEX_SECONDS_MAX / max(spent, REGEX_INLINE_SECONDS))
        raise refuse(
            f"The regular expression [{self.text[:100]}] takes more than {REGEX_SECONDS_MAX} s on one string: rewrite "
            "it without nested repetitions"
        )


def compile_regex(pattern: str) -> TextPattern:
    """Compile a regular expression. Raises CallerError if it is invalid, recursive or too large."""
    if len(pattern) > REGEX_CHARS_MAX:
        raise refuse(f"A regular expression can have at most {REGEX_CHARS_MAX} characters; this one has {len(pattern)}")
    if _RECURSION.search(re.sub(r"\\.", "", pattern)):
        raise refuse(f"The regular expression [{pattern[:100]}] is recursive: use a repetition instead")
    nodes = compiled_nodes(pattern)
    if nodes > REGEX_NODES_MAX:
        raise refuse(
            f"The regular expression [{pattern[:100]}] expands to more than {REGEX_NODES_MAX} elements: "
            "use smaller counts, and fewer nested repetitions"
        )
    if nodes <= CACHED_NODES_MAX:
        return _cached(pattern)
    if is_inline():
        raise Abandoned
    Reservation("regular expressions", NODE_BYTES * nodes)  # until the query ends
    return _compiled(pattern)


def _compiled(pattern: str) -> TextPattern:
    interruption_point()
    try:
        return TextPattern(pattern, regex.compile(pattern, cache_pattern=False))
    except (regex.error, RecursionError, OverflowError, ValueError, KeyError) as error:
        raise refuse(f"Illegal regular expression [{pattern[:100]}]: {error}") from None


_cached = cached("regexes", CACHED_PATTERNS_MAX)(_compiled)


def search_texts(texts: TextColumn, matches: Callable[[str], object]) -> BoolArray:
    """Return a mask of the strings that match. Each distinct string is tested once."""
    known: dict[bytes, bool] = {}
    cells = texts.tolist()
    for cell in cells:
        if cell not in known:
            interruption_point()
            known[cell] = bool(matches(cell.decode("utf-8", "replace")))
    return np.fromiter((known[cell] for cell in cells), np.bool_, len(cells))
