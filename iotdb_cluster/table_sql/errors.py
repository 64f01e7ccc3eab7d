"""Errors that several parts of the translator raise."""

from __future__ import annotations

import re

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.password_masking import without_passwords
from iotdb_cluster.tables.errors import semantic_error

SHOWN_CHARS_MAX = 200  # characters of the user's text that a message quotes
_REPLACEMENTS = {
    "the type TIME": "to_char(time, 'HH24:MI') >= '07:30', which works on both ports",
    **dict.fromkeys(
        ("the type NUMERIC", "the type DECIMAL"),
        "DOUBLE, and round(x, 1) without a cast; round(x * 10) / 10 works on both ports",
    ),
    "BITWISE XOR": "power(x, y) or bitwise_xor(x, y)",
    "BITWISE NOT": "bitwise_not(x)",
    "PIVOT": "an aggregate with FILTER for each column, as in docs/recipes.md#pivots",
    "TOLERANCE after the condition": "ASOF (TOLERANCE INTERVAL '10 minutes') JOIN",
}
_RECIPES = {
    "(interpolated_)?integral": "sum(x * seconds) over HOLD, as in docs/recipes.md#energy-from-power",
    "time_weight|interpolated_average": "avg(x) over HOLD, as in docs/recipes.md#the-mean-of-irregular-readings",
    "st_distance(_?sphere)?|haversine": "the formula in docs/recipes.md#distance-driven",
}


def shorten(text: str) -> str:
    text = without_passwords(text, 2 * SHOWN_CHARS_MAX)
    return text if len(text) <= SHOWN_CHARS_MAX else text[:SHOWN_CHARS_MAX] + "..."


def unsupported(construct: str) -> CallerError:
    advice = f": use {_REPLACEMENTS[construct]}" if construct in _REPLACEMENTS else ""
    return semantic_error(f"{shorten(construct)} is not supported{advice}; see docs/table-select.md")


def function_advice(name: str) -> str:
    """Return the end of the error for an unknown function, if a recipe replaces it in both dialects."""
    return next((f": use {advice}" for names, advice in _RECIPES.items() if re.fullmatch(names, name.lower())), "")


def row_pattern_error(text: str) -> CallerError | None:
    """Return the error for a query that failed to parse because it has MATCH_RECOGNIZE, if it does."""
    if re.search(r"\bMATCH_RECOGNIZE\b", text, re.IGNORECASE) is None:
        return None
    advice = "use window functions, as in docs/recipes.md#episodes-above-a-limit"
    return semantic_error(f"MATCH_RECOGNIZE is not supported: {advice}")


def too_complex() -> CallerError:
    return semantic_error("the query is too large or too deeply nested: simplify it, or split it into several queries")
