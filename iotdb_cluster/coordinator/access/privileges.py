"""Enforces the privileges of users and the read-only mode of the cluster."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from itertools import compress, repeat
from operator import not_
from typing import Any

from iotdb_cluster.auth.grant_sizes import check_grant_bytes, text_bytes
from iotdb_cluster.auth.grouped_privileges import no_grouped_permission, parse_privileges
from iotdb_cluster.auth.privileges import OPEN_OPERATIONS, no_permission
from iotdb_cluster.cluster.replicas import MetaAccess
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import READ_ONLY_MESSAGE, CallerError, CreationDenied, Status
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.turns import paced
from iotdb_cluster.schema import join_path, split_path
from iotdb_cluster.sql.ast import statements as st

SUBTREE_MISSES_MAX = 16  # after this many devices without a subtree grant, the rest are checked one by one
# The paths that a statement changes; other statements change none.
_CHANGED_PATHS: dict[type[st.Statement], Callable[[Any], Sequence[str]]] = {
    st.Delete: lambda statement: _deleted_patterns(statement.paths, statement.exact),
    st.DeletePartition: lambda statement: (statement.path,),
    st.SetStorageGroup: lambda statement: (statement.path,),
    st.DeleteStorageGroups: lambda statement: statement.paths,
    st.CreateTimeseries: lambda statement: (statement.path,),
    st.CreateSeries: lambda statement: [series.path for series in statement.series],
    st.AlterDatabase: lambda statement: (statement.path,),
    st.DeleteTimeseries: lambda statement: _deleted_patterns(statement.paths, statement.exact),
    st.AlterTimeseries: lambda statement: (statement.path,),
    st.ActivateTemplate: lambda statement: (f"{statement.path}.*",),
    st.DeactivateTemplate: lambda statement: [f"{path}.*" for path in statement.paths],
}
# Statements that change neither data nor schema nor users are allowed in read-only mode.
_ALLOWED_READ_ONLY = (
    st.SetSystemMode,
    st.Kill,
    st.LoadConfiguration,
    st.Tracing,
    st.Flush,
    st.ClearCache,
    st.CreateSnapshot,
)
# These change no series and no points, or are needed to resume or abandon a full restore.
_ALLOWED_DURING_RESTORE = (
    st.SetStorageGroup,
    st.DeleteStorageGroups,
    st.UnsetTtl,
    st.UnsetTemplate,
    st.DropTemplate,
    st.CreateContinuousQuery,
    st.DropContinuousQuery,
    st.Merge,
    st.CreateUser,
    st.AlterUser,
    st.DropUser,
    st.CreateRole,
    st.DropRole,
    st.GrantRoleToUser,
    st.RevokeRoleFromUser,
    st.PrivilegeChange,
    st.ChangePrivileges,
)


def global_denial() -> CallerError:
    """Return the error for a user with grants by tag who lacks a global privilege, which it must not advise."""
    text = "it concerns all accounts, and your grants are limited by tag. Ask an administrator to run it"
    return CallerError(Status.NO_PERMISSION, f"No permissions for this operation: {text}")


class PrivilegeChecker:
    """Checks privileges against this node's replica of the meta state."""

    def __init__(self, meta: MetaAccess) -> None:
        self._meta = meta

    async def require_statement(self, session: Session, statement: st.Statement, deadline: Deadline) -> None:
        """Check a statement without a result set: first its privilege (602), then the read-only mode (411)."""
        paths = _CHANGED_PATHS.get(type(statement), lambda _: ())(statement)
        if isinstance(statement, st.ChangePrivileges):
            await self._require_grant_option(session, statement, deadline)
        elif isinstance(statement, st.SetTtl | st.UnsetTtl):
            expiring = self._ttl_pattern(statement.path)
            await self.require(session, statement.operation, statement.path, expiring, deadline=deadline)
        elif isinstance(statement, st.AlterUser):
            await self._require_password_change(session, statement, deadline)
        else:
            await self.require(session, statement.operation, *paths, deadline=deadline)
        session.require_open()
        if isinstance(statement, st.CreateSeries | st.CreateTimeseries):
            self.require_databases(session, paths)
        if not isinstance(statement, _ALLOWED_READ_ONLY):
            self.require_writable(allowed_during_restore=isinstance(statement, _ALLOWED_DURING_RESTORE))

    def _ttl_pattern(self, path: str) -> str:
        """Return a pattern for the series whose points a TTL on this path removes."""
        if path.endswith(".**"):
            return path
        database = self._meta.state.database_of(path)
        return f"{path}.*" if database is not None and database.path != path else f"{path}.**"

    async def _require_password_change(self, session: Session, statement: st.AlterUser, deadline: Deadline) -> None:
        await self._meta.barrier(deadline)  # the new hash depends on the current account
        if statement.user == session.user:
            session.require_open()
            auth = self._meta.state.auth
            # Otherwise whoever has stolen a secret or a password could keep the account after its replacement.
            is_known = session.credential.knows_password(auth.password_of(session.user) or "")
            if not is_known and not auth.permits(session.user, statement.operation):
                text = "Only a session that has logged in with the current password can change it: ask an administrator"
                raise CallerError(Status.NO_PERMISSION, text)
            return
        await self.require(session, statement.operation, deadline=deadline)
        if not self.is_restricted(statement.user):
            raise CallerError(Status.NO_PERMISSION, f"Only {statement.user} can change the administrator's password")

    def is_restricted(self, user: str) -> bool:
        """Return whether the user is subject to privilege checks, as everyone but the administrator is."""
        return user != self._meta.state.auth.administrator

    async def require(self, session: Session, operation: str, *paths: str, deadline: Deadline) -> None:
        """Raise 602 unless the latest meta state permits the user to run the operation on every path."""
        if session.user != self._meta.state.auth.administrator and operation not in OPEN_OPERATIONS:
            await self._meta.barrier(deadline)
        self.require_locally(session, operation, *paths)

    def require_locally(self, session: Session, operation: str, *paths: str) -> None:
        """Check a privilege like `require`, but against the local meta replica without a barrier, as inserts do.

        This is safe because changes of privileges are acknowledged only after all reachable nodes have applied them.
        """
        session.require_open()
        auth = self._meta.state.auth
        if session.user == auth.administrator or operation in OPEN_OPERATIONS:
            return
        for path in paths or ("root",):
            if not auth.permits(session.user, operation, path):
                if not paths and auth.tag_grants(session.user):
                    raise global_denial()
                grouped = session.dialect.grouped_privileges
                raise no_grouped_permission(operation, path) if grouped else no_permission(operation)

    def require_insert(self, session: Session, device: str, measurements: Iterable[str]) -> None:
        """Raise 602 unless the local meta replica permits the user to insert into these series."""
        session.require_open()
        if self.is_restricted(session.user) and not self._meta.state.auth.permits(
            session.user, "INSERT", f"{device}.*"
        ):
            self.require_locally(session, "INSERT", *(f"{device}.{name}" for name in measurements))

    def outside_granted_subtrees(self, user: str, devices: Sequence[str]) -> list[str]:
        """Return the devices whose insert privilege must be checked individually.

        The others are in an existing database, below a path under which the user may write everything.
        """
        prefix = self._granted_prefix(user, devices[0]) if devices else None
        if prefix is not None:  # one grant usually covers the whole call
            devices = list(compress(devices, map(not_, map(str.startswith, devices, repeat(prefix)))))
        ordered, index = sorted(devices), 0
        unchecked: list[str] = []
        while index < len(ordered) and len(unchecked) < SUBTREE_MISSES_MAX:
            prefix = self._granted_prefix(user, ordered[index])
            if prefix is None:
                unchecked.append(ordered[index])
                index += 1
            else:
                index = bisect_left(ordered, prefix[:-1] + "/", index + 1)  # "/" follows the dot
        return unchecked + ordered[index:]

    def _granted_prefix(self, user: str, device: str) -> str | None:
        """Return the device's shortest prefix within its database under which the user may write everything."""
        state = self._meta.state
        try:
            nodes, database = split_path(device), state.database_of(device)
        except CallerError:
            return None  # the invalid path fails its own rows later
        for depth in range(len(split_path(database.path)), len(nodes)) if database is not None else ():
            prefix = join_path(nodes[:depth]) + "."
            if state.auth.permits(user, "INSERT", prefix + "**"):
                return prefix
        return None

    def require_creation(self, user: str | None, operation: str, paths: Iterable[str]) -> None:
        """Raise `CreationDenied` unless the user's write may automatically run the schema operation on these paths."""
        if user is None or not self.is_restricted(user):
            return
        for path in paths:
            if not self._meta.state.auth.may_auto_create(user, operation, path):
                raise CreationDenied(no_grouped_permission(operation, path).message)

    def needs_database(self, path: str) -> bool:
        """Return whether creating a series at this path may create a database, or re-create a dropped one."""
        return self._meta.state.live_database_of(path) is None

    def require_databases(self, session: Session, paths: Iterable[str]) -> None:
        """Raise 602 if creating these series would create a database that the user may not create."""
        if self.is_restricted(session.user):
            self.require_creation(session.user, "SET_STORAGE_GROUP", filter(self.needs_database, paths))

    async def require_new_series(
        self, session: Session, operation: str, paths: Sequence[str], deadline: Deadline
    ) -> None:
        """Raise 602 unless the user may create these series and their databases. Yields to the event loop."""
        if self.is_restricted(session.user):
            await self.require(session, operation, *paths[:1], deadline=deadline)
            async for path in paced(paths[1:]):
                self.require_locally(session, operation, path)
            async for path in paced(paths):
                self.require_databases(session, (path,))

    async def _require_grant_option(self, session: Session, change: st.ChangePrivileges, deadline: Deadline) -> None:
        """Raise 602 unless the user holds these privileges with the grant option, or may grant anything as in 0.12."""
        privileges = parse_privileges(change.privileges, change.paths, change.grant)
        await self._meta.barrier(deadline)
        auth = self._meta.state.auth
        if not (auth.permits(session.user, change.operation) or auth.may_grant(session.user, privileges, change.paths)):
            raise CallerError(
                Status.NO_PERMISSION,
                f"Has no permission to execute {'GRANT' if change.grant else 'REVOKE'}, please ensure you have these "
                "privileges and the grant option is TRUE when granted",
                detailed_code=817,
            )
        if change.grant and self.is_restricted(session.user):
            own, total = auth.pattern_grant_bytes(change.name, change.is_role)
            growth = text_bytes(change.paths)
            check_grant_bytes(change.name, own + growth, total + growth, by_administrator=False)

    @property
    def read_only(self) -> bool:
        """True while SET SYSTEM TO READONLY is in force."""
        return self._meta.state.read_only

    @property
    def is_writable(self) -> bool:
        """False in read-only mode and during a full restore."""
        state = self._meta.state
        return not (state.read_only or state.excludes_writers)

    def require_writable(self, *, allowed_during_restore: bool = False) -> None:
        """Raise a retryable error in read-only mode (411) and during a full restore."""
        if self.read_only:
            raise CallerError(Status.QUERY_PROCESS_ERROR, READ_ONLY_MESSAGE)
        if not allowed_during_restore:
            self._meta.state.check_admits_writers()


def _deleted_patterns(paths: Sequence[str], exact: bool) -> Sequence[str]:
    """Return patterns for what a delete removes. In the 0.12 dialect a path includes everything below it."""
    return paths if exact else [pattern for path in paths for pattern in (path, f"{path}.**")]
