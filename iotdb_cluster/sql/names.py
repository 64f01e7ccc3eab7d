"""Converts between names in backquotes and their internal form.

Internally (`schema.paths`), a node with a dot, a star or another special character is enclosed in double quotes.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable

from iotdb_cluster.common.sql_names import backquoted
from iotdb_cluster.schema import join_path, split_path
from iotdb_cluster.sql.times import semantic_error

_PLAIN_INSIDE = re.compile(r"[A-Za-z0-9\u2e80-\u9fff/ ,:@#$%&{}()=?!~\[\]\-+_]+")
_PLAIN_SHOWN = re.compile(r"[A-Za-z0-9_\u2e80-\u9fff]+")
IDENTIFIER = "identifier not enclosed with backticks"
_LEGACY_NAME_CHARS = re.compile(r"[:@#${}]")  # characters that 0.13 allows in unquoted names
_INTO_PLACEHOLDERS = re.compile(r"\$\{[0-9]+\}|::")  # in a target of SELECT INTO
_DIGITS = re.compile(r"[0-9]+")
_NUMBER = re.compile(r"[0-9]+(?:[eE][0-9]+)?")
RESERVED_NAMES = ("time", "timestamp", "root")


def unquote(text: str) -> str:
    """Remove the enclosing quotes of any kind and undo doubled quotes. Unquoted text is returned unchanged."""
    quote = text[:1]
    return text[1:-1].replace(quote * 2, quote) if quote in ("`", "'", '"') else str(text)


def node_of(text: str) -> str:
    """Convert a path node from its SQL spelling, possibly in backquotes, to its internal form."""
    return node_named(unquote(text)) if text.startswith("`") else str(text)


def node_named(name: str) -> str:
    """Return the internal form of the node with exactly this name."""
    if _PLAIN_INSIDE.fullmatch(name):
        return name
    return '"' + name.replace("\\", "\\\\").replace('"', '\\"') + '"'


def check_unquoted_names(*names: str, description: str = "unquoted node name") -> None:
    """Raise CallerError (701) if an unquoted name has characters that need backquotes in 1.0+."""
    for name in names:
        is_suspect = _LEGACY_NAME_CHARS.search(name) and name[0] != "`"
        if is_suspect and _LEGACY_NAME_CHARS.search(_INTO_PLACEHOLDERS.sub("", name)):
            raise semantic_error(
                f"{name} is illegal, {description} can only consist of digits, characters and underscore: "
                "use back quotes"
            )


def first_duplicate(names: Iterable[str]) -> str | None:
    return next((name for name, count in Counter(names).items() if count > 1), None)


def needs_backquotes(name: str) -> bool:
    """Return whether a typed call of a 1.0+ client must put this measurement name in backquotes."""
    return not _PLAIN_SHOWN.fullmatch(name) or bool(_DIGITS.fullmatch(name)) or name.lower() in RESERVED_NAMES


def display_node(node: str) -> str:
    """Convert an internal path node to its SQL spelling, in backquotes if needed. Wildcards stay unchanged."""
    if "*" in node and not node.startswith('"'):
        return node
    name = re.sub(r"\\(.)", r"\1", node[1:-1]) if node.startswith('"') else node
    if _PLAIN_SHOWN.fullmatch(name) and not _NUMBER.fullmatch(name):
        return name
    return backquoted(name)


def display_path(path: str) -> str:
    """Convert an internal path to the spelling that 1.0+ clients see, with backquotes where needed."""
    if _PLAIN_PATH.fullmatch(path):
        return path
    return join_path([display_node(node) for node in split_path(path)])


_PLAIN_PATH = re.compile(r"[A-Za-z_][A-Za-z0-9_]*(?:\.[A-Za-z_][A-Za-z0-9_]*)*")
