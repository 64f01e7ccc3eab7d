"""Carries a statement's warnings in the message of a Thrift status, which has no other place for them."""

from collections.abc import Sequence

_SEPARATOR = "\nWarning: "


def with_warnings(message: str, warnings: Sequence[str]) -> str:
    """Append a line to a message for each warning."""
    return _SEPARATOR.join((message, *warnings))


def split_warnings(text: str) -> tuple[str, list[str]]:
    """Return the message and the warnings that `with_warnings` has joined."""
    message, *warnings = text.split(_SEPARATOR)
    return message, warnings
