"""Compares table grants by the rows that they reach, also through views and renamed tags."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property

from iotdb_cluster.auth import AuthState
from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.auth.tag_conditions import TagCondition, for_user
from iotdb_cluster.auth.tag_grants import TagGrant
from iotdb_cluster.common.cache import Memo
from iotdb_cluster.meta import MetaState
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.grant_coverage import covers, missing_tags


def held_grants(auth: AuthState, name: str, is_role: bool, *, only_options: bool = False) -> list[TagGrant]:
    """Return the grants of a role, or of a user and their roles. Those without WHERE have an empty condition."""
    held = [
        (TagGrant(scope, privilege, ()), option)
        for _, grants in auth.table_grants(name, is_role)
        for scope, privilege, option in grants.rows()
    ]
    held += [item for grants in auth.tag_grants(name, is_role).values() for item in grants.options.items()]
    return [grant for grant, option in held if option or not only_options]


def as_user(grant: TagGrant, user: str) -> TagGrant:
    return grant._replace(condition=for_user(grant.condition, user))


def scope_of(table: Table) -> ObjectName:
    return ObjectName(table.database, table.name)


def common_scope(left: ObjectName, right: ObjectName) -> ObjectName | None:
    return right if left.covers(right) else left if right.covers(left) else None


def _are_disjoint(left: TagCondition, right: TagCondition) -> bool:
    tests = {test.tag: test for test in left}
    return any(test.tag in tests and test.choices.isdisjoint(tests[test.tag].choices) for test in right)


def _may_reveal(grant: TagGrant, view: Table, condition: TagCondition) -> bool:
    """Return whether a grant may show, in a view of its scope, values of the source rows that meet a condition."""
    if view.private_tags is not None and not covers(grant, view):
        return False
    return not _are_disjoint(
        tuple(test for test in grant.condition_in(view.id) if view.are_private([test.tag])), condition
    )


class GrantReach:
    """Compares the grants of one statement. It caches the sources of views, so it must not outlive the statement."""

    def __init__(self, state: MetaState) -> None:
        self._catalog = state.tables
        self._readers = Memo(self._readers_of)

    @cached_property
    def _views(self) -> list[Table]:
        return [*self._catalog.derived_tables(), *self._catalog.saved_queries()]

    @cached_property
    def _tables(self) -> dict[int, Table]:
        return {table.id: table for table in self._catalog.all_tables()}

    def _readers_of(self, scope: ObjectName) -> list[Table]:
        """Return the views that read a table within a scope, directly or through other views."""
        if not self._views:
            return []
        tables = self._catalog.tables(scope.database) if scope.database else self._catalog.all_tables()
        ids = {table.id for table in tables if scope.covers(scope_of(table))}
        readers: dict[int, Table] = {}
        while added := {view.id: view for view in self._views if view.id not in readers and view.source_ids & ids}:
            readers |= added
            ids = set(added)
        return list(readers.values())

    def scope_reaching(self, grant: TagGrant, other: TagGrant) -> ObjectName | None:
        """Return a scope in which `grant` may reach rows of `other` with the same privilege, or None."""
        if grant.privilege != other.privilege:
            return None
        scope = common_scope(grant.scope, other.scope)
        if scope is not None and not all(_are_disjoint(*pair) for pair in self.condition_pairs(grant, other, scope)):
            return scope
        if grant.privilege is TablePrivilege.SELECT:
            for view in self._readers[other.scope]:
                if scope is not None and view.private_tags is None:  # the conditions have been compared
                    continue
                is_shared = not grant.condition or view.query is None  # otherwise the grants on its sources apply
                is_reached = is_shared and grant.scope.covers(scope_of(view))
                if is_reached and _may_reveal(grant, view, other.condition):
                    return scope_of(view)
        return None

    def condition_pairs(
        self, left: TagGrant, right: TagGrant, scope: ObjectName
    ) -> Iterator[tuple[TagCondition, TagCondition]]:
        """Yield both conditions with the names that their tags have in the tables of a scope."""
        if (table := self._catalog.get(*scope)) is not None:
            yield left.condition_in(table.id), right.condition_in(table.id)
            return
        yield left.condition, right.condition
        for table_id, _ in (*left.renamed, *right.renamed):
            pair = left.condition_in(table_id), right.condition_in(table_id)
            table = self._tables.get(table_id)
            if table is not None and not missing_tags(table, (*pair[0], *pair[1])):
                yield pair
