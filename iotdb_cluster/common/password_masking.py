"""Keeps the passwords in statements out of errors, logs and listings.

A statement may be malformed, so its kind and its quotes prove nothing: all text from a possible password on is masked.
"""

from __future__ import annotations

import re
from typing import Final

from iotdb_cluster.common.limits import STATEMENT_SHOWN_CHARS_MAX

MASK: Final = "***"
SECRET_PREFIX: Final = "isk1_"  # of every generated secret
_SECRET = re.compile(rf"(?<={SECRET_PREFIX})[a-z2-7]+")
_GAP = r"(?>\s++|/\*.{0,200}?\*/|--[^\n]{0,200}+\n){1,16}+"  # the limits keep the search linear
_USER_NAME = r"""(?:[\w@.-]++|"[^"]{0,200}+"|'[^']{0,200}+'|`[^`]{0,200}+`)"""
_BEFORE_PASSWORD = re.compile(
    r"(?<![\w.])password\b(?!\s*+(?:[,.)]|from\b))"  # unless it evidently names a column
    rf"|\b(?:create|alter|replace){_GAP}(?:link\b|user{_GAP}{_USER_NAME})"
    rf"|\buser{_GAP}(?!(?:as|from|like)\b){_USER_NAME}(?=\s*+(?>\w++\s*+){{0,2}}['\"])"  # with misspelled keywords
    rf"|\b(?:create|alter|replace){_GAP}rec[ei]{{2}}ver\b|\b(?:url|notify)(?=\s*+['\"]\w++://)"  # a receiver's URL
    r"|://(?=[^\s/:]{0,200}+:[^\s@]{0,200}+@)",  # the login of a proxy
    re.IGNORECASE | re.DOTALL,
)


def without_secrets(text: str) -> str:
    """Mask the generated secrets in any text, such as one that a device has sent as its user name by mistake."""
    return _SECRET.sub(MASK, text) if SECRET_PREFIX in text else text


def _public_length(text: str) -> int:
    """Return the number of characters before the first that may belong to a password."""
    lowered = text.lower()
    if not any(word in lowered for word in ("password", "user", "link", "receiver", "://")):
        return len(text)
    match = _BEFORE_PASSWORD.search(text)
    return len(text) if match is None else match.end()


def without_passwords(text: str, chars_max: int = STATEMENT_SHOWN_CHARS_MAX) -> str:
    """Return at most `chars_max` characters of a statement, for a log, a listing or an error message."""
    text = without_secrets(text[:chars_max])
    length = _public_length(text)
    return text if length == len(text) else f"{text[:length]} ..."


def masked_excerpt(text: str, start: int, end: int | None = None) -> str:
    """Return `text[start:end]` for an error message."""
    excerpt = text[start:end]
    shown = max(0, _public_length(text) - start)
    return excerpt if len(excerpt) <= shown else f"{excerpt[:shown]} {MASK}".lstrip()
