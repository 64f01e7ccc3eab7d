"""Reduces the text of a query to its shape, which has no literals and no comments."""

from __future__ import annotations

import re

SCANNED_CHARS_MAX = 4_000  # of a query, since this runs on the event loop
SHAPE_CHARS_MAX = 1_000


def _quoted(quote: str) -> str:
    """Return a pattern for quoted text on whose end all dialects agree, because no backslash precedes a quote."""
    return rf"{quote}(?>[^{quote}\\]++|\\(?!{quote})|{quote}{quote})*+{quote}"


_SINGLE_QUOTED, _DOUBLE_QUOTED, _BACKQUOTED = map(_quoted, "'\"`")
_NUMBER = r"\d{4}[-/]\d\d?[-/]\d[\w:.+-]*+(?: \d\d?:[\w:.+-]*+)?|\.?\d(?>[eE][+-]\d|[\w.])*+"
_BOOLEAN = r"(?i:true|false)\b"
# `rest` matches where a string or comment begins whose end is cut off, or depends on the dialect.
_TABLE_TOKEN = re.compile(
    rf"(?P<literal>{_SINGLE_QUOTED}|\$\d++|{_NUMBER}|{_BOOLEAN})"
    r"|(?P<comment>--[^\r\n]*+(?:\r?\n|\Z)|/\*(?>(?!/\*|\*/).)*+\*/)"
    rf"|(?>(?!{_BOOLEAN})[^\W\d]\w*+|[ (),=<>]++|{_DOUBLE_QUOTED}|{_BACKQUOTED})++"
    r"""|(?P<rest>(?:['"`$]|--|/\*).*)""",
    re.DOTALL,
)
# A path identifies a device, as a tag's value does in a table, so its numbers and quoted levels count as literals.
_TREE_TOKEN = re.compile(
    rf"(?P<literal>{_SINGLE_QUOTED}|{_DOUBLE_QUOTED}|{_BACKQUOTED}|(?<![\w.])(?:{_NUMBER}|{_BOOLEAN})|\d++)"
    r"""|(?P<rest>(?:['"`]|--|/\*).*)""",
    re.DOTALL,
)
_REPLACEMENTS: dict[str | None, str] = {"literal": "?", "comment": " ", "rest": "..."}
_LIST = re.compile(r"\?(?> ?, ?\?)++")


def statement_shape(text: str, *, is_table_sql: bool) -> str:
    """Return a query with `?` for each literal or list of literals, and `...` for a part that is left out."""
    pattern = _TABLE_TOKEN if is_table_sql else _TREE_TOKEN
    shape = pattern.sub(lambda match: _REPLACEMENTS.get(match.lastgroup) or match[0], text[:SCANNED_CHARS_MAX])
    shape = _LIST.sub("?", " ".join(shape.split()))
    if len(shape) > SHAPE_CHARS_MAX or len(text) > SCANNED_CHARS_MAX:
        return f"{shape[:SHAPE_CHARS_MAX].rstrip('.,? ')} ..."
    return shape
