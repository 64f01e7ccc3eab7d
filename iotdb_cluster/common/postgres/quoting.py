"""Quotes and unquotes strings and names. Table sessions also accept PostgreSQL's escapes and dollar quotes."""

from __future__ import annotations

import re

from iotdb_cluster.common.errors import CallerError, Status

_ESCAPE = re.compile(
    rb"''|\\(?:(?P<octal>[0-7]{1,3})|x(?P<byte>[0-9a-fA-F]{1,2})|(?P<code>u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8})|.)",
    re.DOTALL,
)
_CONTROLS = {b"b": b"\b", b"f": b"\f", b"n": b"\n", b"r": b"\r", b"t": b"\t"}


class LexicalError(CallerError):
    """An unclosed quote or comment, or an invalid escape."""

    def __init__(self, message: str, sqlstate: str = "42601") -> None:
        super().__init__(Status.SQL_PARSE_ERROR, message)
        self.sqlstate = sqlstate


def quote_name(name: str) -> str:
    """Put a name in double quotes, for PostgreSQL or table SQL."""
    return '"' + name.replace('"', '""') + '"'


def quote_string(text: str) -> str:
    """Write a text as a string literal in single quotes."""
    return "'" + text.replace("'", "''") + "'"


def standard_string(token: str) -> str:
    """Rewrite any string literal with plain quotes. Raises LexicalError for an invalid escape."""
    return token if token[0] == "'" else quote_string(unquote(token))


def unquote(token: str) -> str:
    """Return the content of a string literal or quoted name. Raises LexicalError for an invalid escape."""
    if token[0] == "$":
        width = token.index("$", 1) + 1
        return token[width:-width]
    if token[0] not in "eE":
        return token[1:-1].replace(2 * token[0], token[0])
    try:
        unescaped = _ESCAPE.sub(_unescape, token[2:-1].encode()).decode(errors="surrogatepass")
        content = unescaped.encode("utf-16", "surrogatepass").decode("utf-16")  # joins surrogate pairs
    except ValueError, OverflowError:
        raise LexicalError(f"the escapes in {token:.200} are not valid UTF-8", "22021") from None
    if "\0" in content:
        raise LexicalError(f"{token:.200} must not contain a zero byte", "22021")
    return content


def _unescape(escape: re.Match[bytes]) -> bytes:
    if escape["octal"] or escape["byte"]:
        return bytes([int(escape["octal"], 8) % 256 if escape["octal"] else int(escape["byte"], 16)])
    if escape["code"]:
        return chr(int(escape["code"][1:], 16)).encode(errors="surrogatepass")
    character = escape[0][1:]
    if character in b"uU":
        raise LexicalError(r"invalid Unicode escape: write \uXXXX or \UXXXXXXXX", "22025")
    return _CONTROLS.get(character, character)
