"""The objects that the user of a PostgreSQL session may see. All catalog rows and system functions are based on it."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Sequence
from functools import cached_property
from typing import NamedTuple, Protocol

from iotdb_cluster.auth.state import AuthState
from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.common.postgres.queries import PostgresSession
from iotdb_cluster.tables.catalog import INFORMATION_SCHEMA, Database, Table
from iotdb_cluster.tables.grant_coverage import covers
from iotdb_cluster.tables.pg_catalog.identifiers import identifiers_in
from iotdb_cluster.tables.pg_catalog.relations import (
    PG_CATALOG,
    PUBLIC,
    SCHEMA_OIDS,
    SYSTEM_RELATIONS,
    CatalogRelation,
    user_relation,
)
from iotdb_cluster.tables.spellings import stored_name

ADMINISTRATOR_OID = 10
FIRST_HASHED_OID = 1 << 30  # above the OIDs of tables, and below 2^31 for clients that read OIDs as int4


class VisibleTables(Protocol):
    """The databases and tables on which one user has some privilege."""

    def databases(self) -> Sequence[Database]: ...

    def tables(self, database: str) -> Sequence[Table]: ...


class CatalogRole(NamedTuple):
    """A user or a role, which share one namespace in PostgreSQL."""

    oid: int
    name: str
    is_user: bool


def _hashed_oids(names: Iterable[str]) -> dict[str, int]:
    """Return distinct OIDs for objects that have no id. Unless two hashes collide, each depends only on the name."""
    names_by_oid: dict[int, str] = {}
    for name in sorted(names):
        oid = FIRST_HASHED_OID + zlib.crc32(name.encode()) % (FIRST_HASHED_OID // 2)
        while oid in names_by_oid:
            oid += 1
        names_by_oid[oid] = name
    return {name: oid for oid, name in names_by_oid.items()}


class SessionCatalog:
    """One query's view of the catalog. Each list is read at its first use, so all references in the query agree."""

    def __init__(self, session: PostgresSession, visible: VisibleTables, auth: AuthState) -> None:
        self.session = session
        self.owner = auth.administrator  # objects have no owner of their own
        self._visible, self._auth = visible, auth

    @property
    def transaction_id(self) -> int:
        """A number that grows with time. It is the xmin of every row, so tools that track changes read all again."""
        return (self.session.transaction_start_ms or 0) // 1000 % (1 << 32)

    @cached_property
    def database_oids(self) -> dict[str, int]:
        names = {database.name for database in self._visible.databases()} - {INFORMATION_SCHEMA}
        return _hashed_oids({*names, self.session.database})

    @cached_property
    def user_relations(self) -> dict[str, CatalogRelation]:
        tables = self._visible.tables(self.session.database)
        return {table.name: user_relation(table) for table in tables if not table.is_system}

    @cached_property
    def relations(self) -> dict[int, CatalogRelation]:
        return {relation.oid: relation for relation in (*self.user_relations.values(), *SYSTEM_RELATIONS.values())}

    @cached_property
    def roles(self) -> dict[str, CatalogRole]:
        """The users and roles that LIST USER and LIST ROLE would show, the session's own, and the administrator."""
        auth, user = self._auth, self.session.user
        users = set(auth.users()) if auth.permits(user, "LIST_USER") else {user, self.owner}
        roles = auth.roles() if auth.permits(user, "LIST_ROLE") else auth.roles_of(user)
        oids = _hashed_oids({*users, *roles}) | {self.owner: ADMINISTRATOR_OID}
        return {name: CatalogRole(oid, name, name in users) for name, oid in oids.items()}

    def roles_of(self, member: CatalogRole) -> list[CatalogRole]:
        names = self._auth.roles_of(member.name) if member.is_user else ()
        return [self.roles[name] for name in names if name in self.roles]

    def has_privilege(self, role: CatalogRole, privilege: TablePrivilege, scope: ObjectName, *, to_grant: bool) -> bool:
        """Return whether a role has a privilege, at least for some devices. Tools hide tables without one."""
        holder = role.name, not role.is_user
        if role.name == self.owner or any(
            grants.allows(privilege, scope, to_grant=to_grant) for _, grants in self._auth.table_grants(*holder)
        ):
            return True
        if (relation := self.user_relations.get(scope.table)) is None or (table := relation.table) is None:
            return False
        return any(
            table.query is not None or covers(grant, table)
            for grants in self._auth.tag_grants(*holder).values()
            for grant in grants.on(privilege, scope)
            if grants.options[grant] or not to_grant
        )

    def may_connect(self, role: CatalogRole, database: str) -> bool:
        by_tag = any(grants.touches(database) for grants in self._auth.tag_grants(role.name).values())
        return role.is_user and (by_tag or self._auth.sees_table(role.name, ObjectName(database)))

    @cached_property
    def search_path(self) -> tuple[str, ...]:
        """The existing schemas that the setting search_path names."""
        names = identifiers_in(self.session.settings.get("search_path", PUBLIC))
        return tuple(name for name in dict.fromkeys(names) if name in SCHEMA_OIDS)

    @property
    def searched_schemas(self) -> tuple[str, ...]:
        return self.search_path if PG_CATALOG in self.search_path else (PG_CATALOG, *self.search_path)

    def find_relation(self, schema: str | None, name: str) -> CatalogRelation | None:
        """Return a visible relation by name. Without a schema, use the search path."""
        for candidate in self.searched_schemas if schema is None else (schema,):
            relation = self._user_relation(name) if candidate == PUBLIC else SYSTEM_RELATIONS.get((candidate, name))
            if relation is not None:
                return relation
        return None

    def _user_relation(self, name: str) -> CatalogRelation | None:
        tables = (relation.table for relation in self.user_relations.values() if relation.table is not None)
        return self.user_relations.get(stored_name(name, tables))
