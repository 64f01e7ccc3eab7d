"""Compares who could read a database before a statement with who can now; see docs/design/undo.md."""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Set
from itertools import product
from typing import NamedTuple

from iotdb_cluster.auth.grantors import Holder
from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.auth.tag_conditions import condition_text
from iotdb_cluster.common.cache import Memo
from iotdb_cluster.common.sql_names import sql_name, tree_name
from iotdb_cluster.coordinator.access.reaches import (
    EVERYTHING,
    Exposure,
    Reach,
    TableNames,
    charted_series,
    intersections,
    views_over,
)
from iotdb_cluster.meta import MetaState
from iotdb_cluster.meta import access_history as facts
from iotdb_cluster.meta.access_history import Fact, PathRead, ScreenLink, TableRead
from iotdb_cluster.meta.links import is_linked
from iotdb_cluster.runtime.turns import TurnBudget
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.charts.definition import parse_chart

GRANTS_PER_TURN = 100
CONDITION_CHARS_MAX = 300  # a REVOKE with a longer condition is shown without it
VIEW_CHAINS_MAX = 1_000  # over one table; a view in further chains counts as showing all its rows


class HeldRead(NamedTuple):
    """A grant to read, with the user or role that it was given to."""

    holder: Holder
    fact: TableRead | PathRead

    @property
    def revocation(self) -> str:
        """The statement that revokes it."""
        holder = f"{'ROLE' if self.holder[0] else 'USER'} {tree_name(self.holder[1])}"
        if isinstance(self.fact, PathRead):
            return f"REVOKE {self.fact.privilege} ON {self.fact.scope} FROM {holder}"
        (database, table), condition = self.fact.grant.scope, condition_text(self.fact.grant.condition)
        scope = sql_name(database, table) if table else f"DATABASE {sql_name(database)}" if database else "ANY"
        where = f" WHERE {condition}" if 0 < len(condition) <= CONDITION_CHARS_MAX else ""
        return f"REVOKE SELECT ON {scope}{where} FROM {holder}"


class Gain(NamedTuple):
    """Paths that a reader can reach now. It could read them before the statement only if they are in `earlier`.

    The statement `remedy` takes the access away. If that revokes a role, `role_remedy` does so for all its members.
    """

    reader: str
    reach: Reach
    earlier: Sequence[Reach]
    remedy: str
    role_remedy: str = ""


class _UserReads(NamedTuple):
    """The grants of a user, including those of its roles, now and before the statement."""

    present: Sequence[HeldRead]
    earlier: Set[HeldRead]
    earlier_roles: Set[str]


class _Route(NamedTuple):
    """An exposure with its present names. `earlier` are those before the statement, unless it had another query."""

    exposure: Exposure
    names: TableNames
    earlier: TableNames | None

    @property
    def is_unchanged(self) -> bool:
        return self.names == self.earlier

    def granted_earlier(self, read: HeldRead, user: str) -> list[Reach]:
        if self.earlier is None or not isinstance(read.fact, TableRead):
            return []
        return [reach for reach in self.exposure.granted(read.fact.grant, user, self.earlier) if reach.is_exact]


def _new_reaches(present: Sequence[Reach], earlier: Sequence[Reach]) -> Iterator[Reach]:
    return (reach for reach in present if not any(old.includes(reach) for old in earlier))


class AccessComparison:
    """Finds the gains of access since the statement with the record id `undo`, once the `revived` tables are back."""

    def __init__(self, state: MetaState, undo: int, revived: Sequence[Table]) -> None:
        self._state = state
        self._undo = undo
        self._changed = state.access_history.changed_since(undo)
        self._new_links = [link for link in state.links.all() if link.id > undo]  # both ids are meta indexes
        self._tables = [*state.tables.all_tables(), *revived] if self.has_changes else []
        self._views: dict[int, list[Table]] = {}
        for view in self._tables:
            for source_id in sorted(view.source_ids):
                self._views.setdefault(source_id, []).append(view)
        self._holder_facts = Memo(self._facts_of)
        self._user_reads = Memo(self._reads_of)
        self._changed_users: list[str] | None = None
        self._turn = TurnBudget(GRANTS_PER_TURN)

    @property
    def has_changes(self) -> bool:
        return bool(self._changed or self._new_links)

    # --- accounts -----------------------------------------------------------------------------------------------------

    def _facts_of(self, holder: Holder) -> tuple[Set[Fact], Set[Fact]]:
        """Return the facts about a user or role now, and before the statement."""
        present = facts.holder_facts(self._state.auth, holder)
        return present, self._state.access_history.facts_before(self._undo, facts.holder_subject(holder), present)

    def _reads_of(self, user: str) -> _UserReads:
        present, earlier = self._holder_facts[False, user]
        is_same_account = any(isinstance(fact, facts.Account) for fact in present & earlier)

        def roles(own: Set[Fact]) -> list[str]:
            return sorted(fact.role for fact in own if isinstance(fact, facts.Membership))

        def reads(own: Set[Fact], *, is_earlier: bool) -> Iterator[HeldRead]:
            for holder in (False, user), *((True, role) for role in roles(own)):
                held = self._holder_facts[holder][is_earlier]
                yield from (HeldRead(holder, fact) for fact in held if isinstance(fact, TableRead | PathRead))

        if not is_same_account:
            return _UserReads(list(reads(present, is_earlier=False)), set(), set())
        return _UserReads(
            list(reads(present, is_earlier=False)), set(reads(earlier, is_earlier=True)), set(roles(earlier))
        )

    async def _candidates(self, routes: Sequence[_Route]) -> list[str]:
        """Return the users who may have gained access by any of these routes."""
        auth = self._state.auth
        if not all(route.is_unchanged for route in routes):
            return [user for user in auth.users() if user != auth.administrator]
        if self._changed_users is None:
            self._changed_users = []
            for user in auth.users():
                roles = auth.roles_of(user) if auth.password_of(user) is not None else ()
                holders = (False, user), *((True, role) for role in roles)
                if user != auth.administrator and not self._changed.isdisjoint(map(facts.holder_subject, holders)):
                    self._changed_users.append(user)
                await self._turn.spend()
        return self._changed_users

    def _readable_series(self, user: str) -> list[Reach]:
        if user in ("", self._state.auth.administrator):
            return [EVERYTHING]
        return [Reach.of_pattern(fact.pattern) for _, fact in self._user_reads[user].present if type(fact) is PathRead]

    def _readable(self, user: str, exposure: Exposure) -> Sequence[Reach]:
        """Return at least what a user can read in a table or view now. An empty name is the administrator."""
        if user in ("", self._state.auth.administrator):
            return exposure.limits
        grants = [fact.grant for _, fact in self._user_reads[user].present if isinstance(fact, TableRead)]
        names = TableNames.of(exposure.table)
        if exposure.table.query is not None:
            return exposure.limits if any(grant.scope.covers(names.table) for grant in grants) else []
        selected = [reach for grant in grants for reach in exposure.selected(grant, user, names)]
        return selected if exposure.table.view is None else intersections(selected, self._readable_series(user))

    # --- tables and views ---------------------------------------------------------------------------------------------

    def _route(self, exposure: Exposure, source: _Route | None = None) -> _Route:
        table = exposure.table
        present = facts.table_facts(table)
        before = self._state.access_history.facts_before(self._undo, facts.table_subject(table), present)
        name = next((fact.name for fact in before if isinstance(fact, facts.TableName)), None)
        has_same_query = all(fact in before for fact in present if isinstance(fact, facts.ViewQuery))
        if name is None or not has_same_query or (source is not None and source.earlier is None):
            return _Route(exposure, TableNames.of(table), None)
        tags = {fact.position: fact.name for fact in before if isinstance(fact, facts.TagName)}
        tag_names = tuple(tags.get(position, "") for position in range(len(table.tags)))
        return _Route(exposure, TableNames.of(table), TableNames(ObjectName(table.database, name), tag_names))

    def _routes(self, roots: Sequence[Exposure], column_id: int | None) -> list[_Route]:
        """Return the routes of some tables, followed by one for each chain of views over them."""

        def owners_reach(view: Table, source: Exposure) -> Sequence[Reach]:
            return self._readable(view.owner or "", source)

        routes = [self._route(root) for root in roots]
        unlimited: set[int] = set()
        for position, source in enumerate(routes):
            column = column_id if position < len(roots) else None
            for exposure in views_over(source.exposure, self._views, owners_reach, column):
                if len(routes) < VIEW_CHAINS_MAX:
                    routes.append(self._route(exposure, source))
                elif exposure.table.id not in unlimited:
                    unlimited.add(exposure.table.id)
                    routes.append(self._route(exposure._replace(limits=[EVERYTHING]), source))
        return routes

    # --- comparing ----------------------------------------------------------------------------------------------------

    async def of_table(self, table: Table, column_id: int | None = None) -> list[Gain]:
        """Return the gains in a table or view, or with `column_id` in one of its columns."""
        return await self._gains(self._routes([Exposure.of_stored(table)], column_id), is_of_tree=False)

    async def of_tree(self) -> list[Gain]:
        """Return the gains in the series of the tree."""
        roots = [Exposure.of_tree_view(table, table.view.prefix) for table in self._tables if table.view is not None]
        return await self._gains(self._routes(roots, None), is_of_tree=True)

    async def _gains(self, routes: Sequence[_Route], *, is_of_tree: bool) -> list[Gain]:
        gains = [*self._link_gains(routes, is_of_tree=is_of_tree), *self._center_gains(routes)]
        for user in await self._candidates(routes):
            reads = self._user_reads[user]
            if reads.present:
                gains += self._user_gains(user, reads, routes, is_of_tree=is_of_tree)
            await self._turn.spend(1 + len(reads.present) * len(routes))
        return gains

    def _user_gains(self, user: str, reads: _UserReads, routes: Sequence[_Route], *, is_of_tree: bool) -> list[Gain]:
        def gain(read: HeldRead, reach: Reach, earlier: Sequence[Reach], remedy: str = "") -> Gain:
            reader, (is_role, name) = f"the user {tree_name(user)}", read.holder
            if is_role and name not in reads.earlier_roles:
                return Gain(
                    reader, reach, earlier, f"REVOKE ROLE {tree_name(name)} FROM {tree_name(user)}", read.revocation
                )
            return Gain(reader, reach, earlier, remedy or read.revocation)

        gains = []
        if is_of_tree:
            direct = [Reach.of_pattern(fact.pattern) for _, fact in reads.earlier if isinstance(fact, PathRead)]
            for read in reads.present:
                if isinstance(read.fact, PathRead) and read not in reads.earlier:
                    reaches = _new_reaches([Reach.of_pattern(read.fact.pattern)], direct)
                    gains += [gain(read, reach, direct) for reach in reaches]
        else:
            direct = [reach for read in reads.earlier for reach in routes[0].granted_earlier(read, user)]

        for route in routes:
            earlier = None
            for read in reads.present:
                was_held = read in reads.earlier
                if not isinstance(read.fact, TableRead) or (was_held and route.is_unchanged):
                    continue
                if present := route.exposure.granted(read.fact.grant, user, route.names):
                    if earlier is None:
                        earlier = [*direct, *(own for old in reads.earlier for own in route.granted_earlier(old, user))]
                    remedy = self._renaming(route) if was_held else ""
                    gains += [gain(read, reach, earlier, remedy) for reach in _new_reaches(present, earlier)]
        return gains

    def _renaming(self, route: _Route) -> str:
        """Return the statement that gives a table its earlier name, if it has another and that is possible."""
        table, catalog = route.exposure.table, self._state.tables
        if route.earlier is None or not table.is_base_table or catalog.by_id(table.database, table.id) is None:
            return ""
        name = route.earlier.table
        return "" if catalog.get(*name) else f"ALTER TABLE {table.sql_name} RENAME TO {sql_name(name.table)}"

    def _center_gains(self, routes: Sequence[_Route]) -> Iterator[Gain]:
        """Yield the gains of the centers to which links have been created since the statement."""
        for link, route in product(self._new_links, routes):
            if is_linked(route.exposure.table, link):
                reader, remedy = f"the center of the link {sql_name(link.name)}", f"DROP LINK {sql_name(link.name)}"
                yield from (Gain(reader, reach, (), remedy) for reach in route.exposure.limits)

    def _link_gains(self, routes: Sequence[_Route], *, is_of_tree: bool) -> Iterator[Gain]:
        """Yield the gains of the links of screens. Those of their owners are found separately."""
        if facts.SCREENS not in self._changed and all(route.is_unchanged for route in routes):
            return
        present = facts.screen_facts(self._state.screens)
        before = self._state.access_history.facts_before(self._undo, facts.SCREENS, present)
        shown = {(link.user, link.name, text) for link in before if type(link) is ScreenLink for text in link.charts}
        for link in (link for link in present if isinstance(link, ScreenLink)):
            owner = f" FOR USER {tree_name(link.user)}" if link.user else ""
            reader, remedy = (
                f"the link of the screen {sql_name(link.name)}",
                f"UNSHARE SCREEN {sql_name(link.name)}{owner}",
            )
            for text in link.charts:
                was_shown = (link.user, link.name, text) in shown
                changed = [route for route in routes if not (was_shown and route.is_unchanged)]
                if not changed and (was_shown or not is_of_tree):
                    continue
                chart, reaches = parse_chart(text), list[Reach]()
                if is_of_tree and not was_shown and chart.table is None:
                    reaches += intersections(charted_series(chart), self._readable_series(link.user))
                for route in changed:
                    if charted := route.exposure.charted(chart, route.names):
                        reaches += intersections(charted, self._readable(link.user, route.exposure))
                yield from (Gain(reader, reach, (), remedy) for reach in reaches)
