"""The account that a session belongs to, and the password or secret with which it has logged in."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from iotdb_cluster.common.errors import CallerError, Status


class SessionEnded(CallerError):
    """The credentials with which a session was opened are no longer valid."""

    def __init__(self, reason: str) -> None:
        super().__init__(Status.NOT_LOGIN, f"the session has ended because {reason}: log in again")


@dataclass(eq=False, slots=True)
class UserAccount:
    """A user's account, shared by all of the user's sessions on one node.

    A user that is dropped and created again has a different account. The node's event loop updates it; any thread may
    read and watch it.
    """

    id: str = ""
    password_hash: str = field(default="", repr=False)
    is_administrator: bool = False
    is_dropped: bool = False
    password_drops: int = 0  # how often this node has seen DROP PASSWORD take effect
    # The hashes of the secrets that were used on this node and are still valid; "" is for the password.
    used_credentials: set[str] = field(default_factory=set, repr=False)
    watchers: dict[Callable[[], object], None] = field(default_factory=dict)

    def notify(self) -> None:
        """Tell the watchers that the account was dropped, or that one of its credentials was revoked."""
        for watcher in list(self.watchers):
            watcher()


@dataclass(eq=False, slots=True)
class Credential:
    """The password or secret of one login. The default, for internal sessions, is always valid."""

    account: UserAccount = field(default_factory=UserAccount)
    secret_hash: str = field(default="", repr=False)  # empty for a password
    # The hashes of the passwords that the client is known to have: that of its login, or those of its last change.
    password_hashes: tuple[str, ...] = field(default=(), repr=False)
    password_drops: int = 0  # the account's count at the login

    @property
    def is_valid(self) -> bool:
        account = self.account
        if account.is_dropped:
            return False
        if self.secret_hash:
            return self.secret_hash in account.used_credentials
        return self.password_drops == account.password_drops

    def knows_password(self, hashed: str) -> bool:
        """Return whether the client has logged in with this password, or has set it."""
        return not self.account.id or hashed in self.password_hashes

    @contextmanager
    def watch(self, on_end: Callable[[], object]) -> Iterator[None]:
        """Call `on_end`, at least once, if the credential becomes invalid before the end of the block."""

        def check() -> None:
            if not self.is_valid:
                on_end()

        self.account.watchers[check] = None
        try:
            check()
            yield
        finally:
            del self.account.watchers[check]
