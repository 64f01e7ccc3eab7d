"""The text being parsed, errors at a position in it, and advice for common mistakes."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextvars import ContextVar

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.password_masking import masked_excerpt, without_passwords
from iotdb_cluster.dialects import DEFAULT_DIALECT, Dialect
from iotdb_cluster.sql.times import ParseContext

EXAMINED_CHARS_MAX = 2_000
QUOTED_DATE = "Write a date without quotes, as in 2024-01-01T00:00:00."
USE_TABLE_SESSION = (
    "This session uses the tree model, whose paths begin with root. For tables, use `iotdb sql --database NAME`, "
    "a table session or /rest/table/v1, or enter the database in the console."
)
_TABLE_STATEMENT = re.compile(
    r"\s*(?:show\s+(?:tables|create|current_database)|(?:create|drop|alter|truncate)\s+table|use|desc|describe|with"
    r"|(?:create(?:\s+or\s+replace)?|alter|drop|refresh|show)\s+materialized"
    r"|(?:grant|revoke)\b[^']*?\bon\s++(?!root\b)\"?\w+)\b",
    re.IGNORECASE,
)
_TABLE_NAME = re.compile(
    r"""\s*(?:(?:select|delete)\b[^']*?\bfrom|insert\s+into|(?:create|drop)\s+database)\s++(?!root\b|\d)[\w"(]""",
    re.IGNORECASE,
)
_QUOTED_TIME = re.compile(r"""(?:\btime(?:stamp)?\s*+[<>=!]++|[\[(])\s*+['"]\d{4}[-/.]\d\d?[-/.]\d""", re.IGNORECASE)

_QUOTED_ACCOUNT = 'Quote a name with punctuation: "room-1" in a table session, `room-1` in the tree.'
_ACCOUNT_HINTS = {  # by the beginning of a statement
    r"create\s+user": f"Write CREATE USER name 'password'. {_QUOTED_ACCOUNT}",
    r"create\s+users": f"Write CREATE USERS name, name WITH ROLE role. {_QUOTED_ACCOUNT}",
    r"(?:create|drop)\s+secret": f"Write CREATE SECRET name FOR USER user, or DROP SECRET likewise. {_QUOTED_ACCOUNT}",
    r"alter\s+user": f"Write ALTER USER name SET PASSWORD 'password'. {_QUOTED_ACCOUNT}",
    r"(?:create|drop)\s+(?:user|role)": _QUOTED_ACCOUNT,
    r"(?:grant|revoke)\s+(?:role|\w+\s+(?:to|from))": (
        f"For a role, write GRANT ROLE role TO name or REVOKE ROLE role FROM name. {_QUOTED_ACCOUNT}"
    ),
    r"(?:show|list)\s+(?:users?|roles?|grants|privileges)": (
        "Write LIST USER, LIST ROLE or LIST PRIVILEGES OF USER name."
    ),
}

_SHOWN_CHARS_MAX = 100


def account_hint(text: str) -> str | None:
    """Return the right form of a malformed statement about users or roles, or None for other statements."""
    for beginning, hint in _ACCOUNT_HINTS.items():
        if re.match(rf"\s*{beginning}\b", text[:EXAMINED_CHARS_MAX], re.IGNORECASE):
            return hint
    return None


def tree_hint(source: ParseSource) -> str | None:
    """Return advice for a malformed statement of the tree, if it has a common mistake."""
    text = source.text[:EXAMINED_CHARS_MAX]
    if _TABLE_STATEMENT.match(text) or _TABLE_NAME.match(text):
        return USE_TABLE_SESSION
    if _QUOTED_TIME.search(text):
        return QUOTED_DATE
    return None if source.grammar.legacy_keywords else account_hint(text)


def with_hint(error: CallerError, find_hint: Callable[[], str | None]) -> CallerError:
    """Return an error with the advice appended, if it is a syntax error."""
    if error.code is not Status.SQL_PARSE_ERROR or (hint := find_hint()) is None:
        return error
    return CallerError(error.code, f"{error.message}. {hint}", detailed_code=error.detailed_code)


class ParseSource:
    """A text being parsed, the inputs that its meaning depends on, and what the parser has noted about it."""

    def __init__(self, text: str, context: ParseContext, dialect: Dialect = DEFAULT_DIALECT, start: str = "") -> None:
        self.text = text
        self.context = context
        self.dialect = dialect
        self.grammar = dialect.grammar
        self.start = start  # a pseudo-token that selects another start rule than a statement
        self.window: tuple[int, int] | None = None  # the time range, within a continuous query
        self.interval = ""  # a continuous query's GROUP BY interval, as written
        self.clauses: dict[str, int] = {}  # the position of each clause keyword
        self.used_now = False
        self.used_zone = False

    def excerpt(self, token: str, start: int) -> str:
        """Return the token at a position for a syntax error, without any part of a password."""
        end = start + len(token)
        masked = masked_excerpt(self.text, start, end)
        return abbreviate(token if masked == self.text[start:end] else masked)


SOURCE: ContextVar[ParseSource] = ContextVar("source")  # set while the grammar rules run


def syntax_error(text: str, position: int, message: str) -> CallerError:
    """Return a syntax error at this position. Lines count from 1 and columns from 0."""
    line = text.count("\n", 0, position) + 1
    column = position - (text.rfind("\n", 0, position) + 1)
    return CallerError(
        Status.SQL_PARSE_ERROR, f"Error occurred while parsing SQL to physical plan: line {line}:{column} {message}"
    )


def abbreviate(text: str) -> str:
    """Truncate a piece of SQL text for use in an error message, and leave out passwords."""
    text = without_passwords(text, EXAMINED_CHARS_MAX)
    return text if len(text) <= _SHOWN_CHARS_MAX else text[:_SHOWN_CHARS_MAX] + "..."
