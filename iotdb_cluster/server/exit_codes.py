"""The documented exit codes of the commands."""

from __future__ import annotations

import click

DONE = 0  # stopped on request; change done
BAD_ARGUMENTS = 1  # arguments or configuration: key, value, file and line are named
UNREACHABLE = 2  # no node responded in time
REFUSED = 3  # refused by the cluster, with its reason
DATA_UNUSABLE = 4  # data directory locked, corrupt, or created with other settings
INTERRUPTED, TERMINATED = 130, 143


class CommandFailed(click.ClickException):
    """An error that ends a command. Its message is printed verbatim, and `code` is the exit code."""

    def __init__(self, message: str, code: int = BAD_ARGUMENTS) -> None:
        super().__init__(message)
        self.code = code
