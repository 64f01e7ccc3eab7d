"""Warns of what grants by tag reach in a view whose rows have the values of neighbors or of joined tables.

A warning names no other view and quotes no grant, because a customer can own the view.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.auth.tag_conditions import TagCondition, tags_of
from iotdb_cluster.auth.tag_grants import TagGrant
from iotdb_cluster.common.warning_text import WarningText, present
from iotdb_cluster.coordinator.access.grant_reach import scope_of
from iotdb_cluster.meta import MetaState
from iotdb_cluster.runtime.turns import TurnBudget
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.grant_coverage import covers

GRANTS_PER_TURN = 200
REVEALED = "values that are computed from other devices, or from joined rows, which the condition does not select"
_SHARED = WarningText(
    f"A grant with WHERE that names this, or a view or alert on it, reveals {REVEALED}. See LIST PRIVILEGES."
)
_UNCOVERED = WarningText(
    f"A grant with WHERE on a database no longer covers this, or a view or alert on it: it would reveal {REVEALED}. "
    "To share them, grant SELECT on each by name."
)


def sharing_warning(table: Table, condition: TagCondition) -> WarningText | None:
    """Return a warning for a new grant of SELECT that names a table."""
    if table.are_private(tags_of(condition)):
        return None
    return WarningText(f"the granted rows of {table.full_name} reveal {REVEALED}.")


def _is_sharing(grant: TagGrant, view: Table) -> bool:
    return covers(grant, view) and not view.are_private(tags_of(grant.condition_in(view.id)))


async def _any_grant(state: MetaState, views: Iterable[Table], test: Callable[[TagGrant, Table], bool]) -> bool:
    """Return whether a test holds for any of some views, and a grant of SELECT by tag whose scope has that view."""
    turn, holders = TurnBudget(GRANTS_PER_TURN), list(state.auth.own_tag_grants().values())
    for view in views:
        for grants in holders:
            own = list(grants.on(TablePrivilege.SELECT, scope_of(view)))
            if any(test(grant, view) for grant in own):
                return True
            await turn.spend(1 + len(own))
    return False


async def is_shared(state: MetaState, view: Table) -> bool:
    """Return whether a grant names a view, and tests a tag that is not private."""
    return view.private_tags is not None and await _any_grant(state, [view], _is_sharing)


async def definition_warnings(
    state: MetaState, scope: ObjectName, earlier_views: Sequence[Table]
) -> tuple[WarningText, ...]:
    """Return the warnings for a view or an alert that was just defined, given all derived tables from before that."""
    catalog = state.tables
    if (defined := catalog.get(*scope)) is None or defined.private_tags is None:
        return ()
    earlier = {view.id: view for view in earlier_views}
    views = {defined.id: defined}
    while readers := [
        view for view in catalog.derived_tables() if view.id not in views and view.source_ids & views.keys()
    ]:
        views |= {view.id: view for view in readers}

    def is_lost(grant: TagGrant, view: Table) -> bool:
        return view.id in earlier and covers(grant, earlier[view.id]) and not covers(grant, view)

    is_sharing = await _any_grant(state, views.values(), _is_sharing)
    has_lost = await _any_grant(state, views.values(), is_lost)
    return present(_SHARED if is_sharing else None, _UNCOVERED if has_lost else None)
