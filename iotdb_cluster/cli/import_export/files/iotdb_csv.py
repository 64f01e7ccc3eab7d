r"""The CSV dialect of Apache IoTDB's export tool, and its translation to standard CSV.

That tool puts quotes around a string but does not escape the quotes inside. It writes commas, line breaks and
backslashes as `\,`, `\n`, `\r` and `\\`. So `"a\,b"` is valid in both dialects, with different meanings. Our own export
quotes the time of every row that contains a backslash, which IoTDB never does; that tells the two apart.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

_ESCAPED = rb'(?>[^,\\\r\n]|\\[,\\rn"])'
_FIELD = rb'(?:"' + _ESCAPED + rb'++(?<=")|root\.' + _ESCAPED + rb'*+|(?![ \t]*+")(?>[^,\\\r\n]|\\,)*+)'
_LINES = re.compile(rb'(?>(?!"-?\d[\d:.TZ+-]*",)' + _FIELD + rb"(?>," + _FIELD + rb")*+\r?\n)*+")
_LONE_QUOTE = re.compile(rb'"(?<=[^,"\\\r\n]")[^,"\r\n]')  # standard CSV would double it
_LEADING_QUOTE = re.compile(rb',""[^,"\r\n]')
_SPECIAL_FIELD = re.compile(rb'(?<![^,\n])(?!"[^"\\,\r\n]*+"(?:[,\r\n]|\Z))(?=[^,\r\n]*?["\\])(?>[^,\\\r\n]|\\.?)++')
_ESCAPE = re.compile(rb'\\([,\\rn"])')
_CONTROLS = {b"r": b"\r", b"n": b"\n"}


def has_iotdb_escapes(lines: bytes) -> bool:
    r"""Return whether the lines contain something that is typical of Apache IoTDB's CSV and not of standard CSV.

    Its export tool ends lines with CRLF. In other files, `\n` or `\\` is more likely part of a Windows path.
    """
    if b"\\," in lines or _LONE_QUOTE.search(lines):
        return True
    return lines.endswith(b"\r\n") and (b"\\" in lines or _LEADING_QUOTE.search(lines) is not None)


def is_iotdb_csv(chunks: Iterable[bytes]) -> bool:
    """Return whether all complete lines are valid in Apache IoTDB's CSV dialect. Each chunk must start a line."""
    commas = None
    for chunk in chunks:
        chunk = chunk[: chunk.rfind(b"\n") + 1]
        if not _LINES.fullmatch(chunk):
            return False
        for line in chunk.splitlines():
            # In standard CSV, a field that ends in a backslash would be joined to the next one.
            if commas is None or b"\\," in line:
                count = _ESCAPE.sub(b"", line).count(b",")
                commas = count if commas is None else commas
                if count != commas:
                    return False
    return commas is not None


def to_standard_csv(lines: bytes) -> bytes:
    """Translate complete lines from Apache IoTDB's CSV dialect to standard CSV."""
    return _SPECIAL_FIELD.sub(_standard_field, lines)


def _standard_field(match: re.Match[bytes]) -> bytes:
    field = match[0]
    if len(field) > 1 and field[:1] == field[-1:] == b'"':
        field = field[1:-1]
    text = _ESCAPE.sub(lambda escape: _CONTROLS.get(escape[1], escape[1]), field)
    return b'"' + text.replace(b'"', b'""') + b'"'
