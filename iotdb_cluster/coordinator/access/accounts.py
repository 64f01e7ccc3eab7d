"""Executes statements that change users, roles and privileges, by proposing commands to the meta group.

A change is acknowledged once all reachable nodes have applied it, so that none of them checks the former privileges.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from typing import Any

from iotdb_cluster.auth import SALT_BYTES, hash_password
from iotdb_cluster.auth.grantors import NO_GRANTOR
from iotdb_cluster.auth.grouped_privileges import HAS_ROLE, LACKS_ROLE, detailed_code, parse_privileges
from iotdb_cluster.auth.passwords import account_id, check_password
from iotdb_cluster.auth.privileges import privilege_of
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.coordinator.access.grant_limits import check_role
from iotdb_cluster.coordinator.access.grant_warnings import (
    completion_with,
    revoked_role_warning,
)
from iotdb_cluster.coordinator.access.hashing_queue import HashingQueue
from iotdb_cluster.coordinator.access.undoable import UndoableStatement
from iotdb_cluster.meta import MetaState, commands
from iotdb_cluster.meta.mqtt_records import account_of
from iotdb_cluster.rpc.handler import Completion, Session
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.schema.globs import Glob
from iotdb_cluster.schema.paths import split_path
from iotdb_cluster.sql.ast import statements as st
from iotdb_cluster.sql.names import display_path


def issuer_of(state: MetaState, user: str) -> str:
    """Return the `issuer` of a user's commands on grants."""
    return NO_GRANTOR if user == state.auth.administrator else user


def grouped_command(
    state: MetaState, user: str, change: st.ChangePrivileges
) -> commands.GrantGrouped | commands.RevokeGrouped:
    privileges = parse_privileges(change.privileges, change.paths, change.grant)
    fields = change.name, change.is_role, privileges, change.paths
    if change.grant:
        return commands.GrantGrouped(*fields, change.option, issuer=issuer_of(state, user))
    return commands.RevokeGrouped(*fields, issuer=issuer_of(state, user), behavior=change.behavior)


class AccountStatements:
    """Executes statements that change users, roles and privileges. The caller checks the session's privileges."""

    def __init__(
        self, node: NodeContext, hashing: HashingQueue, describe_kept: Callable[[str, str], Awaitable[WarningText]]
    ) -> None:
        self._node = node
        self._hashing = hashing
        self._describe_kept = describe_kept  # about the MQTT messages of a dropped user and account
        self.handlers: dict[type[st.Statement], Callable[[Any, Deadline], Awaitable[Completion | None]]] = {
            st.CreateUser: self._create_user,
            st.CreateRole: self._create_role,
            st.PrivilegeChange: self._change_privileges,
            st.GrantRoleToUser: self._grant_role,
            st.GrantWatermark: self._watermark,
            st.RevokeWatermark: self._watermark,
        }

    async def propose(self, command: commands.Command, deadline: Deadline) -> None:
        """Propose a meta command, and wait until all reachable nodes have applied it."""
        await self._settle(self._node.meta.propose(command, deadline), deadline)

    async def _settle(self, proposal: Awaitable[object], deadline: Deadline) -> None:
        try:
            await proposal
        except CallerError as error:
            if type(error) is CallerError and error.code == Status.QUERY_PROCESS_ERROR:
                raise CallerError(error.code, error.message, detailed_code=detailed_code(error.message)) from None
            raise
        await self._node.meta.settle(deadline)

    async def _hash_password(self, password: str, account: str = "") -> str:
        """Validate and hash a password. The salt starts with `account`, so that the hash keeps that account id."""
        check_password(password)
        salt = bytes.fromhex(account) + self._node.world.random.randbytes(SALT_BYTES)
        async with self._hashing.turn("new password", account):
            return await self._node.world.workers.run(hash_password, password, salt, pool=Pool.PASSWORD)

    async def _create_user(self, statement: st.CreateUser, deadline: Deadline) -> None:
        hashed = await self._hash_password(statement.password)
        await self.propose(commands.CreateUser(statement.user, hashed), deadline)

    async def drop_user(self, statement: st.DropUser, undo: UndoableStatement, deadline: Deadline) -> Completion | None:
        state = self._node.meta.state
        account = account_of(state.auth, statement.user) or ""
        command = commands.DropUser(statement.user, issuer=issuer_of(state, undo.user), behavior=statement.behavior)
        await self._settle(undo.drop(command, deadline), deadline)
        return completion_with(await self._describe_kept(statement.user, account))

    async def alter_user(self, session: Session, statement: st.AlterUser, deadline: Deadline) -> None:
        """Set a password. Call this without a pause after the check of the session's privileges."""
        state = self._node.meta.state
        user = statement.user
        current = state.auth.password_of(user) or ""
        hashed = await self._hash_password(statement.password, account_id(current))
        session.require_open()
        if user == session.user:  # both, because the outcome may remain unknown
            session.credential.password_hashes = (current, hashed)

        # Without the privilege, the right to this change ends with the current password.
        is_conditional = not state.auth.permits(session.user, statement.operation)
        replaces = current if is_conditional else None
        await self.propose(commands.AlterPassword(user, hashed, account_id(current), replaces), deadline)

    async def _create_role(self, statement: st.CreateRole, deadline: Deadline) -> None:
        await self.propose(commands.CreateRole(statement.role), deadline)

    async def drop_role(self, statement: st.DropRole, undo: UndoableStatement, deadline: Deadline) -> None:
        issuer = issuer_of(self._node.meta.state, undo.user)
        command = commands.DropRole(statement.role, issuer=issuer, behavior=statement.behavior)
        await self._settle(undo.drop(command, deadline), deadline)

    async def _change_privileges(self, statement: st.PrivilegeChange, deadline: Deadline) -> None:
        try:
            privileges = [privilege_of(name) for name in statement.privileges]
        except CallerError as error:  # the message of IoTDB 0.12, which fails while planning
            raise CallerError(error.code, f"Error occurred in query process: {error.message}") from None
        fields = (statement.name, privileges, statement.path)
        command: commands.Command
        if statement.is_role:
            command = (commands.GrantRolePrivileges if statement.grant else commands.RevokeRolePrivileges)(*fields)
        else:
            command = (commands.GrantUserPrivileges if statement.grant else commands.RevokeUserPrivileges)(*fields)
        await self.propose(command, deadline)

    async def change_grants(
        self, user: str, statement: st.ChangePrivileges | st.RevokeRoleFromUser, deadline: Deadline
    ) -> Completion | None:
        """Execute a statement whose effect depends on the grants that its user has passed on, or could."""
        if isinstance(statement, st.RevokeRoleFromUser):
            return await self._revoke_role(user, statement, deadline)
        command = grouped_command(self._node.meta.state, user, statement)
        await self.propose(command, deadline)
        return None if statement.grant else self._remaining_grant(statement, command.privileges)

    def _remaining_grant(self, revoke: st.ChangePrivileges, privileges: Collection[str]) -> Completion | None:
        """Return a warning if a wider grant, a role or another grantor still gives a privilege that was revoked."""
        globs = list(map(Glob.parse, revoke.paths))
        for role, pattern, privilege, _ in self._node.meta.state.auth.grouped_rows(revoke.name, revoke.is_role):
            if privilege not in privileges:
                continue
            is_wider = any(
                path == pattern or (pattern.endswith(".**") and path.startswith(pattern[:-2])) for path in revoke.paths
            )
            is_own = revoke.is_role or not role
            if is_wider or (is_own and any(glob.matches(split_path(pattern)) for glob in globs)):
                source = f" through the role {role}" if role and not revoke.is_role else ""
                text = f"{revoke.name} still has {privilege} on {display_path(pattern)}{source}."
                return completion_with(WarningText(text))
        return None

    async def _grant_role(self, statement: st.GrantRoleToUser, deadline: Deadline) -> None:
        if not statement.is_forced:
            check_role(self._node.meta.state, statement.role, statement.user)
        await self._change_role(
            commands.GrantRoleToUser(statement.role, statement.user), statement.repeatable, deadline
        )

    async def _revoke_role(self, user: str, statement: st.RevokeRoleFromUser, deadline: Deadline) -> Completion | None:
        issuer = issuer_of(self._node.meta.state, user)
        command = commands.RevokeRoleFromUser(
            statement.role, statement.user, issuer=issuer, behavior=statement.behavior
        )
        await self._change_role(command, statement.repeatable, deadline)
        return completion_with(await revoked_role_warning(self._node.meta.state, statement.role, statement.user))

    async def _change_role(self, command: commands.Command, repeatable: bool, deadline: Deadline) -> None:
        try:
            await self.propose(command, deadline)
        except CallerError as error:
            if not repeatable or error.detailed_code not in (HAS_ROLE, LACKS_ROLE):
                raise
            await self._node.meta.settle(deadline)

    async def _watermark(self, statement: st.GrantWatermark | st.RevokeWatermark, deadline: Deadline) -> None:
        """Check that the users exist, and do nothing else: results never carry a watermark."""
        await self._node.meta.barrier(deadline)
        for user in statement.users:
            if self._node.meta.state.auth.password_of(user) is None:
                raise CallerError(Status.QUERY_PROCESS_ERROR, f"No such user {user}")
