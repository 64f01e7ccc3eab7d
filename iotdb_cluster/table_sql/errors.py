"""Errors that several parts of the translator raise."""

from __future__ import annotations

import re

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.password_masking import without_passwords
from iotdb_cluster.tables.errors import semantic_error

SHOWN_CHARS_MAX = 200  # characters of the user's text that a message quotes


def shorten(text: str) -> str:
    text = without_passwords(text, 2 * SHOWN_CHARS_MAX)
    return text if len(text) <= SHOWN_CHARS_MAX else text[:SHOWN_CHARS_MAX] + "..."


def unsupported(construct: str) -> CallerError:
    return semantic_error(f"{shorten(construct)} is not supported; see docs/table-select.md")


def row_pattern_error(text: str) -> CallerError | None:
    """Return the error for a query that failed to parse because it has MATCH_RECOGNIZE, if it does."""
    if re.search(r"\bMATCH_RECOGNIZE\b", text, re.IGNORECASE) is None:
        return None
    advice = "use window functions, as in docs/recipes.md#episodes-above-a-limit"
    return semantic_error(f"MATCH_RECOGNIZE is not supported: {advice}")


def too_complex() -> CallerError:
    return semantic_error("the query is too large or too deeply nested: simplify it, or split it into several queries")
