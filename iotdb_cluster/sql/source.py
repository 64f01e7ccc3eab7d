"""The text being parsed, and errors at a position in it."""

from __future__ import annotations

from contextvars import ContextVar

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.dialects import DEFAULT_DIALECT, Dialect
from iotdb_cluster.sql.times import ParseContext

_SHOWN_CHARS_MAX = 100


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


SOURCE: ContextVar[ParseSource] = ContextVar("source")  # set while the grammar rules run


def syntax_error(text: str, position: int, message: str) -> CallerError:
    """Return a syntax error at this position. Lines count from 1 and columns from 0."""
    line = text.count("\n", 0, position) + 1
    column = position - (text.rfind("\n", 0, position) + 1)
    return CallerError(
        Status.SQL_PARSE_ERROR,
        f"Error occurred while parsing SQL to physical plan: line {line}:{column} {message}",
    )


def abbreviate(text: str) -> str:
    """Truncate a piece of SQL text for use in an error message."""
    return text if len(text) <= _SHOWN_CHARS_MAX else text[:_SHOWN_CHARS_MAX] + "..."
