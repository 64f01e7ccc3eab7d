"""Advice for syntax errors that come from using the table model's SQL, or a quoted date, in a tree session."""

from __future__ import annotations

import re

from iotdb_cluster.common.errors import CallerError, Status

EXAMINED_CHARS_MAX = 2_000
QUOTED_DATE = "Write a date without quotes, as in 2024-01-01T00:00:00."
_TABLES = (
    "This session uses the tree model, whose paths begin with root. For tables, use `iotdb sql --database NAME`, "
    "a table session or /rest/table/v1, or enter the database in the console."
)
_TABLE_STATEMENT = re.compile(
    r"\s*(?:show\s+(?:tables|create|current_database)|(?:create|drop|alter|truncate)\s+table|use|desc|describe|with"
    r"|(?:create(?:\s+or\s+replace)?|alter|drop|refresh|show)\s+materialized)\b",
    re.IGNORECASE,
)
_TABLE_NAME = re.compile(
    r"""\s*(?:(?:select|delete)\b[^']*?\bfrom|insert\s+into|(?:create|drop)\s+database)\s++(?!root\b|\d)[\w"(]""",
    re.IGNORECASE,
)
_QUOTED_TIME = re.compile(r"""(?:\btime(?:stamp)?\s*+[<>=!]++|[\[(])\s*+['"]\d{4}[-/.]\d\d?[-/.]\d""", re.IGNORECASE)


def with_hint(error: CallerError, text: str) -> CallerError:
    """Return the error of parsing `text`, with advice if it is a syntax error and the text has a common mistake."""
    if error.code is not Status.SQL_PARSE_ERROR:
        return error
    text = text[:EXAMINED_CHARS_MAX]
    if _TABLE_STATEMENT.match(text) or _TABLE_NAME.match(text):
        hint = _TABLES
    elif _QUOTED_TIME.search(text):
        hint = QUOTED_DATE
    else:
        return error
    return CallerError(error.code, f"{error.message}. {hint}", detailed_code=error.detailed_code)
