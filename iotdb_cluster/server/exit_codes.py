"""Exit codes of the commands, as the documents promise them."""

from __future__ import annotations

import click

DONE = 0  # stopped on request; change done
BAD_ARGUMENTS = 1  # arguments or configuration: key, value, file and line are named
UNREACHABLE = 2  # nobody answered in time
REFUSED = 3  # refused by the cluster, with its reason
DATA_UNUSABLE = 4  # data directory locked, damaged, or made by other settings
INTERRUPTED, TERMINATED = 130, 143


class CommandFailed(click.ClickException):
    """Ends a command: its message is said to the user as it is, `code` is the exit code."""

    def __init__(self, message: str, code: int = BAD_ARGUMENTS) -> None:
        super().__init__(message)
        self.code = code
