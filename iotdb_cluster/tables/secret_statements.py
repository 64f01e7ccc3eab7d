"""Parsed statements about secrets, and about the accounts that use them."""

from __future__ import annotations

from typing import ClassVar

from iotdb_cluster.tables.statement_checks import Allowed, Caller, Check
from iotdb_cluster.tables.statements import ReadOnlyStatement, TableStatement


class AccountChange(TableStatement, frozen=True):
    """The base of the statements that change many accounts at once. `users` has no duplicates."""

    allowed: ClassVar = Allowed.DURING_RESTORE
    checks_before_audit: ClassVar = (Check.PRIVILEGE, Check.MODE)
    users: tuple[str, ...]


class CreateUsers(AccountChange, frozen=True):
    role: str

    def authorize(self, caller: Caller) -> None:
        caller.require_operation("CREATE_USER")
        caller.require_operation("GRANT_USER_ROLE")


class _CredentialChange(AccountChange, frozen=True):
    def authorize(self, caller: Caller) -> None:
        # Also for the session's own account: a stolen login could otherwise outlast its revocation.
        caller.require_operation("MODIFY_PASSWORD")
        if (administrator := caller.administrator) in self.users:
            caller.require_administrator(f"Only {administrator} can change the administrator's secrets and password")


class CreateSecret(_CredentialChange, frozen=True):
    is_query: ClassVar = True  # so a call that would discard the secrets is refused
    name: str


class DropSecret(_CredentialChange, frozen=True):
    name: str
    if_exists: bool


class DropPassword(_CredentialChange, frozen=True):
    """DROP PASSWORD, after which the users can log in only with their secrets."""


class ShowSecrets(ReadOnlyStatement, frozen=True):
    """SHOW SECRETS. Without `users`, it lists those of all users."""

    users: tuple[str, ...]

    def authorize(self, caller: Caller) -> None:
        if self.users != (caller.user,):
            caller.require_operation("LIST_USER")
