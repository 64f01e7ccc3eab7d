"""Saves a user or role before it is dropped, keeps it up to date, and brings it back."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import structs

from iotdb_cluster.auth import AuthState
from iotdb_cluster.meta import tag_grants, undo_grants
from iotdb_cluster.meta.mqtt_records import account_of
from iotdb_cluster.meta.undo_log import UndoableState
from iotdb_cluster.meta.undo_records import DroppedAccount, UndoRecord
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import semantic_error


def saved_account(state: UndoableState, name: str, is_role: bool) -> DroppedAccount:
    """Describe an account that is about to be dropped. If it does not exist, the drop fails afterwards."""
    auth = state.auth
    saved = auth.extract(name, is_role)
    if is_role:
        members = auth.users_of(name) if name in auth.roles() else []
        return DroppedAccount(name, True, saved, {user: account_of(auth, user) or "" for user in members})
    view_ids = tuple(table.id for table in state.tables.all_tables() if table.owner == name)
    query_ids = tuple(query.id for query in state.continuous.all() if query.user == name)
    site = state.sites.of_user(name)
    screens = tuple(screen for screen in state.screens.all() if screen.user == name and state.features.exact_undo)
    return DroppedAccount(name, False, saved, {}, view_ids, query_ids, site.name if site else "", screens=screens)


def with_dropped_members(state: UndoableState, role: DroppedAccount, *, prefers_live: bool) -> DroppedAccount:
    """Take a role from the dropped users too, so that they cannot return with a later role of its name.

    Only one user of each name can get the role back. Before level 12, that was not always the one who still exists.
    """
    members = dict(role.members)
    for record, user, auth in _dropped_users(state):
        if role.name in auth.roles_of(user.name):
            members[user.name] = account_of(auth, user.name) or ""
            auth.set_roles(user.name, set(auth.roles_of(user.name)) - {role.name})
            _save(state, record, user, auth)
    return structs.replace(role, members=members | role.members if prefers_live else members)


def follow_renamed_tags(state: UndoableState, earlier_tables: Sequence[Table]) -> None:
    """Keep the grants of dropped accounts on the same devices, like those of the others."""
    for record, account in state.undo.with_subject(DroppedAccount):
        if "tag_grants" in account.saved:
            auth = AuthState.load(account.saved)
            tag_grants.follow_renamed_tags(auth, state.tables, earlier_tables)
            _save(state, record, account, auth)
    undo_grants.follow_renamed_tags(state, earlier_tables)


def revive_account(state: UndoableState, account: DroppedAccount) -> str:
    """Add a dropped account again, and return what it lacks. Raises CallerError if its name is taken."""
    auth, name = state.auth, account.name
    kind = "role" if account.is_role else "user"
    if name in auth.roles() if account.is_role else auth.password_of(name) is not None:
        raise semantic_error(f"there is a new {kind} {name}: drop it, and run UNDO again")
    auth.adopt(AuthState.load(account.saved), name, account.is_role)
    tag_grants.forget_dropped_tables(auth, state.tables)
    if account.is_role:
        _revive_members(state, account)
    else:
        state.tables.adopt_views(account.view_ids, name)
        state.continuous.adopt(account.query_ids, name)
        state.sites.adopt(account.site, name)
        state.screens.adopt(account.screens)
    undo_grants.revive_receivers(state, account)
    return undo_grants.revive_grants(state, account)


def _revive_members(state: UndoableState, account: DroppedAccount) -> None:
    auth, name = state.auth, account.name
    for user, identity in account.members.items():
        if account_of(auth, user) == identity:
            auth.set_roles(user, {*auth.roles_of(user), name})
    for record, dropped, saved in _dropped_users(state):
        if account.members.get(dropped.name) == account_of(saved, dropped.name):
            saved.set_roles(dropped.name, {*saved.roles_of(dropped.name), name})
            _save(state, record, dropped, saved)


def _dropped_users(state: UndoableState) -> list[tuple[UndoRecord, DroppedAccount, AuthState]]:
    accounts = state.undo.with_subject(DroppedAccount)
    return [(record, user, AuthState.load(user.saved)) for record, user in accounts if not user.is_role]


def _save(state: UndoableState, record: UndoRecord, account: DroppedAccount, auth: AuthState) -> None:
    state.undo.change(record, subject=structs.replace(account, saved=auth.extract(account.name, account.is_role)))
