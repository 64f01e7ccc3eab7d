"""Errors that several parts of the translator raise."""

from __future__ import annotations

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.password_masking import without_passwords
from iotdb_cluster.tables.errors import semantic_error

SHOWN_CHARS_MAX = 200  # characters of the user's text that a message quotes


def shorten(text: str) -> str:
    text = without_passwords(text, 2 * SHOWN_CHARS_MAX)
    return text if len(text) <= SHOWN_CHARS_MAX else text[:SHOWN_CHARS_MAX] + "..."


def unsupported(construct: str) -> CallerError:
    return semantic_error(f"{shorten(construct)} is not supported; see docs/table-select.md")


def too_complex() -> CallerError:
    return semantic_error("the query is too large or too deeply nested: simplify it, or split it into several queries")
