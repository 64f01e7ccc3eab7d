"""The warnings of SHOW SECRETS about logins that it may lack. `iotdb accounts` reads them, so their form is fixed."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from iotdb_cluster.common.warning_text import WarningText

_EPOCH = datetime.fromtimestamp(0, UTC)
_WARNING = re.compile(r"LastLogin may lack logins up to (\S+), because (?:node ([0-9]+) did not respond)?")


class LoginGap(NamedTuple):
    """Logins up to a time that may be unknown: those on a node that is silent or, if that is 0, forgotten ones."""

    until_ms: int
    silent_node: int = 0

    @property
    def warning(self) -> WarningText:
        until = (_EPOCH + timedelta(milliseconds=self.until_ms)).isoformat(timespec="milliseconds")
        reason = "of an upgrade, a restore, or the loss of a node or its files"
        if self.silent_node:
            reason = f"node {self.silent_node} did not respond"
        return WarningText(f"LastLogin may lack logins up to {until}, because {reason}")

    @staticmethod
    def from_warning(warning: WarningText) -> LoginGap | None:
        """Return the gap that a warning describes, or None for any other warning."""
        if (match := _WARNING.match(warning)) is None:
            return None
        return LoginGap((datetime.fromisoformat(match[1]) - _EPOCH) // timedelta(milliseconds=1), int(match[2] or 0))
