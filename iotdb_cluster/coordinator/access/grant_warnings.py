"""Warns when a GRANT or REVOKE leaves a user with other devices than its author probably intended.

A warning quotes no other grant's condition and names no member of a role, because a customer can be the grantor.
"""

from __future__ import annotations

from itertools import product
from typing import TypeAlias

from iotdb_cluster.auth.table_privileges import GrantScope, TablePrivilege
from iotdb_cluster.auth.tag_conditions import split, tags_of
from iotdb_cluster.meta import MetaState
from iotdb_cluster.runtime.turns import next_turn
from iotdb_cluster.tables.grant_coverage import missing_tags
from iotdb_cluster.tables.statements import Grant

_Privileges: TypeAlias = set[tuple[TablePrivilege, GrantScope]]


def _unlimited(state: MetaState, name: str, is_role: bool) -> _Privileges:
    held = state.auth.table_grants(name, is_role)
    return {(privilege, scope) for _, grants in held for scope, privilege, _ in grants.rows()}


def _limited(state: MetaState, name: str, is_role: bool) -> _Privileges:
    held = state.auth.tag_grants(name, is_role).values()
    return {(grant.privilege, grant.scope) for grants in held for grant in grants.options}


def _lifted_limit(state: MetaState, unlimited: _Privileges, limited: _Privileges) -> str:
    """Describe an unlimited privilege that overlaps a limited one, or return an empty string."""
    for (privilege, scope), (limited_privilege, limited_scope) in product(sorted(unlimited), sorted(limited)):
        if privilege != limited_privilege:
            continue
        if scope.covers(limited_scope):
            return f"{privilege} on all devices of {limited_scope}"
        table = state.tables.get(*scope)
        is_view = table is not None and not table.is_base_table  # it may read the limited table
        if limited_scope.covers(scope) or (is_view and scope.database == limited_scope.database):
            return f"{privilege} on all devices of {scope}"
    return ""


def _unlimited_warning(subject: str, lifted: str) -> str:
    return lifted and f"Warning: {subject} {lifted}, because a grant without WHERE applies. See LIST PRIVILEGES."


def role_warning(state: MetaState, role: str, user: str) -> str:
    """Return a warning if a user's new role lifts a limit of their other grants, or the reverse."""
    unlimited = _unlimited(state, role, is_role=True)
    limited = _limited(state, role, is_role=True)
    lifted = _lifted_limit(state, unlimited, _limited(state, user, is_role=False) - limited)
    lifted = lifted or _lifted_limit(state, _unlimited(state, user, is_role=False) - unlimited, limited)
    return _unlimited_warning(f"{user} has", lifted)


def _holder_warning(state: MetaState, statement: Grant, name: str, is_role: bool, subject: str) -> str:
    """Compare a statement with the other grants of one user or role."""
    changed = {(privilege, statement.scope) for privilege in statement.privileges}
    if statement.condition and (lifted := _lifted_limit(state, _unlimited(state, name, is_role), changed)):
        return _unlimited_warning(f"{subject} still has", lifted)
    if statement.grant and not statement.condition:
        return _unlimited_warning(f"{subject} now has", _lifted_limit(state, changed, _limited(state, name, is_role)))
    if not statement.grant and not statement.option:
        for grants, privilege in product(state.auth.tag_grants(name, is_role).values(), statement.privileges):
            for grant in grants.on(privilege, statement.scope):
                if split(grant.condition, statement.condition)[0] is not None:
                    text = f"{subject} still has {privilege} on some of these devices through a grant on {grant.scope}"
                    return f"Warning: {text}. See LIST PRIVILEGES."
    return ""


def _condition_warning(state: MetaState, statement: Grant) -> str:
    """Return a warning if a new condition looks like a typing error."""
    scope = statement.scope
    if any("current_user" in map(str.lower, test.values) for test in statement.condition):
        return "Warning: 'current_user' in quotes is a string, not the user's name."
    if scope.table and state.tables.get(*scope) is None:
        return f"Warning: the table {scope} does not exist yet. For a database, write ON DATABASE."
    if scope.database and state.tables.database(scope.database) is None:
        return f"Warning: the database {scope.database} does not exist yet."
    tables = [] if scope.table else state.tables.tables(scope.database)
    if tables and all(missing_tags(table, statement.condition) for table in tables):
        return f"Warning: no table of {scope.database} has the tags {', '.join(tags_of(statement.condition))} yet."
    return ""


async def grant_warning(state: MetaState, statement: Grant) -> str:
    """Return a warning about a GRANT or REVOKE that has been applied, or an empty string."""
    if not statement.condition and not state.auth.has_tag_grants:
        return ""
    name = statement.name
    if warning := _holder_warning(state, statement, name, statement.is_role, subject=name):
        return warning
    if statement.is_role and name in state.auth.roles():  # it may have been dropped since
        for user in state.auth.users_of(name):
            if warning := _holder_warning(state, statement, user, is_role=False, subject=f"a member of {name}"):
                return warning
            await next_turn()  # a role can have an account for each device
    return _condition_warning(state, statement) if statement.grant and statement.condition else ""
