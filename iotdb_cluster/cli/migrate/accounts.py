"""Copies users, roles and their grants. A new user gets a random password that is not kept."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from contextlib import closing
from typing import Any, NamedTuple

from iotdb_cluster.cli.client.connection import RequestRefused, ServerConnection
from iotdb_cluster.cli.migrate.batches import MigrationEndpoints
from iotdb_cluster.cli.migrate.servers import MigrationSession, first_cell
from iotdb_cluster.cli.migrate.state import MigrationStateFile
from iotdb_cluster.cli.tsfile.paths import split_nodes
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.common.sql_names import backquoted, tree_name
from iotdb_cluster.dialects import Dialect, with_numbered_privileges
from iotdb_cluster.tables.parsing.rules import GLOBAL_PRIVILEGES

USER, ROLE = "USER", "ROLE"
_SYNTAX_ERROR = 700
# Privileges of IoTDB 1.0 to 1.2 under their names in 0.13.
_RENAMED = {"CREATE_DATABASE": "SET_STORAGE_GROUP", "DELETE_DATABASE": "DELETE_STORAGE_GROUP"}


class _Grant(NamedTuple):
    """One privilege of a user or role on a scope. `is_legacy` marks the privileges of releases before 1.3."""

    privilege: str
    scope: str
    can_grant: bool
    is_legacy: bool


def _name(row: dict[str, Any]) -> str:
    return str(row.get("user") or row.get("role") or first_cell(row))


def _identifier(server: MigrationSession, name: str) -> str:
    return backquoted(name) if server.dialect.backquoted_names else name


def _list_grants(server: MigrationSession, kind: str, name: str, tables: bool = False) -> set[_Grant]:
    """Return an account's own grants, without those of its roles."""
    holder = _identifier(server, name)
    queries = [f"LIST {kind} PRIVILEGES {holder}"]
    if server.dialect.grouped_privileges:
        queries = [f"LIST PRIVILEGES OF {kind} {holder}", f"LIST PRIVILEGES {kind} {holder}"]
    if tables:
        queries = [f"LIST PRIVILEGES OF {kind} {quote_name(name)}"]
    grants = set()
    for row in server.fetch_all(*queries):
        if (kind == USER and row.get("role")) or row.get("privileges") == "NOTIFY":  # receivers are not migrated
            continue
        if "grantoption" in row:
            scope = row.get("path") or row.get("scope") or "root.**"
            can_grant = str(row["grantoption"]).lower() == "true"
            # The target lists SYSTEM and SECURITY by their members, and the grants of both servers are compared.
            members = GLOBAL_PRIVILEGES.get(row["privileges"], [row["privileges"]])
            grants |= {_Grant(member, scope, can_grant, False) for member in members}
        else:
            path, _, privileges = row["privilege"].rpartition(" :")
            grants |= {
                _Grant(_RENAMED.get(privilege, privilege), path, False, True) for privilege in privileges.split()
            }
    return grants


def _pattern(server: MigrationSession, path: str) -> str:
    return ".".join(node if node in ("root", "*", "**") else server.quote_node(node) for node in split_nodes(path))


class AccountCopier:
    """Copies users, roles and grants from the source to the target.

    `connect` opens a target session in a given dialect, because legacy privileges can be granted only in an old one.
    """

    def __init__(
        self,
        tree: MigrationEndpoints,
        tables: MigrationEndpoints | None,
        connect: Callable[[Dialect], ServerConnection],
        state: MigrationStateFile,
    ) -> None:
        source, reader, self._target = tree
        self._source, self._reader, self._tables, self._state = source, reader, tables, state
        dialect = with_numbered_privileges(source.dialect)
        self._legacy = MigrationSession(reader.title, lambda: connect(dialect), dialect, is_source=False)

    def run(self, dry_run: bool) -> None:
        with closing(self._legacy):
            try:
                roles = self._copy_all(ROLE, set(), dry_run)
                self._copy_all(USER, roles, dry_run)
            except RequestRefused as error:
                self._state.error(f"users and roles: {error}")

    def _copy_all(self, kind: str, usable_roles: set[str], dry_run: bool) -> set[str]:
        """Copy all users or all roles, and return the names of those that have the same grants on both servers."""
        existing, equal = set(map(_name, self._reader.fetch_all(f"LIST {kind}"))), set()
        for name in map(_name, self._source.fetch_all(f"LIST {kind}")):
            title = f"{kind.lower()} {name}"
            is_migrated = self._state.count("SELECT 1 FROM accounts WHERE kind = ? AND name = ?", kind, name)
            try:
                if name in existing and not is_migrated:
                    if kind == ROLE and self._has_same_grants(name):
                        equal.add(name)
                    else:
                        self._state.note(f"{title}: it exists on the target and was left unchanged")
                    continue
                if kind == USER:
                    user = tree_name(name)
                    self._state.note(f"password of {title}: to unlock it, run ALTER USER {user} SET PASSWORD '...'")
                if not dry_run:
                    self._copy(kind, name, name in existing, usable_roles)
                equal.add(name)
            except RequestRefused as error:
                self._state.error(f"{title}: {error}")
        return equal

    def _has_same_grants(self, role: str) -> bool:
        grants = _list_grants(self._source, ROLE, role)
        server = self._legacy if any(grant.is_legacy for grant in grants) else self._reader
        on_source, on_target = (self._table_grants(ROLE, role, source=side) for side in (True, False))
        return grants | on_source == _list_grants(server, ROLE, role) | on_target

    def _table_grants(self, kind: str, name: str, *, source: bool) -> set[_Grant]:
        if self._tables is None:
            return set()
        try:
            grants = _list_grants(self._tables.source if source else self._tables.reader, kind, name, tables=True)
        except RequestRefused as error:
            if error.code != _SYNTAX_ERROR:  # before 2.0.2, tables have no privileges
                raise
            return set()
        return {grant for grant in grants if split_nodes(grant.scope)[0] != "root"}

    def _copy(self, kind: str, name: str, exists: bool, usable_roles: set[str]) -> None:
        state, holder, title = self._state, backquoted(name), f"{kind.lower()} {name}"
        grants = _list_grants(self._source, kind, name) | self._table_grants(kind, name, source=True)
        state.db.execute("REPLACE INTO accounts VALUES (?, ?)", (kind, name))
        state.commit()  # so that a resumed run completes this account instead of treating it as pre-existing
        password = f" '{secrets.token_urlsafe(24)}'" if kind == USER else ""
        if not exists and (reason := self._target.execute(f"CREATE {kind} {holder}{password}")):
            state.error(f"{title}: {reason}")
            return
        for grant in sorted(grants):
            if (reason := self._grant(kind, name, grant)) and "already has" not in reason:
                state.error(f"{grant.privilege} on {grant.scope} for {title}: {reason}")
        if kind == ROLE:
            return
        query = f"ROLE OF USER {_identifier(self._source, name)}"
        for role in map(_name, self._source.fetch_all(f"LIST {query}", f"LIST ALL {query}")):
            reason = "the role is missing or has other grants on the target"
            if role in usable_roles:
                reason = self._target.execute(f"GRANT ROLE {backquoted(role)} TO {holder} FORCE")
            if reason and "already has" not in reason:
                state.error(f"role {role} for {title}: {reason}")

    def _grant(self, kind: str, name: str, grant: _Grant) -> str | None:
        if not grant.is_legacy:
            option = " WITH GRANT OPTION" * grant.can_grant
            if split_nodes(grant.scope)[0] != "root":
                if self._tables is None:
                    return "no tables are migrated"
                database, _, table = grant.scope.partition(".")
                scope = (
                    f"DATABASE {quote_name(database)}"
                    if table == "*"
                    else f"TABLE {quote_name(database)}.{quote_name(table)}"
                )
                scope = "ANY" if database == "*" else scope
                privilege, where, condition = grant.privilege.partition(" WHERE ")
                return self._tables.target.execute(
                    f"GRANT {privilege} ON {scope}{where}{condition} TO {kind} {quote_name(name)}{option} FORCE"
                )
            scope = _pattern(self._reader, grant.scope)
            return self._target.execute(f"GRANT {grant.privilege} ON {scope} TO {kind} {backquoted(name)}{option}")
        holder, scope = _identifier(self._legacy, name), _pattern(self._legacy, grant.scope)
        try:
            self._legacy.fetch_all(f"GRANT {kind} {holder} PRIVILEGES '{grant.privilege}' ON {scope}")
        except RequestRefused as error:
            return str(error)
        return None
