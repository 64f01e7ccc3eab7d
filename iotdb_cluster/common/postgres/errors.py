"""The error for SQL text that cannot be split into tokens or decoded."""

from iotdb_cluster.common.errors import CallerError, Status


class LexicalError(CallerError):
    """An unclosed quote or comment, or an invalid escape."""

    def __init__(self, message: str, sqlstate: str = "42601") -> None:
        super().__init__(Status.SQL_PARSE_ERROR, message)
        self.sqlstate = sqlstate
