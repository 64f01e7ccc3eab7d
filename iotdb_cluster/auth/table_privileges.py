"""Privileges on the databases and tables of the table model. They are independent of the privileges on paths."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from enum import StrEnum
from typing import Any, NamedTuple

from iotdb_cluster.auth.grant_sizes import text_bytes
from iotdb_cluster.common import sql_names


class TablePrivilege(StrEnum):
    """A privilege on a table or on a database of the table model."""

    CREATE = "CREATE"
    DROP = "DROP"
    ALTER = "ALTER"
    SELECT = "SELECT"
    INSERT = "INSERT"  # also allows UPDATE of attributes and, with SELECT or DELETE, of fields
    DELETE = "DELETE"


class ObjectName(NamedTuple):
    """The name of a table, a database (`table` is empty) or all databases (both are). It need not exist."""

    database: str = ""
    table: str = ""

    def __str__(self) -> str:
        return f"{self.database or '*'}.{self.table or '*'}"

    @property
    def sql_name(self) -> str:
        """The name with the quotes that a statement needs."""
        return ".".join(sql_names.sql_name(part) if part else "*" for part in self)

    def covers(self, other: ObjectName) -> bool:
        return self.database in ("", other.database) and self.table in ("", other.table)


class TableGrants:
    """The table privileges granted to one user or role."""

    def __init__(self) -> None:
        self._scopes: dict[tuple[str, str], dict[TablePrivilege, bool]] = {}  # the value is the grant option
        self.size_bytes = 0

    def __bool__(self) -> bool:
        return bool(self._scopes)

    def allows(self, privilege: TablePrivilege, scope: ObjectName, *, to_grant: bool = False) -> bool:
        for key in (scope, (scope.database, ""), ("", "")):
            option = self._scopes.get(key, {}).get(privilege)
            if option or (option is not None and not to_grant):
                return True
        return False

    def touches(self, scope: ObjectName) -> bool:
        """Return whether any privilege is granted on this scope, on one that covers it, or on one within it."""
        if any(key in self._scopes for key in (scope, (scope.database, ""), ("", ""))):
            return True
        # The copy is for catalog queries, which call this on a worker thread.
        return not scope.table and any(database == scope.database for database, _ in list(self._scopes))

    def option_of(self, privilege: TablePrivilege, scope: ObjectName) -> bool | None:
        """Return whether the grant on exactly this scope has the grant option, or None if there is none."""
        return self._scopes.get(scope, {}).get(privilege)

    def scopes_within(self, privilege: TablePrivilege, scope: ObjectName) -> list[ObjectName]:
        """Return the scopes within a scope on which the privilege is granted."""
        keys = [scope] if scope.table else [key for key in self._scopes if scope.database in ("", key[0])]
        return [ObjectName(*key) for key in keys if privilege in self._scopes.get(key, ())]

    def store(self, privilege: TablePrivilege, scope: ObjectName, option: bool | None) -> None:
        """Set the grant on exactly this scope, or remove it if `option` is None."""
        if scope not in self._scopes:
            self.size_bytes += text_bytes(scope)
        granted = self._scopes.setdefault((scope.database, scope.table), {})
        if option is not None:
            granted[privilege] = option
            return
        granted.pop(privilege, None)
        if not granted:
            del self._scopes[scope]
            self.size_bytes -= text_bytes(scope)

    def rows(self) -> Iterator[tuple[ObjectName, TablePrivilege, bool]]:
        """Yield (scope, privilege, grant option) in a fixed order."""
        for key, granted in sorted(self._scopes.items()):
            yield from ((ObjectName(*key), name, granted[name]) for name in TablePrivilege if name in granted)

    def dump(self) -> list[Any]:
        return [[*scope, privilege.value, option] for scope, privilege, option in self.rows()]

    @classmethod
    def load(cls, dumped: Iterable[Any]) -> TableGrants:
        grants = cls()
        for database, table, privilege, option in dumped:
            grants.store(TablePrivilege(privilege), ObjectName(database, table), option)
        return grants
