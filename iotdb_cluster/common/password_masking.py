"""Keeps the passwords in statements out of errors, logs and listings.

A statement may be malformed, so its kind and its quotes prove nothing: all text from a possible password on is masked.
"""

from __future__ import annotations

import re
from typing import Final

from iotdb_cluster.common.lexical_rules import COMMENTS, TABLE, TREE, open_ended, opening
from iotdb_cluster.common.limits import STATEMENT_SHOWN_CHARS_MAX

MASK: Final = "***"
SECRET_PREFIX: Final = "isk1_"  # of every generated secret
_SECRET = re.compile(rf"(?<={SECRET_PREFIX})[a-z2-7]+")
_SPAN_CHARS_MAX = 200  # the limits keep the search linear
_GAP = rf"(?>\s++|{'|'.join(span.bounded(_SPAN_CHARS_MAX) for span in COMMENTS)}){{1,16}}+"
_USER_NAME = rf"(?:[\w@.-]++|{'|'.join(span.bounded(_SPAN_CHARS_MAX) for span in TREE.quotes)})"
_STRING_OPENING = opening(TABLE.strings + TREE.strings)
_BEFORE_PASSWORD = re.compile(
    r"(?<![\w.])password\b(?!\s*+(?:[,.)]|from\b))"  # unless it evidently names a column
    rf"|\b(?:create|alter|replace){_GAP}(?:link\b|user{_GAP}{_USER_NAME})"
    rf"|\buser{_GAP}(?!(?:as|from|like)\b){_USER_NAME}(?=\s*+(?>\w++\s*+){{0,2}}{_STRING_OPENING})"  # misspelled
    rf"|\b(?:create|alter|replace){_GAP}rec[ei]{{2}}ver\b|\b(?:url|notify)(?=\s*+{_STRING_OPENING}\w++://)"  # a URL
    r"|://(?=[^\s/:]{0,200}+:[^\s@]{0,200}+@)",  # the login of a proxy
    re.IGNORECASE | re.DOTALL,
)

# Failed input has no mistyped password if it is one line that reads or writes data, and has quotes only after
# punctuation and these words. The console uses the same patterns.
_BEFORE_VALUE = """
and as at between by case date else escape explain from ilike in interval into join like not on or regexp select set
then timestamp timestamptz update when where with x zone
"""
DATA_STATEMENT: Final = r"^\s*(?:select|with|explain|show|insert|update|delete)\b[^;\r\n]*[;\s]*$"
MISPLACED_QUOTE: Final = rf"(?:\b(?!(?:{'|'.join(_BEFORE_VALUE.split())})\b)\w+|')\s*'"  # with ' for each quoted text
_QUOTED = re.compile(open_ended(TABLE.quotes))


def is_plain_data_statement(text: str) -> bool:
    """Return whether some input evidently has no password, although it has failed and may be mistyped in any way."""
    outline = _QUOTED.sub("'", text).lower()
    return re.match(DATA_STATEMENT, text.lower()) is not None and re.search(MISPLACED_QUOTE, outline) is None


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
