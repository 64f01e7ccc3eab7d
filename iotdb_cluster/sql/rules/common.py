"""Helpers for the grammar rules."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NoReturn

from lark.lexer import Token

from iotdb_cluster.common.password_masking import masked_excerpt
from iotdb_cluster.sql.names import check_unquoted_names
from iotdb_cluster.sql.source import SOURCE, syntax_error

type Clause = dict[str, Any]  # the fields of a statement that one clause sets


def raise_syntax_error(token: Any = None) -> NoReturn:
    """Raise a syntax error, at this token if given, for a form that the grammar is too general to exclude."""
    text = SOURCE.get().text
    position = getattr(token, "start_pos", None) or 0
    excerpt = masked_excerpt(text, position, position + 40)
    raise syntax_error(text, position, f"no viable alternative at input '{excerpt}'")


def check_names(*names: Token, description: str = "unquoted node name") -> None:
    """Raise CallerError for a name that needs backquotes in this dialect."""
    if SOURCE.get().grammar.strict_names:
        for name in names:
            if name.isdecimal():
                raise_syntax_error(name)
        check_unquoted_names(*names, description=description)


def fields_of(parts: Iterable[Any]) -> Clause:
    """Merge the `Clause` dicts among a rule's children into one dict of statement fields."""
    fields: Clause = {}
    for part in parts:
        if isinstance(part, dict):
            fields |= part
    return fields


def require_root(path: str) -> None:
    if path != "root" and not path.startswith("root."):
        raise_syntax_error()
