"""The terms in which a table statement declares who may run it, and when."""

from __future__ import annotations

from enum import Enum, auto
from typing import Protocol

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege


class Allowed(Enum):
    """The modes of the cluster in which a statement runs. Each value includes the ones before it."""

    WHILE_WRITABLE = auto()
    DURING_RESTORE = auto()  # it changes nothing that a full restore verifies, or the meta group refuses what would
    ALWAYS = auto()  # also in read-only mode


class Check(Enum):
    """A check that precedes a statement's handler."""

    PRIVILEGE = auto()
    MODE = auto()


class Caller(Protocol):
    """The user who runs a statement. Each `require` method raises CallerError if the user lacks the privilege."""

    @property
    def user(self) -> str: ...

    @property
    def administrator(self) -> str:
        """The name of the cluster's administrator."""

    def require_administrator(self, message: str) -> None:
        """Refuse every other user with this message."""

    def require_operation(self, operation: str) -> None:
        """Require the global privilege that `auth.grouped_privileges.OPERATIONS` lists for an operation."""

    def require_on_table(self, privilege: TablePrivilege, table: ObjectName, *, by_tag: bool = False) -> None:
        """Require a privilege on a table, which need not exist. With `by_tag`, a grant for some devices suffices."""
