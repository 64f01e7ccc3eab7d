"""Parsed statements about screens."""

from __future__ import annotations

from typing import ClassVar

from iotdb_cluster.tables.statement_checks import Allowed, Caller
from iotdb_cluster.tables.statements import ReadOnlyStatement, TableStatement


class ScreenChange(TableStatement, frozen=True):
    """The base of the statements that change one screen. Without a `user`, it is the caller's."""

    name: str
    user: str | None

    def authorize(self, caller: Caller) -> None:
        if self.user not in (None, caller.user):
            caller.require_administrator(
                "No permissions for this operation: only the administrator can change the screens of other users"
            )


class CreateScreen(ScreenChange, frozen=True):
    charts: tuple[str, ...]
    replace: bool
    if_not_exists: bool


class DropScreen(ScreenChange, frozen=True):
    if_exists: bool


class ShareScreen(ScreenChange, frozen=True):
    """SHARE SCREEN, which returns a new link and revokes the previous one."""

    is_query: ClassVar = True  # so a call that would discard the link is refused


class UnshareScreen(ScreenChange, frozen=True):
    """UNSHARE SCREEN, which revokes the link. A leaked link must be revocable in any mode."""

    allowed: ClassVar = Allowed.ALWAYS


class ResumeScreen(ScreenChange, frozen=True):
    """ALTER SCREEN ... RESUME, for a link that a restore has paused."""


class ResumeScreens(TableStatement, frozen=True):
    """ALTER SCREENS RESUME, which resumes the links of all screens that SHOW SCREENS lists."""

    def authorize(self, caller: Caller) -> None:
        """Permit every user: it affects only the screens that the user may change."""


class ShowScreens(ReadOnlyStatement, frozen=True):
    def authorize(self, caller: Caller) -> None:
        """Permit every user: the listing has only the screens that the user may change."""
