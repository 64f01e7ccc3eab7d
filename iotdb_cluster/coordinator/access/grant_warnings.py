"""Warns when a statement leaves a user with other devices than its author probably intended.

A warning quotes no other grant's condition and names no member of a role, because a customer can be the grantor.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.auth.tag_conditions import split, tags_of
from iotdb_cluster.auth.tag_grants import TagGrant
from iotdb_cluster.coordinator.access.grant_reach import GrantReach, as_user, held_grants
from iotdb_cluster.meta import MetaState
from iotdb_cluster.rpc.handler import Completion
from iotdb_cluster.runtime.turns import TurnBudget, next_turn
from iotdb_cluster.tables.grant_coverage import missing_tags
from iotdb_cluster.tables.statements import Grant

COMPARISONS_PER_TURN = 200  # of two grants, before other tasks run
VALUES_PER_COMPARISON = 100  # longer lists count as several comparisons
_SEE_LIST = "See LIST PRIVILEGES."


def completion_with(*warnings: str) -> Completion | None:
    """Return the result of a statement with those of the warnings that are not empty."""
    return Completion(" ".join(filter(None, warnings))) if any(warnings) else None


def _lifted_limit(reach: GrantReach, grants: Sequence[TagGrant], others: Sequence[TagGrant]) -> str:
    """Describe one of the grants that has no condition and overlaps a limited one of the others, or return ""."""
    limited = {(other.privilege, other.scope): other for other in others if other.condition}
    for grant, other in product([grant for grant in grants if not grant.condition], limited.values()):
        if (scope := reach.scope_reaching(grant, other)) is not None:
            return f"{grant.privilege} on all devices of {scope}"
    return ""


def _unlimited_warning(subject: str, lifted: str) -> str:
    advice = "To limit it, revoke that grant and use WHERE; for a view with a query, on its database."
    return lifted and f"Warning: {subject} {lifted}, because a grant without WHERE applies. {advice} {_SEE_LIST}"


def role_warning(state: MetaState, role: str, user: str) -> str:
    """Return a warning if a user's new role lifts a limit of their other grants, or the reverse."""
    reach = GrantReach(state)
    added = held_grants(state.auth, role, is_role=True)
    others = sorted(set(held_grants(state.auth, user, is_role=False)) - set(added))
    return _unlimited_warning(f"{user} has", _lifted_limit(reach, added, others) or _lifted_limit(reach, others, added))


async def view_warning(state: MetaState, view: ObjectName) -> str:
    """Return a warning if an existing grant shows all of a new view to a user who is limited on its sources."""
    auth = state.auth
    if not (auth.has_tag_grants and auth.is_granted_to_anyone(TablePrivilege.SELECT, view)):
        return ""
    reach = GrantReach(state)
    whole_view = [TagGrant(view, TablePrivilege.SELECT, ())]
    turn = TurnBudget(COMPARISONS_PER_TURN)
    for user in auth.users():
        held = held_grants(auth, user, is_role=False) if auth.permits_table(user, TablePrivilege.SELECT, view) else []
        if lifted := _lifted_limit(reach, whole_view, held):
            return _unlimited_warning("a user with grants by tag has", lifted)
        await turn.spend(1 + len(held))
    return ""


async def _remaining_access(
    reach: GrantReach, held: Sequence[TagGrant], revoked: Sequence[TagGrant], subject: str
) -> str:
    """Return a warning if one of the held grants reaches rows of a revoked one."""
    turn = TurnBudget(COMPARISONS_PER_TURN)
    for grant, other in product(held, revoked):
        if (scope := reach.scope_reaching(grant, other)) is not None:
            devices = "on some of these devices" if grant.condition else f"on all devices of {scope}"
            is_certain = not (grant.condition and other.condition) or split(grant.condition, other.condition)[0]
            verb = "still has" if is_certain else "may still have"
            return (
                f"Warning: {subject} {verb} {grant.privilege} {devices} through a grant on {grant.scope}. {_SEE_LIST}"
            )
        await turn.spend(_comparison_cost(grant, other))
    return ""


def _comparison_cost(left: TagGrant, right: TagGrant) -> int:
    return 1 + sum(len(test.values) for test in (*left.condition, *right.condition)) // VALUES_PER_COMPARISON


async def revoked_role_warning(state: MetaState, role: str, user: str) -> str:
    """Return a warning if a user who has lost a role still reaches rows that it grants."""
    held = [as_user(grant, user) for grant in held_grants(state.auth, user, is_role=False)]
    revoked = [as_user(grant, user) for grant in held_grants(state.auth, role, is_role=True)]
    return await _remaining_access(GrantReach(state), held, revoked, user)


async def _holder_warning(state: MetaState, reach: GrantReach, statement: Grant, name: str, is_role: bool) -> str:
    """Compare a statement with the other grants of its user or role, or of a member of that role."""
    subject = name if is_role == statement.is_role else f"a member of {statement.name}"
    changed = [TagGrant(statement.scope, privilege, statement.condition) for privilege in statement.privileges]
    held = held_grants(state.auth, name, is_role, only_options=statement.option and not statement.grant)
    if statement.grant and statement.condition:
        return _unlimited_warning(f"{subject} still has", _lifted_limit(reach, held, changed))
    if statement.grant:
        return _unlimited_warning(f"{subject} now has", _lifted_limit(reach, changed, held))
    if not is_role:
        held = [as_user(grant, name) for grant in held]
        changed = [as_user(grant, name) for grant in changed]
    return await _remaining_access(reach, held, changed, subject)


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

    # Views keep a renamed tag's old name, so a script with that name would seem to work.
    for table in tables:
        for tag in missing_tags(table, statement.condition):
            if tag in table.labels_by_earlier_name:
                return f"Warning: this does not cover a table whose tag {tag} was renamed. Grant by its new name too."
    return ""


async def grant_warning(state: MetaState, statement: Grant) -> str:
    """Return a warning about a GRANT or REVOKE that has been applied, or an empty string."""
    if not statement.privileges or (statement.grant and not state.auth.has_tag_grants):
        return ""
    name = statement.name
    reach = GrantReach(state)
    if warning := await _holder_warning(state, reach, statement, name, statement.is_role):
        return warning
    if statement.is_role and name in state.auth.roles():  # it may have been dropped since
        for user in state.auth.users_of(name):
            if warning := await _holder_warning(state, reach, statement, user, is_role=False):
                return warning
            await next_turn()  # a role can have an account for each device
    return _condition_warning(state, statement) if statement.grant and statement.condition else ""
