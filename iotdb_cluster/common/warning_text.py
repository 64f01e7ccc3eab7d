"""The type of every warning for a user, its label, and its place in the message of a Thrift status.

A warning is for an action that is safe to complete. `tests/repo/warnings.toml` has the reason for each.
"""

from collections.abc import Iterable
from typing import NewType

WarningText = NewType("WarningText", str)  # without the label

_LABEL = "Warning: "


def labeled(warning: WarningText, *, lower: bool = False) -> str:
    """Return a warning as a line to print. `lower` suits a command whose other lines start in lower case."""
    return (_LABEL.lower() if lower else _LABEL) + warning


def about(subject: str, warning: WarningText) -> WarningText:
    """Put the name of the file, node or object that a warning concerns in front of it."""
    return WarningText(f"{subject}: {warning}")


def present(*warnings: WarningText | None) -> tuple[WarningText, ...]:
    """Return the warnings that are neither None nor empty, each once."""
    return tuple(dict.fromkeys(filter(None, warnings)))


def with_warnings(message: str, warnings: Iterable[WarningText]) -> str:
    """Append a line for each warning to the message of a Thrift status, which has no other place for them."""
    return "\n".join((message, *map(labeled, warnings)))


def split_warnings(text: str) -> tuple[str, list[WarningText]]:
    """Return the message and the warnings that `with_warnings` has joined."""
    message, *warnings = text.split("\n" + _LABEL)
    return message, [WarningText(warning) for warning in warnings]
