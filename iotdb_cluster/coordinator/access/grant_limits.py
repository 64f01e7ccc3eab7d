"""Refuses a statement after which a grant by tag would not limit its holder, because one without WHERE also applies.

An error quotes no other grant's condition and names no member of a role, because a customer can be the grantor.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.auth.tag_grants import TagGrant
from iotdb_cluster.coordinator.access.grant_reach import GrantReach, held_grants, scope_of
from iotdb_cluster.meta import MetaState
from iotdb_cluster.runtime.turns import TurnBudget, next_turn
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.changes import DefineDerivedTable, DefineView
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.grant_coverage import missing_tags
from iotdb_cluster.tables.statements import Grant

USERS_PER_TURN = 200


def _is_lookup_table(table: Table | None, limited: TagGrant) -> bool:
    """Return whether a table has rows of its own that no grant with this condition can cover."""
    return table is not None and not table.source_ids and bool(missing_tags(table, limited.condition_in(table.id)))


def _check_added(
    state: MetaState, reach: GrantReach, subject: str, added: Sequence[TagGrant], held: Sequence[TagGrant]
) -> None:
    """Raise CallerError if an added and a held grant overlap, and only one of them has a condition."""
    present = set(held)
    added = [grant for grant in added if grant not in present]
    for grants, others in (added, held), (held, added):
        limited = {(other.privilege, other.scope): other for other in others if other.condition}
        for grant, other in product([grant for grant in grants if not grant.condition], limited.values()):
            scope = reach.scope_reaching(grant, other)
            if scope is not None and not _is_lookup_table(state.tables.get(*scope), other):
                raise semantic_error(
                    f"nothing was granted, because {subject} would have {grant.privilege} on all devices of {scope}: "
                    "a grant without WHERE lifts the limit of one with WHERE. Revoke one of them (see LIST "
                    "PRIVILEGES), or use WHERE in both; for a view with a query, on its database. To allow all "
                    "devices, end the statement with FORCE"
                )


async def check_grant(state: MetaState, statement: Grant) -> None:
    """Raise CallerError if a GRANT would lift a limit of its user, its role or a member, or have its own lifted."""
    auth, name = state.auth, statement.name
    exists = name in auth.roles() if statement.is_role else auth.password_of(name) is not None
    if not exists or not (statement.condition or auth.has_tag_grants):
        return
    reach = GrantReach(state)
    added = [TagGrant(statement.scope, privilege, statement.condition) for privilege in statement.privileges]
    _check_added(state, reach, name, added, held_grants(auth, name, statement.is_role))
    for user in list(auth.users_of(name)) if statement.is_role else ():
        if auth.password_of(user) is not None:  # it may have been dropped in an earlier turn
            _check_added(state, reach, f"a member of {name}", added, held_grants(auth, user, is_role=False))
        await next_turn()  # a role can have an account for each device


def check_role(state: MetaState, role: str, user: str) -> None:
    """Raise CallerError if a user's new role would lift a limit of their other grants, or the reverse."""
    auth = state.auth
    if auth.has_tag_grants and role in auth.roles() and auth.password_of(user) is not None:
        added = held_grants(auth, role, is_role=True)
        _check_added(state, GrantReach(state), user, added, held_grants(auth, user, is_role=False))


async def check_new_view(state: MetaState, change: DefineView | DefineDerivedTable) -> None:
    """Raise CallerError if an existing grant would show all of a view to a user who is limited on a new source."""
    auth, view, select = state.auth, ObjectName(change.database, change.table), TablePrivilege.SELECT
    old = state.tables.get(*view)
    is_defined = old is None or (change.replace and not change.if_not_exists)
    if not (is_defined and auth.has_tag_grants and auth.is_granted_to_anyone(select, view)):
        return
    if isinstance(change, DefineView):
        owner, source_ids = change.query.owner, {source.table_id for source in change.query.sources}
    else:
        owner, source_ids = change.derivation.owner, change.derivation.source_ids
    source_ids -= set() if old is None else old.source_ids
    sources = [scope_of(table) for table in state.tables.all_tables() if table.id in source_ids]
    # The view of a limited owner has only that owner's devices.
    sources = [source for source in sources if owner is None or auth.permits_table(owner, select, source)]

    reach, turn = GrantReach(state), TurnBudget(USERS_PER_TURN)
    for user in list(auth.users()):
        held = held_grants(auth, user, is_role=False) if auth.permits_table(user, select, view) else []
        limited = [grant for grant in held if grant.condition]
        for source, other in product(sources, limited):
            is_limited = not auth.permits_table(user, select, source)
            if is_limited and reach.scope_reaching(TagGrant(source, select, ()), other) is not None:
                raise semantic_error(
                    f"'{view}' was not defined, because a user who may read only some devices of {source} would read "
                    "all of it through a grant without WHERE. Create it in another database, or first revoke that "
                    "grant (see LIST PRIVILEGES). Then grant it with WHERE or, to share all of it, with FORCE"
                )
        await turn.spend(1 + len(held))
