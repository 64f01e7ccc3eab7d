"""Recognizes the statements that contain the passwords of a link."""

from __future__ import annotations

import re

LINK_KEYWORDS = re.compile(r"\b(?:create|alter)\s++link\b", re.IGNORECASE)


def without_link_passwords(text: str) -> str:
    """Return a text up to the first keywords that may begin a statement with the passwords of a link."""
    match = LINK_KEYWORDS.search(text) if "link" in text.lower() else None
    return text if match is None else f"{text[: match.end()]} ..."
