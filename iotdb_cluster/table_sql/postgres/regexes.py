"""Translates PostgreSQL's regular expressions into RE2's, and refuses those that would match differently."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.table_sql.errors import shorten, unsupported
from iotdb_cluster.tables.errors import semantic_error

_WORD = r"\pL\p{Nd}_"
_SPACE = r"\s\v\x{1680}\x{2000}-\x{2006}\x{2008}-\x{200a}\x{2028}\x{2029}\x{205f}\x{3000}"
_CLASSES = {
    r"\d": "0-9",
    r"\s": _SPACE,
    r"\w": _WORD,
    "[:digit:]": "0-9",
    "[:space:]": _SPACE,
    "[:word:]": _WORD,
    "[:alpha:]": r"\pL",
    "[:alnum:]": r"\pL\p{Nd}",
    "[:upper:]": r"\p{Lu}",
    "[:lower:]": r"\p{Ll}",
    "[:xdigit:]": "0-9a-fA-F",
}
_ANCHORS = {"^": "^", "$": "$", r"\A": "^", r"\Z": "$"}
_TOKEN = re.compile(
    r"""(?P<set>\[\^?+\]?+(?>\[:\w++:\]|\\.|[^\]\\])*+\])
    |(?P<quantifier>(?:[*+?]|\{\d{1,3}(?:,\d{0,3})?\})\??)
    |(?P<open>\((?:\?.)?)|(?P<close>\))|(?P<bar>\|)
    |(?P<anchor>[$^]|\\[AZ])
    |(?P<any>\.|\\[dswDSW])
    |(?P<literal>\\.|(?!\{\d)[^\[\\])
    |(?P<invalid>.)""",
    re.VERBOSE | re.DOTALL,
)
_SET_MEMBER = re.compile(r"\[:\w+:\]|\[[.=]|\\.|.", re.DOTALL)


class Regex(NamedTuple):
    """A translated pattern and its number of capturing groups.

    PostgreSQL takes the longest match and RE2 the first. A pattern `is_ambiguous` if that may matter.
    """

    text: str
    groups: int
    is_ambiguous: bool
    may_be_empty: bool


def translate_regex(pattern: str, *, ignores_case: bool = False) -> Regex:
    """Translate a pattern. Raises CallerError."""
    if pattern.startswith("(?i)"):
        pattern, ignores_case = pattern[4:], True
    tokens = [(token.lastgroup or "", token[0]) for token in _TOKEN.finditer(pattern)]
    pieces, depth, previous = ["(?si)" if ignores_case else "(?s)"], 0, "open"
    for kind, text in tokens:
        depth += (kind == "open") - (kind == "close")
        if kind == "invalid" or depth < 0 or (kind == "quantifier" and previous in ("open", "bar", "anchor", kind)):
            raise _invalid(pattern)
        pieces.append(_translate_token(kind, text))
        previous = kind
    if depth:
        raise _invalid(pattern)
    return Regex("".join(pieces), tokens.count(("open", "(")), _is_ambiguous(tokens), _may_be_empty(tokens))


def _invalid(pattern: str) -> CallerError:
    return semantic_error(f"invalid regular expression: {shorten(pattern)}", "2201B")


def _translate_token(kind: str, text: str) -> str:
    if kind == "set":
        members = _SET_MEMBER.findall(text[1:-1])
        return (
            f"[{''.join(_CLASSES.get(each) or (each if each in ('^', '-') else _character(each)) for each in members)}]"
        )
    if kind == "any" and text != ".":
        return f"[{'^' * text.isupper()}{_CLASSES[text.lower()]}]"
    if kind == "open" and text not in ("(", "(?:"):
        raise unsupported(f"{text} in a regular expression")
    return _character(text) if kind == "literal" else _ANCHORS.get(text, text)


def _character(text: str) -> str:
    if text in (r"\n", r"\r", r"\t", r"\f", r"\v"):
        return text
    if len(text) > 1 and (text[0] == "[" or text[1].isalnum()):
        raise unsupported(f"{text} in a regular expression")
    return re.escape(text[-1])


def _is_ambiguous(tokens: Sequence[tuple[str, str]]) -> bool:
    """Return whether a pattern has a lazy quantifier, or a choice that the next characters may not decide."""
    padded = [("open", ""), *tokens, ("close", ""), ("", "")]
    groups: list[list[int]] = []  # for each open group, the positions before its branches
    for index, (kind, text) in enumerate(padded):
        if kind == "quantifier" and len(text) > 1 and text.endswith("?"):
            return True
        if kind == "open":
            groups.append([index])
        elif kind == "bar":
            groups[-1].append(index)
        elif kind == "close":
            starts = groups.pop()
            prefixes = sorted(_literal_prefix(padded, start + 1) for start in starts)
            is_trim = not groups and len(starts) == 2 and (tokens[0][1], tokens[-1][1]) == ("^", "$")
            if not is_trim and any(longer.startswith(shorter) for shorter, longer in pairwise(prefixes)):
                return True
            if padded[index + 1][0] == "quantifier":
                before = padded[max(0, starts[0] - 2) : starts[0]]
                is_separated = before[0][1] in (r"\d", "[0-9]") and not any(each[:1].isdigit() for each in prefixes)
                if not prefixes[0] or (before[-1][0] in ("quantifier", "close") and not is_separated):
                    return True
    return False


def _literal_prefix(tokens: Sequence[tuple[str, str]], start: int) -> str:
    end = start
    while tokens[end][0] == "literal" and tokens[end + 1][0] != "quantifier":
        end += 1
    return "".join(text[-1] for _, text in tokens[start:end]).lower()


def _may_be_empty(tokens: Sequence[tuple[str, str]]) -> bool:
    groups = [[True]]  # for each open group, whether each of its branches may be empty so far
    for (kind, _), (following, text) in pairwise((*tokens, ("", ""))):
        if kind == "open":
            groups.append([True])
        elif kind == "bar":
            groups[-1].append(True)
        elif kind not in ("quantifier", "anchor"):
            is_empty = kind == "close" and any(groups.pop())
            groups[-1][-1] &= is_empty or (following == "quantifier" and text.startswith(("*", "?", "{0")))
    return any(groups[0])
