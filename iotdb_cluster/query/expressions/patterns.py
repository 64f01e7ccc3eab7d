"""LIKE and regular expressions, within limits on compiled size, matching time and matching memory."""

from __future__ import annotations

import math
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
from iotdb_cluster.query.errors import query_error
from iotdb_cluster.runtime.cancellation import Abandoned, interruption_point, is_inline, thread_seconds

_TOKEN = re.compile(
    r"(?P<repeat>\{(?P<count>[0-9]+)(?:,[0-9]*)?\}|\+)[?+]?|[*?][?+]?|\\.|\[\^?\]?(?>\\.|[^\]\\])*+\]|.", re.DOTALL
)
# Syntax in which brackets and parentheses may not mean what `_TOKEN` assumes: comments, verbose mode, nested sets.
_AMBIGUOUS = re.compile(r"\(\?(?:#|[a-zA-Z0-9-]*[xV])|\[:")
_FULL_CASE_FOLDING = re.compile(r"\(\?[a-zA-Z0-9-]*[fV]")
_FLAGS_END = re.compile(r"\(\?[a-zA-Z0-9-]*\)\Z")
_ANY_COUNT = re.compile(r"\{([^,{}]*)")
FOLDED_NODES = 30  # per character of the pattern: full case folding expands a set to a hundred alternatives
ESCAPE_NODES = 5  # \R and \X are small expressions

REGEX_SECONDS_MAX = 1.0  # thread CPU time for matching one string; typical matches take microseconds
REGEX_TIMEOUT_GROWTH_MAX = 4.0  # the largest factor by which the timeout grows when other threads have used it up
REGEX_CHARS_MAX = 4_096
REGEX_INLINE_SECONDS = 0.001  # time for matching one string while holding the GIL
REGEX_NODES_MAX = 50_000  # compiling this many takes 40 ms
NODE_BYTES = 300
CACHED_NODES_MAX = 500  # larger expressions are not cached, and count against their query's budget
CACHED_PATTERNS_MAX = 128
BACKTRACK_BYTES = 64  # for each group and each character of the text, if a group is repeated

_RECURSION = re.compile(r"\(\?(?:R|[+-]?\s*[0-9]|&|P\s*[>&])")
_REPEATED_GROUP = re.compile(r"\)\s*[*+{]")


def compiled_nodes(pattern: str) -> int:
    """Return about how many nodes the pattern compiles to; a node takes up to 300 bytes.

    The `regex` package copies the body of a repetition once for each required match, so nested counts multiply: the 21
    characters of `((a{1000}){1000}){30}` compile to 30 million nodes.
    """
    weight = FOLDED_NODES if _FULL_CASE_FOLDING.search(pattern) else 1
    return weight * (_estimate_by_product(pattern) if _AMBIGUOUS.search(pattern) else _estimate_by_structure(pattern))


def _copies(count: str) -> int:
    return int(count) + 1 if count else 1


def _estimate_by_structure(pattern: str) -> int:
    """Estimate the node count by following the pattern's groups and repetitions."""
    groups, last = [0], 0  # nodes of each open group, and of the item that a repetition would apply to
    starts: list[int] = []  # offsets of the open groups
    for token in _TOKEN.finditer(pattern):
        text = token[0]
        if token["repeat"]:
            copies = _copies(token["count"] or "1")
            groups[-1] += last * (copies - 1)
            last *= copies
        elif text == "(":
            groups.append(1)
            starts.append(token.start())
            last = 0
        elif text == ")" and len(groups) > 1:
            # An inline flag such as (?i) is not an item: a repetition after it applies to the item before it.
            size = groups.pop()
            last = size + (groups[-1] if _FLAGS_END.match(pattern, starts.pop(), token.end()) else 0)
            groups[-1] += size
        else:
            last = ESCAPE_NODES if text in (r"\R", r"\X") else len(text)
            groups[-1] += last
    return sum(groups)


def _estimate_by_product(pattern: str) -> int:
    """Estimate the node count of an ambiguous pattern by assuming that all its repetitions are nested."""
    counts = [re.sub(r"[^0-9]", "", count) for count in _ANY_COUNT.findall(pattern)]
    if "#" in pattern:  # in verbose mode a comment may interrupt a count
        counts = [re.sub(r"[^0-9]", "", text) for text in pattern.split("{")[1:]]
    doublings = min(pattern.count(")") + 1, pattern.count("+"))
    return (len(pattern) * math.prod(map(_copies, counts))) << doublings


def like_pattern(pattern: str) -> str:
    """Translate a LIKE pattern to a regular expression: % is any run, _ is one character, and a backslash escapes.

    The text between two % is matched only at its first occurrence, which avoids backtracking.
    """
    runs: list[list[str]] = [[]]
    offset = 0
    while offset < len(pattern):
        char = pattern[offset]
        if char == "%":
            runs.append([])
        elif char == "\\" and offset + 1 < len(pattern):
            offset += 1
            runs[-1].append(re.escape(pattern[offset]))
        else:
            runs[-1].append("." if char == "_" else re.escape(char))
        offset += 1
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
        return self._match_with_limits(self.compiled.search, text)

    def fullmatch(self, text: str) -> bool:
        return self._match_with_limits(self.compiled.fullmatch, text)

    def _match_with_limits(self, match: Callable[..., object], text: str) -> bool:
        """Run a match, which can be exponential, within time and memory limits. Raises CallerError beyond them."""
        try:
            return match(text, timeout=REGEX_INLINE_SECONDS) is not None
        except TimeoutError:
            if is_inline():
                raise Abandoned from None
        groups = self.compiled.groups + 2 if _REPEATED_GROUP.search(self.text) else 0
        with Reservation("a regular expression with a repeated group", BACKTRACK_BYTES * groups * len(text)):
            return self._match_without_gil(match, text)

    def _match_without_gil(self, match: Callable[..., object], text: str) -> bool:
        # Retry with the GIL released. The timeout of `regex` counts the CPU time of the whole process, so it can expire
        # early while other threads compute. It is then extended in proportion.
        limit, spent = REGEX_SECONDS_MAX, 0.0
        while spent < REGEX_SECONDS_MAX:
            interruption_point()
            began = thread_seconds()
            is_match: bool | None = None
            with suppress(TimeoutError):
                is_match = match(text, timeout=limit, concurrent=True) is not None
            spent = thread_seconds() - began
            if is_match is not None and spent < REGEX_SECONDS_MAX:
                return is_match
            limit *= min(REGEX_TIMEOUT_GROWTH_MAX, 1.1 * REGEX_SECONDS_MAX / max(spent, REGEX_INLINE_SECONDS))
        raise query_error(
            f"The regular expression [{self.text[:100]}] takes more than {REGEX_SECONDS_MAX} s on one string: rewrite "
            "it without nested repetitions"
        )


def compile_regex(pattern: str) -> TextPattern:
    """Compile a regular expression. Raises CallerError if it is invalid, recursive or too large."""
    if len(pattern) > REGEX_CHARS_MAX:
        raise query_error(
            f"A regular expression can have at most {REGEX_CHARS_MAX} characters; this one has {len(pattern)}"
        )
    if _RECURSION.search(re.sub(r"\\.", "", pattern)):
        raise query_error(f"The regular expression [{pattern[:100]}] is recursive: use a repetition instead")
    nodes = compiled_nodes(pattern)
    if nodes > REGEX_NODES_MAX:
        raise query_error(
            f"The regular expression [{pattern[:100]}] expands to more than {REGEX_NODES_MAX} elements: "
            "use smaller counts, and fewer nested repetitions"
        )
    if nodes <= CACHED_NODES_MAX:
        return _compile_cached(pattern)
    if is_inline():
        raise Abandoned
    Reservation("regular expressions", NODE_BYTES * nodes)  # until the query ends
    return _compile(pattern)


def _compile(pattern: str) -> TextPattern:
    interruption_point()
    try:
        return TextPattern(pattern, regex.compile(pattern, cache_pattern=False))
    except (regex.error, RecursionError, OverflowError, ValueError, KeyError) as error:
        raise query_error(f"Illegal regular expression [{pattern[:100]}]: {error}") from None


_compile_cached = cached("regexes", CACHED_PATTERNS_MAX)(_compile)


def search_strings(strings: TextColumn, matches: Callable[[str], object]) -> BoolArray:
    """Return a mask of the strings that match. Each distinct string is tested once."""
    results: dict[bytes, bool] = {}
    cells = strings.tolist()
    for cell in cells:
        if cell not in results:
            interruption_point()
            results[cell] = bool(matches(cell.decode("utf-8", "replace")))
    return np.fromiter((results[cell] for cell in cells), np.bool_, len(cells))
