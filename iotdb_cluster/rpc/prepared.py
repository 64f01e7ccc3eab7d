"""The prepared statements of a table session."""

from __future__ import annotations

from sys import getsizeof
from typing import NamedTuple

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.rpc.session_memory import SessionMemory

ENTRY_BYTES = 300  # of a statement, besides its name and text
NAME_CHARS_MAX = 256


class PreparedText(NamedTuple):
    """A statement whose parameters are written $1, $2 and so on."""

    text: str
    parameter_count: int
    needs_literals: bool = False  # the values must be written into the text


def prepared_error(message: str) -> CallerError:
    return CallerError(Status.QUERY_PROCESS_ERROR, message)


class NamedStatements:
    """A session's prepared statements by name.

    Only their text is kept, so each execution sees the current tables and privileges. Plans are in the node's cache.
    """

    def __init__(self, memory: SessionMemory) -> None:
        self._memory = memory
        self._statements: dict[str, PreparedText] = {}

    def add(self, name: str, statement: PreparedText) -> None:
        """Keep a statement. Raises CallerError if the name is invalid or taken, or if memory is short."""
        if not 0 < len(name) <= NAME_CHARS_MAX:
            raise prepared_error(f"the name of a prepared statement must have 1 to {NAME_CHARS_MAX} characters")
        if name in self._statements:
            raise prepared_error(f"Prepared statement '{name}' already exists: deallocate it, or use another name")
        self._memory.resize(name, ENTRY_BYTES + getsizeof(name) + getsizeof(statement.text))
        self._statements[name] = statement

    def get(self, name: str) -> PreparedText:
        """Return a statement. Raises CallerError if there is none of this name."""
        if name not in self._statements:
            raise prepared_error(
                f"Prepared statement '{name[:NAME_CHARS_MAX]}' does not exist: prepare it again in this session"
            )
        return self._statements[name]

    def remove(self, name: str) -> None:
        """Release a statement. Raises CallerError if there is none of this name."""
        self.get(name)
        self.discard(name)

    def discard(self, name: str) -> None:
        """Release a statement if it exists."""
        self._statements.pop(name, None)
        self._memory.resize(name, 0)

    def clear(self) -> None:
        self._statements.clear()
        self._memory.close()
