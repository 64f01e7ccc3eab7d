"""Generates the module from which the console reads the quotes and comments of each dialect."""

from __future__ import annotations

import re

from iotdb_cluster.common import lexical_rules as rules
from iotdb_cluster.common.password_masking import DATA_STATEMENT, MISPLACED_QUOTE


def _literal(pattern: str, flags: str = "") -> str:
    """Translate a pattern to JavaScript. The spans never backtrack, so they do without possessive quantifiers."""
    for python, javascript in (("(?-i:(?P=tag))", r"\k<tag>"), ("(?P<", "(?<"), ("(?>", "(?:"), ("*+", "*")):
        pattern = pattern.replace(python, javascript)
    return "/" + re.sub(r"(?<!\\)/", r"\\/", pattern) + "/" + flags


def lexical_module() -> str:
    """Return the text of the module."""
    patterns = {
        "COMMENT": _literal(rules.open_ended(rules.COMMENTS)),
        "CLOSED_COMMENT": _literal(f"^{rules.closed(rules.COMMENTS)}$"),
        "TABLE_STRING": _literal(rules.open_ended(rules.TABLE.strings)),
        "TABLE_NAME": _literal(rules.open_ended(rules.TABLE.names)),
        "TREE_STRING": _literal(rules.open_ended(rules.TREE.strings)),
        "TREE_NAME": _literal(rules.open_ended(rules.TREE.names)),
        "STRING_OPENING": _literal(rules.opening(rules.TABLE.strings + rules.TREE.strings)),
        "TREE_COMMENT_AT_START": _literal(rules.TREE_COMMENT_AT_START, "y"),
        "TREE_COMMENT_IN_QUERY": _literal(rules.TREE_COMMENT_IN_QUERY, "y"),
        "TREE_COMMENT": _literal(rules.TREE_COMMENT, "y"),
        "TABLE_STATEMENT_IN_TREE": _literal(f"^{rules.TABLE_STATEMENT_IN_TREE}", "i"),
        "DATA_STATEMENT": _literal(DATA_STATEMENT, "i"),
        "MISPLACED_QUOTE": _literal(MISPLACED_QUOTE, "i"),
    }
    header = "// Generated from common/lexical_rules.py and common/password_masking.py. Do not edit.\n\n"
    return header + "".join(f"export const {name} = {literal};\n" for name, literal in patterns.items())
