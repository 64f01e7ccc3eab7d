"""Generates the module from which the console reads the quotes and comments of each dialect."""

from __future__ import annotations

import json

from iotdb_cluster.common import lexical_rules as rules
from iotdb_cluster.common.password_masking import DATA_STATEMENT, MISPLACED_QUOTE

_PIECE_CHARS = 60  # with its escapes, a piece fits a line


def _expression(pattern: str, flags: str = "") -> str:
    """Translate a pattern to JavaScript. The spans never backtrack, so they do without possessive quantifiers."""
    for python, javascript in (("(?-i:(?P=tag))", r"\k<tag>"), ("(?P<", "(?<"), ("(?>", "(?:"), ("*+", "*")):
        pattern = pattern.replace(python, javascript)
    pieces = (json.dumps(pattern[start : start + _PIECE_CHARS]) for start in range(0, len(pattern), _PIECE_CHARS))
    source = " +\n    ".join(pieces)
    return f'new RegExp(\n  {source},\n  "{flags}",\n)'


def lexical_module() -> str:
    """Return the text of the module."""
    patterns = {
        "COMMENT": _expression(rules.open_ended(rules.COMMENTS)),
        "CLOSED_COMMENT": _expression(f"^{rules.closed(rules.COMMENTS)}$"),
        "TABLE_STRING": _expression(rules.open_ended(rules.TABLE.strings)),
        "TABLE_NAME": _expression(rules.open_ended(rules.TABLE.names)),
        "TREE_STRING": _expression(rules.open_ended(rules.TREE.strings)),
        "TREE_NAME": _expression(rules.open_ended(rules.TREE.names)),
        "STRING_OPENING": _expression(rules.opening(rules.TABLE.strings + rules.TREE.strings)),
        "TREE_COMMENT_AT_START": _expression(rules.TREE_COMMENT_AT_START, "y"),
        "TREE_COMMENT_IN_QUERY": _expression(rules.TREE_COMMENT_IN_QUERY, "y"),
        "TREE_COMMENT": _expression(rules.TREE_COMMENT, "y"),
        "TABLE_STATEMENT_IN_TREE": _expression(f"^{rules.TABLE_STATEMENT_IN_TREE}", "i"),
        "DATA_STATEMENT": _expression(DATA_STATEMENT, "i"),
        "MISPLACED_QUOTE": _expression(MISPLACED_QUOTE, "i"),
    }
    header = "// Generated from common/lexical_rules.py and common/password_masking.py. Do not edit.\n\n"
    return header + "".join(f"export const {name} = {code};\n" for name, code in patterns.items())
