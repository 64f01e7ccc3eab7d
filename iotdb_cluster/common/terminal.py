"""Keeps control characters in users' text from reaching a terminal, which would run them as commands.

`protect_terminals` filters standard output and standard error, so code that prints needs no escapes of its own. Pipes
and files get the exact text. Only `cli.drawing` and the line editor write past the filter.
"""

from __future__ import annotations

import codecs
import io
import re
import sys
from typing import Any, TextIO, cast

# C0, DEL and C1, Unicode's line separators, and the surrogates that stand for the invalid bytes of a file name.
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]")


def printable(text: str, keep: str = "") -> str:
    r"""Return a text with its control characters written as `\n` or `\x1b`, except those in `keep`."""
    if text.isprintable():
        return text
    return _CONTROL.sub(lambda match: match[0] if match[0] in keep else ascii(match[0])[1:-1], text)


class _FilteredText:
    """A text stream that escapes every control character except newlines and tabs."""

    def __init__(self, target: TextIO) -> None:
        self.target = target
        self.buffer = _FilteredBytes(self)

    def write(self, text: str) -> int:
        if not isinstance(text, str):  # click tells text streams from binary ones by this error
            raise TypeError(f"write() argument must be str, not {type(text).__name__}")
        self.target.write(printable(text, keep="\n\t"))
        return len(text)

    def writelines(self, lines: list[str]) -> None:
        self.write("".join(lines))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.target, name)


class _FilteredBytes(io.BufferedIOBase):
    """The binary side of a filtered stream. Bytes that are not UTF-8 are escaped too."""

    def __init__(self, text: _FilteredText) -> None:
        self._text = text
        self._decoder = codecs.getincrementaldecoder("utf-8")("backslashreplace")

    def writable(self) -> bool:
        return True

    def isatty(self) -> bool:
        return True

    def write(self, data: Any, /) -> int:
        octets = bytes(data)
        self._text.write(self._decoder.decode(octets))
        self._text.flush()
        return len(octets)


def filtered(stream: TextIO) -> TextIO:
    """Return a stream with the filter if it is a terminal, and otherwise unchanged."""
    if stream is None or unfiltered(stream) is not stream or not stream.isatty():
        return stream
    return cast(TextIO, _FilteredText(stream))


def unfiltered(stream: object) -> TextIO:
    """Return the stream behind the filter. The caller must escape users' text itself."""
    return cast(TextIO, stream.target if isinstance(stream, _FilteredText) else stream)


def protect_terminals() -> None:
    """Filter standard output and standard error for the rest of the process, which includes a final traceback."""
    sys.stdout, sys.stderr = filtered(sys.stdout), filtered(sys.stderr)
