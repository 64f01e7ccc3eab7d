"""Strings with backslash escapes and dollar-quoted strings, which both dialects accept."""

from __future__ import annotations

import re

from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.select.errors import shorten

# Parts of the lexers' patterns.
ESCAPED_STRING = r"E'(?>[^'\\]++|''|\\.)*+'"
DOLLAR_STRING = r"(?P<tag>\$(?:[^\W\d]\w*+)?\$).*?(?-i:(?P=tag))"

_ESCAPE = re.compile(
    rb"''|\\(?:(?P<octal>[0-7]{1,3})|x(?P<byte>[0-9a-fA-F]{1,2})|(?P<code>u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8})|.)",
    re.DOTALL,
)
_CONTROLS = {b"b": b"\b", b"f": b"\f", b"n": b"\n", b"r": b"\r", b"t": b"\t"}


def standard_string(token: str) -> str:
    """Rewrite an escaped or dollar-quoted string with plain quotes. Raises CallerError for an invalid escape."""
    if token[0] == "$":
        width = token.index("$", 1) + 1
        content = token[width:-width]
    else:
        try:
            unescaped = _ESCAPE.sub(_unescape, token[2:-1].encode()).decode(errors="surrogatepass")
            content = unescaped.encode("utf-16", "surrogatepass").decode("utf-16")  # joins surrogate pairs
        except (ValueError, OverflowError):
            raise semantic_error(f"the escapes in {shorten(token)} are not valid UTF-8", "22021") from None
        if "\0" in content:
            raise semantic_error(f"{shorten(token)} must not contain a zero byte", "22021")
    return "'" + content.replace("'", "''") + "'"


def _unescape(escape: re.Match[bytes]) -> bytes:
    if escape["octal"] or escape["byte"]:
        return bytes([int(escape["octal"], 8) % 256 if escape["octal"] else int(escape["byte"], 16)])
    if escape["code"]:
        return chr(int(escape["code"][1:], 16)).encode(errors="surrogatepass")
    character = escape[0][1:]
    if character in b"uU":
        raise semantic_error(r"invalid Unicode escape: write \uXXXX or \UXXXXXXXX", "22025")
    return _CONTROLS.get(character, character)
