"""Generates names that would be code in SQL, a shell, a terminal or a spreadsheet, and parses statements with them."""

from typing import Any

from hypothesis import strategies as st
from sqlglot import exp

from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.sql import parser as tree_parser
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.table_sql.parse import parser as query_parser
from iotdb_cluster.table_sql.parse.literals import split_statement
from iotdb_cluster.tables.parsing.parser import parse_statement

_PIECES = (
    *("'", '"', "`", "\\", ";", "--", "/*", "*/", ".", ",", " ", "(", ")", "*", "$(id)", "$HOME", "&", "|", "#"),
    *("=", "+", "-", "@", "\t", "\n", "\r", "\x1b[2J", "\x9b1m", "\x07", "\x7f"),
    *("a", "Pump", "7", "1e3", "5m", "é", "温", "if", "table", "select", "root", "time", "; DROP USER bob"),
)
HOSTILE_TEXT = st.lists(st.sampled_from(_PIECES), min_size=1, max_size=6).map("".join)


def parse_table_statement(text: str) -> Any:
    return parse_statement(text, ParseContext(), "current")


def parse_tree_statement(text: str) -> Any:
    return tree_parser.parse(text, ParseContext(), CURRENT_DIALECT)


def parse_query(text: str) -> exp.Expr:
    return query_parser.parse(split_statement(text))
