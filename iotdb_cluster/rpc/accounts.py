"""The account that a session belongs to. A user that is dropped and created again has a different account."""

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

    The node's event loop updates it; any thread may read and watch it.
    """

    id: str = ""
    password_hash: str = field(default="", repr=False)
    is_administrator: bool = False
    is_dropped: bool = False
    _watchers: dict[Callable[[], object], None] = field(default_factory=dict)

    def drop(self) -> None:
        """Mark the account as dropped and notify its watchers."""
        self.is_dropped = True
        for watcher in list(self._watchers):
            watcher()

    @contextmanager
    def watch(self, on_drop: Callable[[], object]) -> Iterator[None]:
        """Call `on_drop`, at least once, if the account is dropped before the end of the block."""
        self._watchers[on_drop] = None
        try:
            if self.is_dropped:
                on_drop()
            yield
        finally:
            del self._watchers[on_drop]
