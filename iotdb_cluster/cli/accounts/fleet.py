"""Compares the accounts of a fleet with a file of secrets, and runs the statements that are still missing."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from iotdb_cluster.cli.accounts.secrets_file import SecretsFile
from iotdb_cluster.cli.client.connection import ServerConnection
from iotdb_cluster.common.login_gaps import LoginGap
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.common.secrets import SECRETS_PER_USER, fingerprint_of, hash_secret

BATCH_USERS = 500
_INVALID = "the server does not accept the secret in the file. Check the host and the file, or remove those lines"
_UNKNOWN = "there is no such account, or it has nothing to rotate. Use iotdb accounts create"
_FULL = "there are already two secrets. Finish the previous rotation with iotdb accounts revoke"
_IN_USE = "the last login used another secret or a password. Repeat this after the device has switched, or add --force"
_SILENT = (
    "node {} did not respond, and may know of a later login with another secret or a password. Repeat this when that "
    "node is back, or add --force"
)
_UNSEEN = (
    "no login with the secret in the file is known, and logins from before an upgrade, a restore or the loss of a node "
    "are forgotten. Repeat this after the device has switched, or add --force"
)
_NEWER = "there is a newer secret than that in the file. Check --keep, or add --force to abandon the rotation"


class ListedSecret(NamedTuple):
    """A row of SHOW SECRETS. For a chosen password, only `last_login` is set."""

    name: str | None
    fingerprint: str | None
    created: int | None
    last_login: int | None


class FleetAccounts:
    """Changes many accounts over one connection. `skipped` has the users that it had to leave unchanged, by reason."""

    def __init__(self, connection: ServerConnection) -> None:
        self._connection = connection
        self._gaps: dict[int, int] = {}  # the `until_ms` of each `LoginGap` that was reported, by its `silent_node`
        self.skipped = defaultdict[str, list[str]](list)

    def create(self, users: Sequence[str], role: str, file: SecretsFile) -> tuple[int, list[str]]:
        """Give each user an account and a secret. Return how many got a secret, and whose secret is not in the file."""
        missing = self._missing_from(file, users)
        self._run("CREATE USERS", missing, f"WITH ROLE {quote_name(role)}")
        elsewhere = dict.fromkeys(user for user, listed in missing.items() if any(secret.name for secret in listed))
        return self._generate([user for user in missing if user not in elsewhere], file), list(elsewhere)

    def rotate(self, users: Sequence[str], file: SecretsFile) -> int:
        """Give each user who is not in the file one more secret, and return their number."""
        rotated = []
        for user, listed in self._missing_from(file, users).items():
            if not listed:
                self.skipped[_UNKNOWN].append(user)
            elif sum(secret.name is not None for secret in listed) >= SECRETS_PER_USER:
                self.skipped[_FULL].append(user)
            else:
                rotated.append(user)
        return self._generate(rotated, file)

    def revoke_others(self, kept_secrets: Mapping[str, str], *, is_forced: bool) -> tuple[int, int]:
        """Leave these users only these secrets. Return the numbers of revoked secrets and passwords."""
        users_by_name = defaultdict[str | None, list[str]](list)
        for user, listed in self._listed(kept_secrets).items():
            kept = _find(kept_secrets[user], listed)
            others = [secret for secret in listed if secret is not kept]
            if kept is None:
                self.skipped[_INVALID].append(user)
            elif not is_forced and kept is not listed[-1]:
                self.skipped[_NEWER].append(user)
            elif not is_forced and (reason := self._reason_to_wait(kept, others)):
                self.skipped[reason].append(user)
            else:
                for other in others:
                    users_by_name[other.name].append(user)

        with_password = users_by_name.pop(None, [])
        self._run("DROP PASSWORD FOR USER", with_password)
        for name, users in users_by_name.items():
            self._run(f"DROP SECRET IF EXISTS {quote_name(name or '')} FOR USER", users)
        return sum(map(len, users_by_name.values())), len(with_password)

    def _reason_to_wait(self, kept: ListedSecret, others: Sequence[ListedSecret]) -> str:
        """Return why a device may still depend on one of its other credentials, or an empty string."""
        if any((other.last_login or 0) > (kept.last_login or 0) for other in others):
            return _IN_USE
        for silent_node, until_ms in self._gaps.items():
            until = until_ms * PER_MS[self._connection.properties.timestampPrecision]
            if not any((other.created or 0) <= until for other in others):
                continue
            if silent_node and (kept.last_login or 0) <= until:
                return _SILENT.format(silent_node)
            if kept.last_login is None:
                return _UNSEEN
        return ""

    def _missing_from(self, file: SecretsFile, users: Sequence[str]) -> dict[str, list[ListedSecret]]:
        """Return the users that the file lacks with their credentials, after revoking those of an interrupted run."""
        missing = {}
        with_lost_secret = []
        for user, listed in self._listed(users).items():
            if user not in file.by_user:
                missing[user] = [secret for secret in listed if secret.name != file.lost_name]
                if missing[user] != listed:
                    with_lost_secret.append(user)
            elif _find(file.by_user[user], listed) is None:
                self.skipped[_INVALID].append(user)
        self._run(f"DROP SECRET IF EXISTS {quote_name(file.lost_name)} FOR USER", with_lost_secret)
        return missing

    def _generate(self, users: Sequence[str], file: SecretsFile) -> int:
        rows = self._run(f"CREATE SECRET {quote_name(file.reserve_name())} FOR USER", users) if users else []
        file.complete(dict(rows))
        return len(rows)

    def _listed(self, users: Iterable[str]) -> dict[str, list[ListedSecret]]:
        """Return each user's password and secrets, the newest secret last."""
        listed: dict[str, list[ListedSecret]] = {user: [] for user in users}
        for user, _, *fields in self._run("SHOW SECRETS FOR USER", listed):
            listed[user].append(ListedSecret(*fields))
        return listed

    def _run(self, beginning: str, users: Iterable[str], ending: str = "") -> list[Any]:
        """Run a statement for the users in batches, and return the rows of all results."""
        names = list(map(quote_name, users))
        rows: list[tuple[Any, ...]] = []
        for start in range(0, len(names), BATCH_USERS):
            result = self._connection.execute(f"{beginning} {', '.join(names[start : start + BATCH_USERS])} {ending}")
            if isinstance(result, str):
                continue
            for gap in filter(None, map(LoginGap.from_warning, result.warnings)):
                self._gaps[gap.silent_node] = max(gap.until_ms, self._gaps.get(gap.silent_node, 0))
            for page in result.pages():
                rows += zip(*(column.cells.tolist() for column in page.columns), strict=True)
        return [[cell.decode() if isinstance(cell, bytes) else cell for cell in row] for row in rows]


def _find(secret: str, listed: Sequence[ListedSecret]) -> ListedSecret | None:
    fingerprint = fingerprint_of(hash_secret(secret))
    return next((each for each in listed if each.fingerprint == fingerprint), None)
