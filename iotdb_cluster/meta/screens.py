"""The screens of a cluster, and the meta commands that change them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec
from msgspec import structs

from iotdb_cluster.auth import AuthState
from iotdb_cluster.common.screens import Screen
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.mqtt_records import account_of
from iotdb_cluster.tables.errors import semantic_error

SCREENS_PER_USER_MAX = 20
USER_SCREENS_MAX = 1_000  # of all users together, except the administrator
ADMINISTRATOR_SCREENS_MAX = 200


def _has_owner(screen: Screen, auth: AuthState) -> bool:
    return not screen.user or account_of(auth, screen.user) == screen.account


class Screens:
    """The screens by owner and name. Each user has names of their own, so none can learn those of another."""

    def __init__(self, dumped: Iterable[Any] = ()) -> None:
        """Load the values of `dump`. Raises ValueError if they are malformed."""
        screens = msgspec.convert(list(dumped), list[Screen])
        self._by_name = {(screen.user, screen.name): screen for screen in screens}

    def __len__(self) -> int:
        return len(self._by_name)

    def all(self) -> list[Screen]:
        return [screen for _, screen in sorted(self._by_name.items())]

    def with_token(self, token_hash: str) -> Screen | None:
        """Return the screen whose link has a token with this hash."""
        return next((screen for screen in self._by_name.values() if screen.token_hash == token_hash), None)

    def dump(self) -> list[dict[str, Any]]:
        """Return the screens as JSON values, ordered by owner and name."""
        return list(msgspec.json.decode(msgspec.json.encode(self.all())))

    def for_backup(self) -> list[dict[str, Any]]:
        """Return `dump` as a restore installs it: with every link paused."""
        return [item | {"is_paused": True} if item["token_hash"] else item for item in self.dump()]

    def forget_ended_accounts(self, auth: AuthState) -> None:
        """Remove the screens whose owner was dropped, or replaced by another account of the same name."""
        self._by_name = {key: screen for key, screen in self._by_name.items() if _has_owner(screen, auth)}

    def adopt(self, screens: Iterable[Screen]) -> None:
        """Add the screens of a dropped user who is back."""
        self._by_name |= {(screen.user, screen.name): screen for screen in screens}

    def apply(self, command: commands.ScreenCommand, auth: AuthState) -> None:
        """Apply a command. Raises CallerError without changing anything."""
        if isinstance(command, commands.ResumeScreens):
            self._resume(set(command.token_hashes))
            return
        if command.user and account_of(auth, command.user) != command.account:
            raise semantic_error(f"user {command.user} was dropped during this statement")
        key = command.user, command.name
        existing = self._by_name.get(key)
        if isinstance(command, commands.CreateScreen):
            self._create(command, existing)
        elif existing is None:
            if not (isinstance(command, commands.DropScreen) and command.if_exists):
                raise semantic_error(f"the screen '{command.name}' does not exist: see SHOW SCREENS")
        elif isinstance(command, commands.DropScreen):
            del self._by_name[key]
        else:
            self._by_name[key] = structs.replace(
                existing, token_hash=command.token_hash, shared_ms=command.shared_ms, is_paused=msgspec.UNSET
            )

    def _resume(self, token_hashes: set[str]) -> None:
        for key, screen in self._by_name.items():
            if screen.token_hash in token_hashes:
                self._by_name[key] = structs.replace(screen, is_paused=msgspec.UNSET)

    def _create(self, command: commands.CreateScreen, existing: Screen | None) -> None:
        user, name, charts = command.user, command.name, tuple(command.charts)
        if existing is None:
            self._check_capacity(user)
            self._by_name[user, name] = Screen(user, command.account, name, charts)
        elif command.replace:
            self._by_name[user, name] = structs.replace(existing, charts=charts)  # its displays keep their link
        elif not command.if_not_exists:
            raise semantic_error(f"the screen '{name}' already exists: choose another name, or replace it")

    def _check_capacity(self, user: str) -> None:
        owners = [owner for owner, _ in self._by_name]
        own_max = SCREENS_PER_USER_MAX if user else ADMINISTRATOR_SCREENS_MAX
        if owners.count(user) >= own_max:
            raise semantic_error(f"this account has reached its limit of {own_max} screens: drop one")
        if user and len(owners) - owners.count("") >= USER_SCREENS_MAX:
            raise semantic_error(
                f"the limit of {USER_SCREENS_MAX} screens is reached: ask the administrator to drop some"
            )
