"""A change of grants that is not stored yet, and the search for the passed-on grants that it leaves unsupported.

A passed-on grant is supported if its grantor has the grant option for it, directly or through a role, and that option
is supported in turn or has no grantor.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from copy import copy
from typing import NamedTuple

from iotdb_cluster.auth import AuthState, GroupedPrivilege
from iotdb_cluster.auth.grantors import Grant, Holder, PassedGrant, PathGrant, Sources, grant_order, with_source
from iotdb_cluster.auth.grouped_privileges import covering_patterns
from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.auth.tag_conditions import for_user, split, tags_of
from iotdb_cluster.auth.tag_grants import TagGrant
from iotdb_cluster.meta.table_catalog import TableCatalog
from iotdb_cluster.schema.paths import split_path

type AnyPrivilege = GroupedPrivilege | TablePrivilege
ALL_PRIVILEGES: frozenset[AnyPrivilege] = frozenset((*GroupedPrivilege, *TablePrivilege))


class Dependent(NamedTuple):
    """A passed-on grant, divided into the parts that are still `supported` and the one that is `lost`."""

    passed: PassedGrant
    supported: list[Grant]
    lost: Grant


def _unconditional(grant: Grant) -> Grant:
    return TagGrant(grant.scope, grant.privilege, ()) if isinstance(grant, TagGrant) else grant


def _wider(grant: Grant) -> list[Grant]:
    """Return the grants without a condition that cover a grant."""
    if isinstance(grant, PathGrant):
        return [PathGrant(path, grant.privilege) for path in covering_patterns(split_path(grant.scope))]
    scopes = dict.fromkeys((ObjectName(), ObjectName(grant.scope.database), grant.scope))
    return [TagGrant(scope, grant.privilege, ()) for scope in scopes]


def divided(grant: Grant, other: Grant) -> tuple[Grant | None, Grant | None]:
    """Divide a grant into the part that meets another's condition, and the rest. Scopes are not compared."""
    if isinstance(grant, PathGrant) or isinstance(other, PathGrant) or not other.condition:
        return grant, None
    within, rest = split(grant.condition, other.condition)
    return (
        None if within is None else grant._replace(condition=within),
        None if rest is None else grant._replace(condition=rest),
    )


class GrantDraft:
    """The grants of a state with some changes, which reach that state only by `commit`."""

    def __init__(self, auth: AuthState, catalog: TableCatalog) -> None:
        self._auth = auth
        self._catalog = catalog
        # By holder and by scope and privilege. The innermost mappings are complete, and are never modified.
        self._edits: dict[tuple[Holder, Grant], Mapping[Grant, Sources]] = {}
        self.dropped: Holder | None = None
        self.lost_role: tuple[str, str] | None = None  # a user and a role

    def branch(self) -> GrantDraft:
        """Return a copy that can be changed by itself."""
        other = copy(self)
        other._edits = dict(self._edits)
        return other

    # --- grants -------------------------------------------------------------------------------------------------------

    def _at(self, holder: Holder, place: Grant) -> Mapping[Grant, Sources]:
        """Return a holder's grants with the scope and privilege of `place`, whatever their conditions."""
        edited = self._edits.get((holder, place))
        return self._auth.grants_at(holder, place) if edited is None else edited

    def sources(self, holder: Holder, grant: Grant) -> Sources:
        return self._at(holder, _unconditional(grant)).get(grant, {})

    def within(self, holder: Holder, selection: Grant) -> dict[Grant, Sources]:
        """Return a holder's grants of a privilege within a scope, of those places at which the state has any."""
        places = self._auth.places_within(holder, selection)
        return {grant: sources for place in places for grant, sources in self._at(holder, place).items()}

    def put(self, holder: Holder, grant: Grant, sources: Sources) -> None:
        """Replace the sources of a grant. Without any, the holder loses it."""
        place = _unconditional(grant)
        grants = {**self._at(holder, place), grant: sources}
        if not sources:
            del grants[grant]
        self._edits[holder, place] = grants

    def add(self, passed: PassedGrant) -> None:
        holder, grant, grantor, option = passed
        self.put(holder, grant, with_source(self.sources(holder, grant), grantor, option))

    def remove(self, passed: PassedGrant) -> None:
        holder, grant, grantor, _ = passed
        self.put(holder, grant, {name: item for name, item in self.sources(holder, grant).items() if name != grantor})

    def changes(self) -> dict[Holder, dict[Grant, Sources]]:
        """Return the new sources of the grants that differ from the state."""
        changes: dict[Holder, dict[Grant, Sources]] = {}
        for (holder, place), after in self._edits.items():
            before = self._auth.grants_at(holder, place)
            for grant in {**before, **after}:
                if before.get(grant) != after.get(grant):
                    changes.setdefault(holder, {})[grant] = after.get(grant, {})
        return changes

    def commit(self) -> None:
        for holder, grants in self.changes().items():
            self._auth.store_grants(holder, grants)

    # --- support ------------------------------------------------------------------------------------------------------

    def _exists(self, user: str) -> bool:
        return self._auth.password_of(user) is not None

    def holders_for(self, user: str) -> list[Holder]:
        """Return the user and their roles, without what the draft drops or revokes."""
        if self.dropped == (False, user) or not self._exists(user):
            return []
        roles = [(True, role) for role in self._auth.roles_of(user) if (user, role) != self.lost_role]
        return [(False, user), *(role for role in roles if role != self.dropped)]

    def divide_by_options(self, user: str, grant: Grant) -> tuple[list[Grant], Grant | None]:
        """Divide a grant into the parts for which a user has the grant option, and the rest."""
        parts: list[Grant] = []
        rest = grant
        for option in self._options(user, grant):
            part, remainder = divided(rest, option)
            parts += [] if part is None else [part]
            if remainder is None:
                return parts, None
            rest = remainder
        return parts, rest

    def _options(self, user: str, grant: Grant) -> Iterator[Grant]:
        """Yield a user's grant options that cover a grant's scope, with their tags named as in that grant."""
        held = [
            own
            for holder in self.holders_for(user)
            for place in _wider(grant)
            for own, sources in self._at(holder, place).items()
            if any(sources.values())
        ]
        for own in sorted(held, key=lambda own: (own != _unconditional(own), own)):
            if isinstance(own, PathGrant) or isinstance(grant, PathGrant) or not own.condition:
                yield own
            elif self._tests_same_tags(own, grant):
                table = self._catalog.get(*grant.scope)
                condition = own.condition if table is None else own.condition_in(table.id)
                if table is None or own.scope.table or table.are_private(tags_of(condition)):
                    # For the receiver, `current_user` would be another device.
                    yield own._replace(condition=for_user(condition, user))

    def _tests_same_tags(self, own: TagGrant, grant: TagGrant) -> bool:
        """Return whether equal names mean the same tags in all tables of a grant, although some were renamed."""
        renamed = dict((*own.renamed, *grant.renamed))
        for table in self._catalog.all_tables() if renamed and not grant.scope.table else ():
            tested = tags_of(grant.condition_in(table.id))
            if table.id in renamed and {tag.name for tag in table.tags}.issuperset(tested):
                names = dict(zip(tags_of(grant.condition), tested, strict=True))
                if tuple(map(names.get, tags_of(own.condition))) != tags_of(own.condition_in(table.id)):
                    return False
        return True

    def grantors_among(self, holder: Holder) -> list[str]:
        """Return the users who have passed on any grant, and who are this user or have this role."""
        is_role, name = holder
        names = self._auth.grantors.names
        if not is_role:
            return [name] if name in names else []
        return [user for user in names if self._exists(user) and name in self._auth.roles_of(user)]

    def _passed_by(self, user: str) -> Iterator[PassedGrant]:
        for passed in self._auth.grantors.passed_by(user):
            if (passed.holder, _unconditional(passed.grant)) not in self._edits:
                yield passed
        for (holder, _), grants in self._edits.items():
            yield from (PassedGrant(holder, grant, user, by[user]) for grant, by in grants.items() if user in by)

    def _reachable(self, users: Iterable[str], privileges: Collection[AnyPrivilege]) -> list[PassedGrant]:
        """Return what some users have passed on, and what the holders of those options have, and so on."""
        found = []
        waiting = list(seen := set(users))
        holders: set[Holder] = set()
        while waiting:
            for passed in self._passed_by(waiting.pop()):
                if passed.grant.privilege not in privileges or passed.holder == self.dropped:
                    continue
                found.append(passed)
                if passed.option and passed.holder not in holders:
                    holders.add(passed.holder)
                    waiting += (added := set(self.grantors_among(passed.holder)) - seen)
                    seen |= added
        return sorted(found, key=lambda passed: (passed.holder, grant_order(passed.grant), passed.grantor))

    def dependents(self, users: Iterable[str], privileges: Collection[AnyPrivilege]) -> list[Dependent]:
        """Return the grants that lack support after some users have lost grant options for some privileges."""
        return self.unsupported(self._reachable(users, privileges))

    def unsupported(self, candidates: list[PassedGrant]) -> list[Dependent]:
        """Return those of some grants that lack support, provided that all others have it.

        They are all taken out and then put back one by one, so the members of a cycle cannot support each other.
        """
        trial = self.branch()
        for passed in candidates:
            trial.remove(passed)
        pending = [Dependent(passed, [], passed.grant) for passed in candidates]
        has_new_options = True
        while pending and has_new_options:
            has_new_options = False
            remaining = []
            for passed, supported, lost in pending:
                parts, rest = trial.divide_by_options(passed.grantor, lost)
                if rest is not None:
                    remaining.append(Dependent(passed, supported + parts, rest))
                if passed.option and parts:
                    has_new_options = True
                    for part in [passed.grant] if rest is None else parts:
                        trial.add(passed._replace(grant=part))
            pending = remaining
        return pending

    def cut(self, dependents: Collection[Dependent]) -> None:
        """Remove the lost parts of some grants."""
        for dependent in dependents:
            self.remove(dependent.passed)
        for passed, supported, _ in dependents:
            for part in supported:
                self.add(passed._replace(grant=part))
