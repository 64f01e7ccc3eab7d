"""Escapes CSV strings that a spreadsheet would run as formulas, and reverses that escape exactly.

A formula gets an apostrophe in front. So does a formula that already has apostrophes in front, which keeps the mapping
one-to-one. The console's `save.js` uses the same patterns.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

FORMULA = r"^'*[ \t\r\n]*[=@+\-＝＠＋－]"
_NUMBER = r"(?:\.?[0-9][0-9.,]*(?:[eE][+-]?[0-9]+)?|Infinity)"
# These start with a sign but cannot compute anything: a dash, "-5", "+49 30 1234", "-5 °C", "-2 m/s (gusts)".
ORDINARY = rf"^'*[ \t\r\n]*(?:[+-]+|[+-]{_NUMBER}(?:[^=+\-*/^&<>(|!@]*| +[\p{{L}}°][^=|!]*))$"


def _formula_mask(strings: Any, candidates: Any) -> Any:
    """Return which strings need the escape, or None if none does. `candidates` is a cheap superset."""
    if not pc.any(candidates).as_py():
        return None
    is_formula = pc.and_not(pc.match_substring_regex(strings, FORMULA), pc.match_substring_regex(strings, ORDINARY))
    return pc.and_(candidates, is_formula)


def escape_formulas(strings: Any) -> tuple[Any, int]:
    """Return the escaped strings and the number that changed."""
    extremes = pc.min_max(strings.cast(pa.large_binary())).as_py()
    if extremes["min"] is None or b"A" <= extremes["min"] <= extremes["max"] < b"\x80":  # no formula starts like these
        return strings, 0
    formulas = _formula_mask(strings, pc.match_substring_regex(strings, FORMULA))
    if formulas is None:
        return strings, 0
    return pc.if_else(formulas, pc.utf8_replace_slice(strings, 0, 0, "'"), strings), int(pc.sum(formulas).as_py())


def unescape_formulas(strings: Any) -> Any:
    """Reverse `escape_formulas`. Other strings that start with an apostrophe are unchanged."""
    escaped = _formula_mask(strings, pc.starts_with(strings, "'"))
    return strings if escaped is None else pc.if_else(escaped, pc.utf8_slice_codeunits(strings, 1), strings)


def escape_texts[Text: (str, str | None)](texts: Sequence[Text]) -> list[Text]:
    """Apply `escape_formulas` to Python strings."""
    escaped: list[Text] = escape_formulas(pa.array(texts, pa.large_string()))[0].to_pylist()
    return escaped


def unescape_texts(texts: Sequence[str]) -> list[str]:
    """Apply `unescape_formulas` to Python strings."""
    if not any(text.startswith("'") for text in texts):
        return list(texts)
    unescaped: list[str] = unescape_formulas(pa.array(texts, pa.large_string())).to_pylist()
    return unescaped
