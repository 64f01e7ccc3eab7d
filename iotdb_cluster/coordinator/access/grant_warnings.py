"""Warns when a GRANT covers fewer devices than its author probably intended, or a REVOKE leaves access through another.

A warning quotes no other grant's condition and names no member of a role, because a customer can be the grantor.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product

from iotdb_cluster.auth.table_privileges import TablePrivilege
from iotdb_cluster.auth.tag_conditions import split, tags_of
from iotdb_cluster.auth.tag_grants import TagGrant
from iotdb_cluster.common.warning_text import WarningText, present
from iotdb_cluster.coordinator.access.grant_reach import GrantReach, as_user, held_grants
from iotdb_cluster.coordinator.access.shared_views import sharing_warning
from iotdb_cluster.meta import MetaState
from iotdb_cluster.rpc.clients.replies import EXECUTED
from iotdb_cluster.rpc.handler import Completion
from iotdb_cluster.runtime.turns import TurnBudget, next_turn
from iotdb_cluster.tables.grant_coverage import missing_tags
from iotdb_cluster.tables.statements import Grant

COMPARISONS_PER_TURN = 200  # of two grants, before other tasks run
VALUES_PER_COMPARISON = 100  # longer lists count as several comparisons
_SEE_LIST = "See LIST PRIVILEGES."


def completion_with(*warnings: WarningText | None) -> Completion | None:
    """Return the result of a statement with the given warnings, or None if there is none."""
    return Completion(EXECUTED, warnings=present(*warnings)) if any(warnings) else None


async def _remaining_access(
    reach: GrantReach, held: Sequence[TagGrant], revoked: Sequence[TagGrant], subject: str
) -> WarningText | None:
    """Return a warning if one of the held grants reaches rows of a revoked one."""
    turn = TurnBudget(COMPARISONS_PER_TURN)
    for grant, other in product(held, revoked):
        if (scope := reach.scope_reaching(grant, other)) is not None:
            devices = "on some of these devices" if grant.condition else f"on all devices of {scope}"
            is_certain = not (grant.condition and other.condition) or split(grant.condition, other.condition)[0]
            verb = "still has" if is_certain else "may still have"
            return WarningText(
                f"{subject} {verb} {grant.privilege} {devices} through a grant on {grant.scope}. {_SEE_LIST}"
            )
        await turn.spend(_comparison_cost(grant, other))
    return None


def _comparison_cost(left: TagGrant, right: TagGrant) -> int:
    return 1 + sum(len(test.values) for test in (*left.condition, *right.condition)) // VALUES_PER_COMPARISON


async def revoked_role_warning(state: MetaState, role: str, user: str) -> WarningText | None:
    """Return a warning if a user who has lost a role still reaches rows that it grants."""
    held = [as_user(grant, user) for grant in held_grants(state.auth, user, is_role=False)]
    revoked = [as_user(grant, user) for grant in held_grants(state.auth, role, is_role=True)]
    return await _remaining_access(GrantReach(state), held, revoked, user)


async def _holder_warning(
    state: MetaState, reach: GrantReach, statement: Grant, name: str, is_role: bool
) -> WarningText | None:
    """Compare a REVOKE with the other grants of its user or role, or of a member of that role."""
    subject = name if is_role == statement.is_role else f"a member of {statement.name}"
    changed = [TagGrant(statement.scope, privilege, statement.condition) for privilege in statement.privileges]
    held = held_grants(state.auth, name, is_role, only_options=statement.option)
    if not is_role:
        held = [as_user(grant, name) for grant in held]
        changed = [as_user(grant, name) for grant in changed]
    return await _remaining_access(reach, held, changed, subject)


def _condition_warning(state: MetaState, statement: Grant) -> WarningText | None:
    """Return a warning if a new condition looks like a typing error."""
    scope = statement.scope
    if any("current_user" in map(str.lower, test.values) for test in statement.condition):
        return WarningText("'current_user' in quotes is a string, not the user's name.")
    if scope.table and state.tables.get(*scope) is None:
        return WarningText(f"the table {scope} does not exist yet. For a database, write ON DATABASE.")
    if scope.database and state.tables.database(scope.database) is None:
        return WarningText(f"the database {scope.database} does not exist yet.")
    tables = [] if scope.table else state.tables.tables(scope.database)
    if tables and all(missing_tags(table, statement.condition) for table in tables):
        return WarningText(f"no table of {scope.database} has the tags {', '.join(tags_of(statement.condition))} yet.")

    # Views keep a renamed tag's old name, so a script with that name would seem to work.
    for table in tables:
        for tag in missing_tags(table, statement.condition):
            if tag in table.labels_by_earlier_name:
                return WarningText(
                    f"this does not cover a table whose tag {tag} was renamed. Grant by its new name too."
                )
    return None


async def grant_warning(state: MetaState, statement: Grant) -> WarningText | None:
    """Return a warning about a GRANT or REVOKE that has been applied."""
    if statement.grant:
        if not statement.condition:
            return None
        table = state.tables.get(*statement.scope) if TablePrivilege.SELECT in statement.privileges else None
        return (table and sharing_warning(table, statement.condition)) or _condition_warning(state, statement)
    if not statement.privileges:
        return None
    name = statement.name
    reach = GrantReach(state)
    if warning := await _holder_warning(state, reach, statement, name, statement.is_role):
        return warning
    if statement.is_role and name in state.auth.roles():  # it may have been dropped since
        for user in state.auth.users_of(name):
            if warning := await _holder_warning(state, reach, statement, user, is_role=False):
                return warning
            await next_turn()  # a role can have an account for each device
    return None
