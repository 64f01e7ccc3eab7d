"""Decodes scripts, property files and files of secrets. Their encoding is never guessed."""

from __future__ import annotations


class UndecodableText(ValueError):
    """Some bytes are not UTF-8 text. The message names the line."""


def decode_text(data: bytes, *, first_line: int = 1) -> str:
    """Return the text without a byte order mark. Raises UndecodableText."""
    try:
        text = data.decode()
    except UnicodeDecodeError as error:
        before = data[: error.start].decode()
    else:
        if "\0" not in text:  # UTF-16 without a mark is valid UTF-8, but has zero bytes
            return text.removeprefix("\ufeff")
        before = text.partition("\0")[0]
    line = first_line + max(before.count("\n"), before.count("\r"))
    raise UndecodableText(f"line {line}: the text is not UTF-8")
