"""The statements of the PostgreSQL port. Queries stay text, because the translator parses them."""

from __future__ import annotations

from typing import NamedTuple

from msgspec import Struct

from iotdb_cluster.common.postgres.inserts import TargetName, TextValue
from iotdb_cluster.server.postgres.copy_options import CopyOptions


class SessionCommand(Struct, frozen=True):
    """A parsed statement."""


class EmptyCommand(SessionCommand, frozen=True):
    """A statement that has only white space and comments."""


class RunQuery(SessionCommand, frozen=True):
    """A query, or EXPLAIN. `views` are the `SESSION_VIEWS` whose names occur in it.

    `offset` is where the text starts in the client's message, or None if the port has written it.
    """

    text: str
    views: tuple[str, ...] = ()
    is_explain: bool = False
    offset: int | None = None


class SessionCall(NamedTuple):
    """A call of a function, with its constant arguments. An integer argument is the number of a parameter."""

    function: str
    arguments: list[str | int | None]
    alias: str


class CallFunctions(SessionCommand, frozen=True):
    """A SELECT that calls functions with an effect, such as set_config. `calls` are keyed by column index.

    If there is a `source`, it returns the other columns, and an array of arguments in the column of each call.
    """

    calls: dict[int, SessionCall]
    source: RunQuery | None = None


class CopyOut(SessionCommand, frozen=True):
    """COPY ... TO STDOUT."""

    query: RunQuery | CallFunctions
    options: CopyOptions


class CopyIn(SessionCommand, frozen=True):
    """COPY ... FROM STDIN."""

    target: TargetName
    options: CopyOptions


class ParameterCell(NamedTuple):
    """A parameter that is a whole value of VALUES. `cast` is a name in pg_type, or empty."""

    number: int
    cast: str = ""


class ExpressionCell(NamedTuple):
    """A value of VALUES that a query must compute: the numbers of its parameters, and the source text around them."""

    texts: list[str]
    numbers: list[int]


type InsertCell = TextValue | ParameterCell | ExpressionCell


class InsertRows(SessionCommand, frozen=True):
    """INSERT, with the rows of VALUES or with a query.

    `selected_parameters` are the numbers of the parameters that the query returns as they are, by column index.
    If the query only unnests parameters, `unnested` has them, each with the type to which its elements are cast.
    """

    target: TargetName
    source: list[list[InsertCell]] | RunQuery
    selected_parameters: dict[int, int]
    unnested: list[ParameterCell]


class RefusedWrite(SessionCommand, frozen=True):
    """A statement that would change definitions, or data other than by inserting."""

    verb: str


class ChangeSettings(SessionCommand, frozen=True):
    """SET or RESET. A value of None restores the session's initial value."""

    values: dict[str, str | None]
    is_local: bool = False
    tag: str = "SET"


class ResetSettings(SessionCommand, frozen=True):
    """RESET ALL."""


class ShowSetting(SessionCommand, frozen=True):
    """SHOW. A name of None means ALL."""

    name: str | None


class BeginTransaction(SessionCommand, frozen=True):
    """BEGIN or START TRANSACTION, with its modes as settings."""

    modes: dict[str, str | None]
    tag: str


class EndTransaction(SessionCommand, frozen=True):
    """COMMIT or ROLLBACK."""

    commits: bool
    chains: bool


class CreateSavepoint(SessionCommand, frozen=True):
    """SAVEPOINT."""

    name: str


class ReleaseSavepoint(SessionCommand, frozen=True):
    """RELEASE SAVEPOINT."""

    name: str


class RollbackToSavepoint(SessionCommand, frozen=True):
    """ROLLBACK TO SAVEPOINT."""

    name: str


class DeclareCursor(SessionCommand, frozen=True):
    """DECLARE. A held cursor outlives its transaction."""

    name: str
    query: RunQuery
    is_binary: bool
    is_held: bool


class FetchRows(SessionCommand, frozen=True):
    """FETCH or MOVE. `direction` is forward, relative, absolute or backward, and a count of None means ALL."""

    name: str
    direction: str
    count: int | None
    returns_rows: bool


class CloseCursors(SessionCommand, frozen=True):
    """CLOSE. A name of None means ALL."""

    name: str | None


class PrepareQuery(SessionCommand, frozen=True):
    """PREPARE, with the parameters' types and the statement as written."""

    name: str
    types: list[str]
    statement: RunQuery | InsertRows
    text: str


class ExecutePrepared(SessionCommand, frozen=True):
    """EXECUTE, with the source text of each argument."""

    name: str
    arguments: list[str]


class Deallocate(SessionCommand, frozen=True):
    """DEALLOCATE. A name of None means ALL."""

    name: str | None


class DiscardSession(SessionCommand, frozen=True):
    """DISCARD ALL."""


class NoEffect(SessionCommand, frozen=True):
    """A statement that resets state which these sessions never have, such as UNLISTEN."""

    tag: str
