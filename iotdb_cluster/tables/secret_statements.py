"""Parsed statements about secrets, and about the accounts that use them."""

from __future__ import annotations

from typing import ClassVar

from iotdb_cluster.tables.statements import TableStatement


class SecretStatement(TableStatement, frozen=True):
    """The base of these statements. `users` has no duplicates."""

    users: tuple[str, ...]


class CreateUsers(SecretStatement, frozen=True):
    role: str


class CreateSecret(SecretStatement, frozen=True):
    is_query: ClassVar = True  # so a call that would discard the secrets is refused
    name: str


class DropSecret(SecretStatement, frozen=True):
    name: str
    if_exists: bool


class DropPassword(SecretStatement, frozen=True):
    """DROP PASSWORD, after which the users can log in only with their secrets."""


class ShowSecrets(SecretStatement, frozen=True):
    """SHOW SECRETS. Without `users`, it lists those of all users."""

    is_query: ClassVar = True
