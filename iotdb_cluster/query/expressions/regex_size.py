"""An upper estimate of the size of a compiled regular expression, made before compiling it.

The `regex` package copies the body of a repetition once for each required match, so nested counts multiply: the 21
characters of `((a{1000}){1000}){30}` compile to 30 million nodes.
"""

from __future__ import annotations

import math
import re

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


def compiled_nodes(pattern: str) -> int:
    """Return about how many nodes the pattern compiles to; a node takes up to 300 bytes."""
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
