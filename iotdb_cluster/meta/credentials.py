"""Applies the commands that change passwords and secrets. Each checks all of its users before it changes any."""

from __future__ import annotations

from iotdb_cluster.auth import AuthState
from iotdb_cluster.auth.passwords import account_id, no_password
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.secrets import SECRETS_PER_USER, StoredSecret
from iotdb_cluster.meta import commands


def apply(auth: AuthState, command: commands.CredentialCommand) -> None:
    match command:
        case commands.AlterPassword():
            _alter_password(auth, command)
        case commands.CreateSecrets():
            _create_secrets(auth, command)
        case commands.DropSecrets():
            _drop_secrets(auth, command)
        case commands.DropPasswords():
            _drop_passwords(auth, command)


def _refusal(text: str) -> CallerError:
    return CallerError(Status.QUERY_PROCESS_ERROR, text)


def _password_of(auth: AuthState, user: str) -> str:
    hashed = auth.password_of(user)
    if hashed is None:
        raise _refusal(f"No such user {user}")
    return hashed


def _secret_names(auth: AuthState, user: str) -> list[str]:
    _password_of(auth, user)
    return [secret.name for secret in auth.secrets_of(user)]


def _alter_password(auth: AuthState, command: commands.AlterPassword) -> None:
    user = command.user
    if (current := auth.password_of(user)) is not None:
        if command.account not in (None, account_id(current)):
            text = f"user {user} was dropped and created again during this statement"
            raise _refusal(f"{text}; the password was not changed")
        if command.replaces not in (None, current):
            raise _refusal(f"another session has just changed the password of {user}: log in again")
    auth.set_password(user, command.password_hash)


def _create_secrets(auth: AuthState, command: commands.CreateSecrets) -> None:
    secrets = {user: StoredSecret(command.name, hashed, command.created_ms) for user, hashed in command.hashes}
    for user in secrets:
        names = _secret_names(auth, user)
        if command.name in names:
            raise _refusal(f"User {user} already has a secret named {command.name}: drop it, or choose another name")
        if len(names) >= SECRETS_PER_USER:
            raise _refusal(f"User {user} already has the secrets {' and '.join(names)}: drop one with DROP SECRET")
    for user, secret in secrets.items():
        auth.set_secrets(user, (*auth.secrets_of(user), secret))


def _drop_secrets(auth: AuthState, command: commands.DropSecrets) -> None:
    for user in command.users:
        if command.name not in _secret_names(auth, user) and not command.if_exists:
            raise _refusal(f"User {user} has no secret named {command.name}: SHOW SECRETS lists the names")
    for user in command.users:
        auth.set_secrets(user, (secret for secret in auth.secrets_of(user) if secret.name != command.name))


def _drop_passwords(auth: AuthState, command: commands.DropPasswords) -> None:
    if auth.administrator in command.users:
        raise _refusal("The administrator must keep a password: change it with ALTER USER")
    accounts = {user: account_id(_password_of(auth, user)) for user in command.users}
    for user, account in accounts.items():
        auth.set_password(user, no_password(account))
