"""Decides which tags of a new materialized view or a restored table the existing grants must test.

A grant on a database keeps the old name of a renamed tag. In a table that is derived from the renamed one, that name
may belong to another tag, whose values would select other customers' rows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence

from iotdb_cluster.auth import AuthState
from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.auth.tag_conditions import split, tags_of
from iotdb_cluster.auth.tag_grants import ROW_PRIVILEGES, TagGrant, TagGrants
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.coordinator.access.grant_reach import scope_of
from iotdb_cluster.meta import MetaState
from iotdb_cluster.runtime.turns import TurnBudget
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.changes import GrantedTags
from iotdb_cluster.tables.errors import semantic_error

GRANTS_PER_TURN = 200
type _Names = tuple[str, ...]


def _grants_on(grants: TagGrants | None, scope: ObjectName) -> Iterator[TagGrant]:
    for privilege in ROW_PRIVILEGES:
        yield from () if grants is None else grants.on(privilege, scope)


async def _inherit(
    state: MetaState, scope: ObjectName, names_of: Callable[[tuple[bool, str], TagGrant], _Names | None], is_new: bool
) -> tuple[GrantedTags, ...]:
    """Collect the names that each grant on a table should test. Raises CallerError if `names_of` returns None."""
    bindings = []
    turn = TurnBudget(GRANTS_PER_TURN)
    for holder, grants in list(state.auth.own_tag_grants().items()):
        by_digest = {}
        for grant in _grants_on(grants, scope):
            table = state.tables.get(*scope)
            tested = tags_of(grant.condition if table is None else grant.condition_in(table.id))
            if (names := names_of(holder, grant)) != tested:
                if names is not None and is_new and not grant.scope.table:
                    by_digest[grant.digest] = names
                else:
                    raise semantic_error(
                        f"a grant tests {', '.join(tested)}, which may be another tag in {scope} and select other "
                        "customers' rows: revoke that grant first (see LIST PRIVILEGES), or give the tags of a view "
                        "the names that they have in its source"
                    )
            await turn.spend(len(grants.options))
        if by_digest:
            bindings.append(GrantedTags(scope.table, *holder, by_digest))
        await turn.spend()
    return tuple(bindings)


def _check_tag_names(state: MetaState, table: Table) -> None:
    """Raise a retryable CallerError if a tag has been renamed since. The grants already have its new name."""
    names = {tag.id: tag.name for tag in state.tables.current(table).tags}
    if any(names.get(tag.id) != tag.name for tag in table.tags):
        text = f"a tag of '{table.full_name}' was renamed during the statement: try again"
        raise CallerError(Status.STORAGE_GROUP_NOT_READY, text)


async def tags_of_view(
    state: MetaState, view: ObjectName, source: Table, copies: Mapping[str, str], joined: Sequence[Table] = ()
) -> tuple[GrantedTags, ...]:
    """Match grants with a materialized view. `copies` has its name for each tag of the source that it groups by."""
    source_tags = {tag.name for tag in source.tags}

    def name_in_view(granted: str, in_source: str) -> str | None:
        if granted != in_source:
            return copies.get(in_source, "" if granted in source_tags or granted in copies.values() else granted)
        is_other_tag = granted in source_tags and granted in copies.values() and copies.get(granted) != granted
        return None if is_other_tag else granted

    def names_of(holder: tuple[bool, str], grant: TagGrant) -> _Names | None:
        def tested_in(table: Table) -> _Names:
            _check_tag_names(state, table)
            own = grant
            if not grant.scope.covers(scope_of(table)):  # a view in another database has a grant of its own
                own = _same_grant(state.auth, holder, grant, table) or grant
            return tags_of(own.condition_in(table.id))

        tested = tested_in(source)
        namesakes = (table for table in joined if any(tag.name in tested for tag in table.tags))
        if not grant.scope.table and any(tested_in(table) != tested for table in namesakes):
            return ("",) * len(tested)  # after a rename, equal names in the join are not the same tag for this grant
        names = list(map(name_in_view, tags_of(grant.condition), tested))
        return None if None in names else tuple(name or "" for name in names)

    return await _inherit(state, view, names_of, is_new=state.tables.get(*view) is None)


async def tags_of_restored(state: MetaState, backup: AuthState, table: Table, database: str) -> tuple[GrantedTags, ...]:
    """Match the cluster's grants with a table of a backup that is restored into a database."""

    def names_of(holder: tuple[bool, str], grant: TagGrant) -> _Names | None:
        if (earlier := _same_grant(backup, holder, grant, table)) is not None:
            return tags_of(earlier.condition_in(table.id))
        values = sorted(test[1:] for test in grant.condition)
        for earlier in _grants_on(backup.own_tag_grants().get(holder), scope_of(table)):
            condition = earlier.condition_in(table.id)
            if sorted(test[1:] for test in condition) == values and tuple(sorted(condition)) != grant.condition:
                return None  # the same values were granted for other tags, so a later rename may have rewritten it
        return tags_of(grant.condition)

    return await _inherit(state, ObjectName(database, table.name), names_of, is_new=True)


def _same_grant(auth: AuthState, holder: tuple[bool, str], grant: TagGrant, table: Table) -> TagGrant | None:
    """Return a holder's grant on a table that names the same tags as `grant`, and has at least its values."""
    others = list(_grants_on(auth.own_tag_grants().get(holder), scope_of(table)))
    for other in sorted(others, key=lambda other: (other.scope, other.privilege) != (grant.scope, grant.privilege)):
        if tags_of(other.condition) == tags_of(grant.condition) and split(grant.condition, other.condition)[1] is None:
            return other
    return None
