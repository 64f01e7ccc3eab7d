"""Predicts final errors. Any other final error of a valid request fails the run."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from tests.installation.model import Violation
from tests.installation.wire import WRONG_LOGIN, RequestFailed

# The errors on all ports, by their status codes or SQLSTATEs.
NO_LOGIN = f"^{WRONG_LOGIN}: "
NO_PRIVILEGE = r"^(803|403|42501): "
_NOT_CREATED = r"^(803|403|400|507): .*(CREATE|ALTER)"  # by a sender that may not
_EARLIER_TAG = r"^(803|403): .*a row with .*x IS NULL"  # only the table knows the earlier names of its tags
_NO_TAGS = "may identify devices"  # an import asks for the tags of a table that it would create
NO_TABLE = rf"^(500|550|42P01): |{_NOT_CREATED}|{_EARLIER_TAG}|{_NO_TAGS}"
NO_COLUMN = rf"^(616|42703): |{_NOT_CREATED}"
NO_SPACE_FOR_UNDO = "this could not be undone, because"
LOST_CLUSTER = (NO_LOGIN, NO_TABLE, "No such user", "the link 'up' does not exist")


@dataclass(eq=False)
class Refusal:
    """A time in which some `users`, or else all, can get certain errors."""

    errors: Collection[str]
    users: Collection[str]
    keeps_messages: bool  # MQTT then acknowledges readings that only a replay stores


class Refusals:
    """The refusals of one cluster."""

    def __init__(self) -> None:
        self.begun: list[Refusal] = []
        self._current: list[Refusal] = []

    @contextmanager
    def predicting(self, *errors: str, users: Collection[str] = (), keeps_messages: bool = False) -> Iterator[None]:
        refusal = Refusal(errors, users, keeps_messages)
        self.begun.append(refusal)
        self._current.append(refusal)
        yield
        self._current.remove(refusal)

    @contextmanager
    def checking(self, user: str, request: str, *also: str) -> Iterator[list[Refusal]]:
        """Check the final error of an attempt. Afterwards, the list has the user's refusals that have overlapped it."""
        earlier = list(self._current)
        count = len(self.begun)
        overlapping: list[Refusal] = []

        def collect() -> None:
            overlapping.extend(each for each in earlier + self.begun[count:] if not each.users or user in each.users)

        try:
            yield overlapping
        except RequestFailed as error:
            collect()
            patterns = [*filter(None, also), *(pattern for refusal in overlapping for pattern in refusal.errors)]
            if error.is_final and not any(re.search(pattern, str(error)) for pattern in patterns):
                raise Violation("a valid request has got a final error", f"{user}: {request[:200]}: {error}") from None
            raise
        collect()
