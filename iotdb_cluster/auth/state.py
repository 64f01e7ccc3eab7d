"""The replicated state of users, roles and grants, with the permission checks on it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from operator import attrgetter, itemgetter
from typing import Any

import msgspec

from iotdb_cluster.auth.grantors import NO_GRANTOR, Grant, Grantors, Holder, PathGrant, Sources, with_source
from iotdb_cluster.auth.grouped_privileges import (
    EVERYWHERE,
    GROUP_MEMBERS,
    GROUP_OF,
    OPERATIONS,
    PATH_SCOPED,
    GroupedPrivilege,
    PatternGrants,
    implying_privileges,
)
from iotdb_cluster.auth.passwords import no_password
from iotdb_cluster.auth.privileges import ALTERNATIVES, OPERATION_PRIVILEGES, PATH_PRIVILEGES, Privilege
from iotdb_cluster.auth.table_privileges import ObjectName, TableGrants, TablePrivilege
from iotdb_cluster.auth.tag_grants import TagGrant, TagGrants
from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.secrets import StoredSecret
from iotdb_cluster.schema.globs import Glob
from iotdb_cluster.schema.paths import ROOT, PathPattern, split_path
from iotdb_cluster.schema.series_filter import GRANTS_CACHED_MAX

ADMINISTRATOR = "root"  # the default name
NAME_CHARS_MIN = 4

V012Grants = dict[str, set[Privilege]]


def _auth_error(text: str) -> CallerError:
    return CallerError(Status.QUERY_PROCESS_ERROR, text)


@dataclass(slots=True)
class _User:
    password: str
    grants: V012Grants = field(default_factory=dict)
    roles: set[str] = field(default_factory=set)
    patterns: PatternGrants = field(default_factory=PatternGrants)
    secrets: tuple[StoredSecret, ...] = ()


_parse_grant_path = cached("granted_patterns", GRANTS_CACHED_MAX)(PathPattern.parse)


def _covers(grant: PathPattern, nodes: Sequence[str]) -> bool:
    """Return whether a 0.12 grant covers every path that the pattern `nodes` matches.

    A `**` in the pattern can match any name at every deeper level.
    """
    open_from = nodes.index("**") if "**" in nodes else len(nodes)
    return grant.matches(nodes) and all(node == "*" for node in grant.nodes[open_from:])


def _grant_path(privilege: Privilege, path: str) -> str:
    """Return the path under which a grant is stored: `root` for a global privilege."""
    return path if privilege in PATH_PRIVILEGES or privilege is Privilege.ALL else ROOT


def _has_grant(grants: V012Grants, privilege: Privilege, path: str) -> bool:
    return privilege in grants.get(_grant_path(privilege, path), ())


def _format_grants(grants: V012Grants, path: str | None, patterns: PatternGrants | None = None) -> list[str]:
    """Format grants as "path : PRIVILEGE ..." lines. With `path`, include only the grants that cover it."""
    nodes = None if path is None else split_path(path)
    lines = []
    for grant_path, privileges in sorted(grants.items()):
        if nodes is None or _parse_grant_path(grant_path).matches(nodes):
            lines.append(f"{grant_path} : {' '.join(privilege.name for privilege in sorted(privileges))}")
    names_by_path: dict[str, list[str]] = {}
    for grant_path, name, _ in patterns.rows() if patterns else ():
        if nodes is None or Glob.parse(grant_path).matches(nodes):
            names_by_path.setdefault(grant_path, []).append(name)
    return lines + [f"{grant_path} : {' '.join(names)}" for grant_path, names in names_by_path.items()]


def _grouped_rows(grants: V012Grants, patterns: PatternGrants | None) -> list[tuple[str, str, bool]]:
    """Return 0.12 grants and grouped grants together, as (pattern, grouped privilege, grant option) rows."""
    rows = dict.fromkeys(patterns.rows() if patterns else ())
    for grant_path, granted in sorted(grants.items()):
        all_privileges = tuple(GroupedPrivilege) if grant_path == ROOT else PATH_SCOPED
        names = all_privileges if Privilege.ALL in granted else [GROUP_OF[privilege] for privilege in sorted(granted)]
        rows |= dict.fromkeys((f"{grant_path}.**", name.value, False) for name in names)
    return list(rows)


def revoke_members(grants: V012Grants, privilege: GroupedPrivilege, path: str) -> bool:
    """Revoke the 0.12 privileges that make up a grouped privilege, on all paths within the pattern `path`.

    Return whether any of them had been granted.
    """
    glob, removed = Glob.parse(path), set(GROUP_MEMBERS.get(privilege, ()))
    revoked = False
    for grant_path, granted in grants.items():
        if not glob.matches((*split_path(grant_path), "**")):
            continue
        if Privilege.ALL in granted and removed:  # expand ALL, so that the other privileges remain
            granted.remove(Privilege.ALL)
            granted |= PATH_PRIVILEGES if grant_path != ROOT else set(Privilege) - {Privilege.ALL}
        revoked |= not granted.isdisjoint(removed)
        granted -= removed
    return revoked


def _dump_grants(grants: V012Grants) -> list[Any]:
    return [[path, sorted(map(int, privileges))] for path, privileges in sorted(grants.items())]


def _load_grants(dumped: Iterable[Any]) -> V012Grants:
    return {path: set(map(Privilege, numbers)) for path, numbers in dumped}


class AuthState:
    """All users and roles with their grants.

    An operation that fails raises CallerError 411 with Apache IoTDB's message, and changes nothing.

    A 0.12 grant on a path covers the path and everything below it. ALL on a path includes the path privileges there; on
    "root" it includes every privilege.
    """

    def __init__(self, administrator: str = ADMINISTRATOR) -> None:
        self.administrator = administrator  # may do everything; cannot be dropped
        self._users: dict[str, _User] = {administrator: _User("")}
        self._roles: dict[str, V012Grants] = {}
        self._role_patterns: dict[str, PatternGrants] = {}  # grouped privileges, by role
        self._table_grants: dict[tuple[bool, str], TableGrants] = {}  # by (is_role, name); no empty values
        self._tag_grants: dict[tuple[bool, str], TagGrants] = {}  # likewise
        self.grantors = Grantors()  # other modules only read it
        self._changed_users: dict[str, None] = {}  # see `take_changed_users`; not replicated
        # Called before a user or role is created or dropped, or its grants or roles change; not replicated.
        self.before_change: Callable[[Holder], None] | None = None

    def _announce(self, holder: Holder) -> None:
        if self.before_change is not None:
            self.before_change(holder)

    # --- users --------------------------------------------------------------------------------------------------------

    def password_of(self, user: str) -> str | None:
        """Return the user's password hash, or None for an unknown user. An empty hash disables the login."""
        account = self._users.get(user)
        return None if account is None else account.password

    def create_user(self, name: str, hashed: str) -> None:
        if len(name) < NAME_CHARS_MIN:
            raise _auth_error(f"Username's size must be greater than or equal to {NAME_CHARS_MIN}")
        if name in self._users:
            raise _auth_error(f"User {name} already exists")
        self._announce((False, name))
        self._users[name] = _User(hashed)

    def create_users(self, accounts: Mapping[str, str], role: str) -> list[str]:
        """Create the missing users with a role and no password, and return their names. `accounts` has their ids."""
        self._role(role)
        for name in accounts:
            # Otherwise a device could get the account of a person who has the same name.
            if name in self._users and role not in self._users[name].roles:
                raise _auth_error(
                    f"User {name} already exists without the role {role}: grant it the role, or leave the name out"
                )
        missing = [name for name in accounts if name not in self._users]
        for name in missing:
            self._announce((False, name))
            self._users[name] = _User(no_password(accounts[name]), roles={role})
        return missing

    def drop_user(self, name: str) -> None:
        if name == self.administrator:
            raise _auth_error("Default administrator cannot be deleted")
        if name not in self._users:
            raise _auth_error(f"User {name} does not exist")
        self._announce((False, name))
        del self._users[name]
        self._changed_users[name] = None
        self._table_grants.pop((False, name), None)
        self._tag_grants.pop((False, name), None)
        self.grantors.forget((False, name))

    def set_password(self, name: str, hashed: str) -> None:
        self._user(name).password = hashed
        self._changed_users[name] = None

    def secrets_of(self, user: str) -> tuple[StoredSecret, ...]:
        """Return a user's secrets, the oldest first. An unknown user has none."""
        account = self._users.get(user)
        return () if account is None else account.secrets

    def set_secrets(self, name: str, secrets: Iterable[StoredSecret]) -> None:
        self._user(name).secrets = tuple(secrets)
        self._changed_users[name] = None

    @property
    def has_secrets(self) -> bool:
        return any(user.secrets for user in self._users.values())

    def take_changed_users(self) -> Collection[str]:
        """Return the users who were dropped, or whose password or secrets changed, since the previous call."""
        changed = self._changed_users
        self._changed_users = {}
        return changed

    def _user(self, name: str) -> _User:
        if name not in self._users:
            raise _auth_error(f"No such user {name}")
        return self._users[name]

    # --- roles --------------------------------------------------------------------------------------------------------

    def create_role(self, name: str) -> None:
        if len(name) < NAME_CHARS_MIN:
            raise _auth_error(f"Role name's size must be greater than or equal to {NAME_CHARS_MIN}")
        if name in self._roles:
            raise _auth_error(f"Role {name} already exists")
        self._roles[name] = {}

    def drop_role(self, name: str) -> None:
        if name not in self._roles:
            raise _auth_error(f"Role {name} does not exist")
        for holder in (True, name), *((False, user) for user in self.users_of(name)):
            self._announce(holder)
        del self._roles[name]
        self._role_patterns.pop(name, None)
        self._table_grants.pop((True, name), None)
        self._tag_grants.pop((True, name), None)
        self.grantors.forget((True, name))
        for user in self._users.values():
            user.roles.discard(name)

    def grant_role(self, role: str, user: str) -> None:
        self._listed_role(role)
        account = self._user(user)
        if role in account.roles:
            raise _auth_error(f"User {user} already has role {role}")
        self._announce((False, user))
        account.roles.add(role)

    def revoke_role(self, role: str, user: str) -> None:
        self._listed_role(role)
        account = self._user(user)
        if role not in account.roles:
            raise _auth_error(f"User {user} does not have role {role}")
        self._announce((False, user))
        account.roles.remove(role)

    def set_roles(self, user: str, roles: Iterable[str]) -> None:
        self._announce((False, user))
        self._user(user).roles = set(roles)

    # --- privileges ---------------------------------------------------------------------------------------------------

    def grant_user(self, user: str, privileges: Iterable[Privilege], path: str) -> None:
        """Grant 0.12 privileges to a user, atomically."""
        if user == self.administrator:
            raise _auth_error("Invalid operation, administrator already has all privileges")
        self._announce((False, user))
        _grant(self._user(user).grants, f"User {user}", sorted(set(privileges)), path)

    def revoke_user(self, user: str, privileges: Iterable[Privilege], path: str) -> None:
        """Revoke 0.12 privileges from a user, atomically."""
        if user == self.administrator:
            raise _auth_error("Invalid operation, administrator must have all privileges")
        self._announce((False, user))
        _revoke(self._user(user).grants, f"User {user}", sorted(set(privileges)), path)

    def grant_role_privileges(self, role: str, privileges: Iterable[Privilege], path: str) -> None:
        """Grant 0.12 privileges to a role, atomically."""
        self._announce((True, role))
        _grant(self._role(role), f"Role {role}", sorted(set(privileges)), path)

    def revoke_role_privileges(self, role: str, privileges: Iterable[Privilege], path: str) -> None:
        """Revoke 0.12 privileges from a role, atomically."""
        self._announce((True, role))
        _revoke(self._role(role), f"Role {role}", sorted(set(privileges)), path)

    def _role(self, name: str) -> V012Grants:
        if name not in self._roles:
            raise _auth_error(f"No such role {name}")
        return self._roles[name]

    def allowed(self, user: str, privilege: Privilege | None, path: str | None = None) -> bool:
        """Return whether the user has a 0.12 privilege, directly or through a role.

        `path` is ignored for a global privilege. If `privilege` is None, only the administrator is allowed.
        """
        if user == self.administrator:
            return True
        account = self._users.get(user)
        if account is None or privilege is None:
            return False
        nodes = split_path(ROOT if path is None or privilege not in PATH_PRIVILEGES else path)
        sufficient = {privilege, Privilege.ALL, ALTERNATIVES.get(privilege, privilege)}
        return any(
            not sufficient.isdisjoint(granted) and _covers(_parse_grant_path(grant_path), nodes)
            for grants in (account.grants, *(self._roles[role] for role in sorted(account.roles)))
            for grant_path, granted in grants.items()
        )

    # --- grouped privileges -------------------------------------------------------------------------------------------

    def _pattern_grants(self, user: str) -> list[PatternGrants]:
        """Return the grouped grants of the user and of each of their roles."""
        account = self._users.get(user)
        if account is None:
            return []
        roles = sorted(account.roles & self._role_patterns.keys())
        return [account.patterns, *(self._role_patterns[role] for role in roles)]

    def permits(self, user: str, operation: str, path: str = ROOT) -> bool:
        """Return whether a 0.12 or grouped privilege allows the user to perform the operation on `path`."""
        if self.allowed(user, OPERATION_PRIVILEGES.get(operation), path):
            return True
        needed = OPERATIONS.get(operation)
        if needed is None:
            return False
        nodes = split_path(path if needed in PATH_SCOPED else EVERYWHERE)
        return any(grants.covers(needed, nodes) for grants in self._pattern_grants(user))

    def may_auto_create(self, user: str, operation: str, path: str) -> bool:
        """Return whether a write to a series may implicitly create it or its database, or extend a template.

        A 0.12 INSERT_TIMESERIES grant includes all of that, and a 0.12 CREATE_TIMESERIES grant includes the database.
        """
        return (
            self.allowed(user, Privilege.INSERT_TIMESERIES, path)
            or (operation == "SET_STORAGE_GROUP" and self.allowed(user, Privilege.CREATE_TIMESERIES, path))
            or self.permits(user, operation, path)
        )

    def granted_patterns(self, user: str, privilege: GroupedPrivilege) -> list[str]:
        """Return the paths on which the user or one of their roles has this 1.x privilege."""
        return sorted({path for grants in self._pattern_grants(user) for path in grants.patterns(privilege)})

    def may_grant(self, user: str, privileges: Iterable[GroupedPrivilege], paths: Sequence[str]) -> bool:
        """Return whether the user has the grant option for all the privileges on all the paths."""
        grants = self._pattern_grants(user)
        return user == self.administrator or all(
            any(pattern_grants.covers(privilege, split_path(path), to_grant=True) for pattern_grants in grants)
            for privilege in privileges
            for path in paths
        )

    def readable(self, user: str, *, schema: bool) -> tuple[str, ...] | None:
        """Return 1.0+ patterns for the series whose data (or schema) the user may read, or None for all series."""
        if user == self.administrator:
            return None
        privilege = GroupedPrivilege.READ_SCHEMA if schema else GroupedPrivilege.READ_DATA
        patterns = set(self.granted_patterns(user, privilege))
        account = self._users.get(user)
        v012_privileges = PATH_PRIVILEGES if schema else {Privilege.READ_TIMESERIES}
        for grants in () if account is None else (account.grants, *(self._roles[role] for role in account.roles)):
            for grant_path, granted in grants.items():
                if not granted.isdisjoint({*v012_privileges, Privilege.ALL}):
                    patterns |= {grant_path, f"{grant_path}.**"}
        return None if EVERYWHERE in patterns else tuple(sorted(patterns))

    def own_reads(self, holder: Holder) -> list[tuple[str, str, str]]:
        """Return the patterns that a holder's own grants let it read, each with the privilege and path to revoke."""
        is_role, name = holder
        patterns, user = self._own_patterns(holder), self._users.get(name)
        privileges = implying_privileges(GroupedPrivilege.READ_DATA)
        rows = [(path, own, path) for path, own, _ in (patterns.rows() if patterns else ()) if own in privileges]
        grants = self._roles.get(name, {}) if is_role else {} if user is None else user.grants
        for path, granted in grants.items():
            if not granted.isdisjoint((Privilege.READ_TIMESERIES, Privilege.ALL)):
                rows += [(pattern, GroupedPrivilege.READ_DATA.value, f"{path}.**") for pattern in (path, f"{path}.**")]
        return rows

    def _own_patterns(self, holder: Holder) -> PatternGrants | None:
        is_role, name = holder
        if is_role:
            return self._role_patterns.get(name)
        return self._users[name].patterns if name in self._users else None

    def copy_v012_grants(self, holder: Holder) -> V012Grants:
        is_role, name = holder
        grants = self._role(name) if is_role else self._user(name).grants
        return {path: set(granted) for path, granted in grants.items()}

    def store_v012_grants(self, holder: Holder, grants: V012Grants) -> None:
        is_role, name = holder
        stored = self._role(name) if is_role else self._user(name).grants
        self._announce(holder)
        stored.clear()
        stored.update((path, granted) for path, granted in grants.items() if granted)

    def pattern_grant_bytes(self, name: str, is_role: bool) -> tuple[int, int]:
        """Return the size of the grouped grants of one user or role, and that of all."""
        own = self._own_patterns((is_role, name))
        every = chain(map(attrgetter("patterns"), self._users.values()), self._role_patterns.values())
        return 0 if own is None else own.size_bytes, sum(map(attrgetter("size_bytes"), every))

    def grouped_rows(self, name: str, is_role: bool) -> list[tuple[str, str, str, bool]]:
        """Return (role or "", path, privilege, grant option) rows for a role, or for a user and their roles."""
        if is_role:
            return [(name, *row) for row in _grouped_rows(self._listed_role(name), self._role_patterns.get(name))]
        if name == self.administrator:
            return [("", EVERYWHERE, privilege.value, True) for privilege in GroupedPrivilege]
        account = self._listed_user(name)
        rows = [("", *row) for row in _grouped_rows(account.grants, account.patterns)]
        return rows + [row for role in sorted(account.roles) for row in self.grouped_rows(role, True)]

    # --- table privileges ---------------------------------------------------------------------------------------------

    def table_grants(self, name: str, is_role: bool = False) -> list[tuple[str, TableGrants]]:
        """Return (role or "", grants) of a role, or of a user and their roles."""
        user = self._users.get(name)
        roles = [name] if is_role else sorted(user.roles) if user is not None else []
        holders = [("", (False, name))] * (not is_role) + [(role, (True, role)) for role in roles]
        return [(role, self._table_grants[key]) for role, key in holders if key in self._table_grants]

    def permits_table(self, user: str, privilege: TablePrivilege, scope: ObjectName, *, to_grant: bool = False) -> bool:
        """Return whether the user has the privilege for all devices; with `to_grant`, also its grant option."""
        return user == self.administrator or any(
            grants.allows(privilege, scope, to_grant=to_grant) for _, grants in self.table_grants(user)
        )

    def own_selects(self, holder: Holder) -> list[TagGrant]:
        """Return a holder's own grants of SELECT. Those for all devices have an empty condition."""
        select, tables, by_tag = TablePrivilege.SELECT, self._table_grants.get(holder), self._tag_grants.get(holder)
        unlimited = (
            [TagGrant(scope, select, ()) for scope in tables.scopes_within(select, ObjectName())] if tables else []
        )
        return unlimited + [grant for grant in (by_tag.options if by_tag else ()) if grant.privilege is select]

    def sees_table(self, user: str, scope: ObjectName) -> bool:
        """Return whether the user has a grant without a condition on this table, or on or in this database."""
        return user == self.administrator or any(grants.touches(scope) for _, grants in self.table_grants(user))

    def is_granted_to_anyone(self, privilege: TablePrivilege, scope: ObjectName) -> bool:
        """Return whether some user or role has a grant without a condition that covers a scope."""
        return any(grants.allows(privilege, scope) for grants in self._table_grants.values())

    def table_grant_bytes(self, holder: tuple[bool, str] | None = None) -> int:
        """Return the size of the table privileges of one (is_role, name), or of all users and roles."""
        if holder is not None:
            own = self._table_grants.get(holder), self._tag_grants.get(holder)
            return sum(grants.size_bytes for grants in own if grants is not None)
        return sum(map(attrgetter("size_bytes"), chain(self._table_grants.values(), self._tag_grants.values())))

    # --- grants by tag ------------------------------------------------------------------------------------------------

    @property
    def has_tag_grants(self) -> bool:
        return bool(self._tag_grants)

    def tag_grants(self, name: str, is_role: bool = False) -> dict[str, TagGrants]:
        """Return the grants with conditions of a role, or of a user and their roles, by role or ""."""
        held = {}
        if (grants := self._tag_grants.get((is_role, name))) is not None:
            held[name if is_role else ""] = grants
        if self._tag_grants and not is_role and (user := self._users.get(name)) is not None:
            for role in sorted(user.roles):
                if (grants := self._tag_grants.get((True, role))) is not None:
                    held[role] = grants
        return held

    def change_tag_grants(self, change: Callable[[TagGrants], TagGrants]) -> None:
        """Rewrite the grants by tag of all users and roles. `change` must turn each grant into one grant."""
        for holder in list(self._tag_grants):
            self._rewrite_tag_grants(holder, change)

    def _rewrite_tag_grants(self, holder: Holder, change: Callable[[TagGrants], TagGrants]) -> None:
        before = self._tag_grants[holder]
        if (after := change(before)) is before:
            return
        self._announce(holder)
        self._tag_grants[holder] = after
        if not (recorded := self.grantors.of(holder)):
            return
        rewritten: dict[Grant, Sources] = {grant: {} for grant in before.options}
        for grant, option in before.options.items():
            (image,) = change(TagGrants([(grant, option)])).options
            for source in recorded.get(grant, {NO_GRANTOR: option}).items():  # two grants can become equal
                rewritten[image] = with_source(rewritten.get(image, {}), *source)
        for rewritten_grant, sources in rewritten.items():
            self.grantors.record(holder, rewritten_grant, sources)

    def own_tag_grants(self) -> Mapping[tuple[bool, str], TagGrants]:
        """Return the grants with conditions by (is_role, name), without those that users have through roles."""
        return self._tag_grants

    def bind_granted_tags(self, holder: tuple[bool, str], table_id: int, names: Mapping[str, tuple[str, ...]]) -> None:
        """Record the names that the tested tags have in a new table, for the grants with these digests."""
        if holder in self._tag_grants:
            self._rewrite_tag_grants(holder, partial(_with_names, table_id, names))

    # --- grants with their grantors -----------------------------------------------------------------------------------

    def check_grantee(self, holder: Holder) -> None:
        """Raise CallerError unless a user or role exists, and can be given privileges."""
        is_role, name = holder
        if is_role:
            self._role(name)
        elif name == self.administrator:
            raise _auth_error("Invalid operation, administrator has all privileges")
        else:
            self._user(name)

    def _option_of(self, holder: Holder, grant: Grant) -> bool | None:
        if isinstance(grant, PathGrant):
            patterns = self._own_patterns(holder)
            return None if patterns is None else patterns.option_of(grant.privilege, grant.scope)
        if grant.condition:
            return self._tag_grants[holder].options.get(grant) if holder in self._tag_grants else None
        tables = self._table_grants.get(holder)
        return None if tables is None else tables.option_of(grant.privilege, grant.scope)

    def grants_at(self, holder: Holder, place: Grant) -> dict[Grant, Sources]:
        """Return a holder's own grants with the scope and privilege of `place`, which has no condition."""
        options: dict[Grant, bool | None] = {place: self._option_of(holder, place)}
        if isinstance(place, TagGrant) and (by_tag := self._tag_grants.get(holder)) is not None:
            options |= {grant: by_tag.options[grant] for grant in by_tag.at(place.privilege, place.scope)}
        recorded = self.grantors.of(holder)
        return {
            grant: recorded.get(grant, {NO_GRANTOR: option}) for grant, option in options.items() if option is not None
        }

    def places_within(self, holder: Holder, selection: Grant) -> list[Grant]:
        """Return the arguments of `grants_at` for a holder's grants of a privilege within a scope."""
        if isinstance(selection, PathGrant):
            patterns = self._own_patterns(holder) or PatternGrants()
            paths = patterns.paths_within(selection.privilege, selection.scope)
            return [PathGrant(path, selection.privilege) for path in sorted(paths)]
        kinds = [grants for grants in (self._table_grants.get(holder), self._tag_grants.get(holder)) if grants]
        scopes = {scope for grants in kinds for scope in grants.scopes_within(selection.privilege, selection.scope)}
        return [TagGrant(scope, selection.privilege, ()) for scope in sorted(scopes)]

    def tag_grants_with(self, holder: Holder, changes: Mapping[Grant, Sources]) -> TagGrants:
        """Return the grants by tag that a holder would have after `store_grants`."""
        before = self._tag_grants.get(holder) or TagGrants()
        changed = {grant: by for grant, by in changes.items() if isinstance(grant, TagGrant) and grant.condition}
        if not changed:
            return before
        kept = [(grant, option) for grant, option in before.options.items() if grant not in changed]
        return TagGrants([*kept, *((grant, any(sources.values())) for grant, sources in changed.items() if sources)])

    def store_grants(self, holder: Holder, changes: Mapping[Grant, Sources]) -> None:
        """Replace the sources of some grants of an existing holder. It loses those that have none."""
        is_role, name = holder
        self._announce(holder)
        tables = self._table_grants.setdefault(holder, TableGrants())
        for grant, sources in changes.items():
            option = any(sources.values()) if sources else None
            if isinstance(grant, PathGrant):
                patterns = (
                    self._role_patterns.setdefault(name, PatternGrants()) if is_role else self._user(name).patterns
                )
                patterns.store(grant.privilege, grant.scope, option)
            elif not grant.condition:
                tables.store(grant.privilege, grant.scope, option)
            self.grantors.record(holder, grant, sources)
        if not tables:
            del self._table_grants[holder]
        if (by_tag := self.tag_grants_with(holder, changes)).options:
            self._tag_grants[holder] = by_tag
        else:
            self._tag_grants.pop(holder, None)

    def forget_stale_grantors(self) -> None:
        """Remove the records that do not fit the accounts and grants, after a restore has replaced some of those."""
        for holder in list(self.grantors.holders):
            for grant, sources in list(self.grantors.of(holder).items()):
                if self._option_of(holder, grant) != any(sources.values()):
                    self.grantors.record(holder, grant, {})

    # --- lists --------------------------------------------------------------------------------------------------------

    @property
    def user_count(self) -> int:
        return len(self._users)

    def users(self) -> list[str]:
        return sorted(self._users)

    def users_with_grouped_grants(self) -> list[str]:
        """Return the sorted users who have a grouped privilege, directly or through a role."""
        roles = {role for role, grants in self._role_patterns.items() if grants}
        return sorted(name for name, user in self._users.items() if user.patterns or not roles.isdisjoint(user.roles))

    def roles(self) -> list[str]:
        return sorted(self._roles)

    def roles_of(self, user: str) -> list[str]:
        """Return the sorted roles of a user."""
        return sorted(self._listed_user(user).roles)

    def users_of(self, role: str) -> list[str]:
        """Return the sorted users that have a role."""
        self._listed_role(role)
        return [name for name, user in sorted(self._users.items()) if role in user.roles]

    def user_privileges(self, user: str, path: str | None = None) -> list[tuple[str, str]]:
        """Return a user's grants as (role or "", "path : PRIVILEGE ...") rows, direct grants first.

        With `path`, include only the grants that cover it.
        """
        account = self._listed_user(user)
        rows = [("", text) for text in _format_grants(account.grants, path, account.patterns)]
        for role in sorted(account.roles):
            rows += [(role, text) for text in self.role_privileges(role, path)]
        return rows

    def role_privileges(self, role: str, path: str | None = None) -> list[str]:
        """Return a role's grants as "path : PRIVILEGE ..." lines. With `path`, include only those that cover it."""
        return _format_grants(self._listed_role(role), path, self._role_patterns.get(role))

    def _listed_user(self, name: str) -> _User:
        if name not in self._users:
            raise _auth_error(f"No such user : {name}")
        return self._users[name]

    def _listed_role(self, name: str) -> V012Grants:
        if name not in self._roles:
            raise _auth_error(f"No such role : {name}")
        return self._roles[name]

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def without_users(self) -> AuthState:
        """Return a view for `dump` in which the administrator is the only user. Table grants are all kept."""
        view = copy(self)
        view._users = {self.administrator: self._users[self.administrator]}
        return view

    def keep_users_of(self, earlier: AuthState) -> None:
        """Take over the users that only an earlier state has. That state must no longer be changed."""
        self._users = earlier._users | self._users

    def extract(self, name: str, is_role: bool) -> dict[str, Any]:
        """Return the `dump` of a state that has only one user or role of this one, if that exists."""
        single = AuthState(self.administrator)
        single._copy_account(self, name, is_role)
        dumped: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(single.dump()))
        return dumped

    def adopt(self, other: AuthState, name: str, is_role: bool) -> None:
        """Add a user or role of another state, which must no longer be used. A user loses unknown roles."""
        self._announce((is_role, name))
        self._copy_account(other, name, is_role)
        if not is_role:
            self._users[name].roles &= self._roles.keys()
            self._changed_users[name] = None

    def _copy_account(self, other: AuthState, name: str, is_role: bool) -> None:
        pairs: list[tuple[dict[Any, Any], dict[Any, Any], object]] = [
            (self._table_grants, other._table_grants, (is_role, name)),
            (self._tag_grants, other._tag_grants, (is_role, name)),
        ]
        if is_role:
            pairs += [(self._roles, other._roles, name), (self._role_patterns, other._role_patterns, name)]
        else:
            pairs.append((self._users, other._users, name))
        for target, source, key in pairs:
            if key in source:
                target[key] = source[key]
        for grant, sources in other.grantors.of((is_role, name)).items():
            self.grantors.record((is_role, name), grant, sources)

    def dump(self) -> dict[str, Any]:
        """Return the state as a JSON value. Equal states give equal values."""
        tables = [[*key, grants.dump()] for key, grants in sorted(self._table_grants.items())]
        by_tag = [[*key, grants.dump()] for key, grants in sorted(self._tag_grants.items())]
        secrets = {name: user.secrets for name, user in self._users.items() if user.secrets}
        return {
            "users": [
                [name, user.password, _dump_grants(user.grants) if user.grants else [], sorted(user.roles)]
                for name, user in sorted(self._users.items(), key=itemgetter(0))
            ],
            "roles": [[name, _dump_grants(grants)] for name, grants in sorted(self._roles.items())],
            "administrator": self.administrator,
            **self._dump_patterns(),
            **({"tables": tables} if tables else {}),
            **({"tag_grants": by_tag} if by_tag else {}),
            **({"secrets": secrets} if secrets else {}),
            **({"grantors": self.grantors.dump()} if self.grantors else {}),
        }

    def _dump_patterns(self) -> dict[str, Any]:
        """Return the snapshot field for grouped grants. It is omitted if empty, so that release 0.1 can read it."""
        users = sorted([name, user.patterns.dump()] for name, user in self._users.items() if user.patterns)
        roles = [[name, grants.dump()] for name, grants in sorted(self._role_patterns.items()) if grants]
        return {"later": [users, roles]} if users or roles else {}

    @classmethod
    def load(cls, dumped: dict[str, Any]) -> AuthState:
        state = cls(dumped.get("administrator", ADMINISTRATOR))
        state._users = {
            name: _User(password, _load_grants(grants), set(roles)) for name, password, grants, roles in dumped["users"]
        }
        for name, secrets in dumped.get("secrets", {}).items():
            state._users[name].secrets = tuple(map(StoredSecret._make, secrets))
        state._roles = {name: _load_grants(grants) for name, grants in dumped["roles"]}
        users, roles = dumped.get("later", ((), ()))
        for name, grants in users:
            state._users[name].patterns = PatternGrants.load(grants)
        state._role_patterns = {name: PatternGrants.load(grants) for name, grants in roles}
        for is_role, name, grants in dumped.get("tables", ()):
            state._table_grants[is_role, name] = TableGrants.load(grants)
        for is_role, name, grants in dumped.get("tag_grants", ()):
            state._tag_grants[is_role, name] = TagGrants.load(grants)
        state.grantors = Grantors.load(dumped.get("grantors", ()))
        return state


def _with_names(table_id: int, names: Mapping[str, tuple[str, ...]], grants: TagGrants) -> TagGrants:
    return TagGrants(
        (grant.with_names_in(table_id, tags) if (tags := names.get(grant.digest)) else grant, option)
        for grant, option in grants.options.items()
    )


def _grant(grants: V012Grants, grantee: str, privileges: list[Privilege], path: str) -> None:
    split_path(path)
    for privilege in privileges:
        if _has_grant(grants, privilege, path):
            raise _auth_error(f"{grantee} already has {privilege.name} on {path}")
    for privilege in privileges:
        grants.setdefault(_grant_path(privilege, path), set()).add(privilege)


def _revoke(grants: V012Grants, grantee: str, privileges: list[Privilege], path: str) -> None:
    for privilege in privileges:
        if not _has_grant(grants, privilege, path):
            raise _auth_error(f"{grantee} does not have {privilege.name} on {path}")
    for privilege in privileges:
        grant_path = _grant_path(privilege, path)
        grants[grant_path].remove(privilege)
        if not grants[grant_path]:
            del grants[grant_path]
