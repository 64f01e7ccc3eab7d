"""Converts between names in backquotes and their internal form.

Internally (`schema.paths`), a node with a dot, a star or another special character is enclosed in double quotes.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable

from iotdb_cluster.schema import join_path, split_path
from iotdb_cluster.sql.times import semantic_error

_PLAIN_INSIDE = re.compile(r"[A-Za-z0-9\u2e80-\u9fff/ ,:@#$%&{}()=?!~\[\]\-+_]+")
_PLAIN_SHOWN = re.compile(r"[A-Za-z0-9_\u2e80-\u9fff]+")
IDENTIFIER = "identifier not enclosed with backticks"
_SIGNS = re.compile(r"[:@#${}]")  # that names without quotes may hold in 0.13
_INTO_PLACES = re.compile(r"\$\{[0-9]+\}|::")  # in a target of SELECT INTO: nodes, and the name, of the source
_DIGITS = re.compile(r"[0-9]+")
_NUMBER = re.compile(r"[0-9]+(?:[eE][0-9]+)?")
RESERVED_NAMES = ("time", "timestamp", "root")


def unquoted(text: str) -> str:
    """What stands between quotes of any kind, where a doubled quote is one; a plain word is itself."""
    quote = text[:1]
    return text[1:-1].replace(quote * 2, quote) if quote in ("`", "'", '"') else str(text)


def node_of(text: str) -> str:
    """A node of a path as the statement writes it, in the form in which it is kept."""
    return node_named(unquoted(text)) if text.startswith("`") else str(text)


def node_named(name: str) -> str:
    """Return the internal form of the node with exactly this name."""
    if _PLAIN_INSIDE.fullmatch(name):
        return name
    return '"' + name.replace("\\", "\\\\").replace('"', '\\"') + '"'


def check_plain(*names: str, what: str = "unquoted node name") -> None:
    """Raises CallerError (701) for a name that a statement of 1.0 and later has to put in back quotes."""
    for name in names:
        if _SIGNS.search(name) and name[0] != "`" and _SIGNS.search(_INTO_PLACES.sub("", name)):
            raise semantic_error(
                f"{name} is illegal, {what} can only consist of digits, characters and underscore: use back quotes"
            )


def first_duplicate(names: Iterable[str]) -> str | None:
    return next((name for name, count in Counter(names).items() if count > 1), None)


def needs_backquotes(name: str) -> bool:
    """Whether a typed call of a 1.0+ client must put this measurement name in backquotes."""
    return not _PLAIN_SHOWN.fullmatch(name) or bool(_DIGITS.fullmatch(name)) or name.lower() in RESERVED_NAMES


def shown_node(node: str) -> str:
    """The inverse of `node_of`: in back quotes where the statement would need them. A wildcard is itself."""
    if "*" in node and not node.startswith('"'):
        return node
    name = re.sub(r"\\(.)", r"\1", node[1:-1]) if node.startswith('"') else node
    if _PLAIN_SHOWN.fullmatch(name) and not _NUMBER.fullmatch(name):
        return name
    return "`" + name.replace("`", "``") + "`"


def shown_path(path: str) -> str:
    """A path as clients of 1.0 and later see it."""
    if _PLAIN_PATH.fullmatch(path):
        return path
    return join_path([shown_node(node) for node in split_path(path)])


_PLAIN_PATH = re.compile(r"[A-Za-z_][A-Za-z0-9_]*(?:\.[A-Za-z_][A-Za-z0-9_]*)*")
