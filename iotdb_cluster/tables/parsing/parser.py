"""The entry points for parsing table statements and DELETE conditions."""

from __future__ import annotations

import re
from functools import cache as once

from lark import Lark

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.sql.lalr import Builder, grammar_of, run_parser
from iotdb_cluster.sql.names import unquoted
from iotdb_cluster.sql.source import shown
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.parsing.common import TableSource
from iotdb_cluster.tables.parsing.definitions import DefinitionRules
from iotdb_cluster.tables.parsing.lexer import GRAMMAR, QUOTED_NAME, SPACE, STRING, TERMINALS, TableLexer
from iotdb_cluster.tables.parsing.rules import CommonRules, ConditionRules, PrivilegeRules, RowRules, SessionRules
from iotdb_cluster.tables.statements import Comparison, Condition, Junction, Select, TableStatement, TreeStatement

_QUERY = re.compile(rf"{SPACE}(?:\(|(?:select|with|values|table|explain)\b)", re.IGNORECASE)
_SHARED_WITH_TREE = re.compile(
    rf"{SPACE}(?:(?:create|drop|alter|list)\s+(?:user|role)|(?:grant|revoke)\s+role|kill|clear|set\s+system"
    r"|(?:load|set)\s+configuration|(?:start|stop)\s+repair"
    r"|show\s+(?:version|variables|cluster|clusterid|(?:data|config|ai)nodes|(?:data\s+|schema\s+)?regions))\b",
    re.IGNORECASE,
)
_OF_ANY_SESSION = re.compile(r"\s*+(?:set\s+sql_dialect|show\s+current_(?:sql_dialect|database))\b", re.IGNORECASE)
_QUOTED = re.compile(f"{STRING}|{QUOTED_NAME}")


@once
def table_parser() -> Lark:
    rules = (CommonRules(), SessionRules(), DefinitionRules(), RowRules(), ConditionRules(), PrivilegeRules())
    return grammar_of(GRAMMAR, TERMINALS, TableLexer, Builder({}, *rules))


def needs_warm_up() -> bool:
    """Return whether the next call may have to build the parser, which takes too long for the event loop."""
    return not table_parser.cache_info().currsize


def is_query(text: str) -> bool:
    return _QUERY.match(text) is not None


def is_of_any_session(text: str) -> bool:
    """Return whether tree sessions also accept this statement of the table grammar."""
    return _OF_ANY_SESSION.match(text) is not None


def _backquoted(match: re.Match[str]) -> str:
    return "`" + unquoted(match[0]).replace("`", "``") + "`" if match[0].startswith('"') else match[0]


def parse_statement(text: str, context: ParseContext, database: str | None) -> TableStatement:
    """Parse a statement of a session whose current database is `database`. Raises CallerError."""
    if is_query(text):
        return Select(text)
    if _SHARED_WITH_TREE.match(text):
        return TreeStatement(_QUOTED.sub(_backquoted, text))
    return run_parser(table_parser(), TableSource(text, context, database), TableStatement)


def parse_condition(text: str, context: ParseContext) -> Condition:
    """Parse the condition of a DELETE. Raises CallerError."""
    try:
        condition = run_parser(table_parser(), TableSource(text, context, None, "_ONLY_CONDITION"), object)
    except CallerError as error:
        if error.code is not Status.SQL_PARSE_ERROR:
            raise
        condition = None
    if not isinstance(condition, Comparison | Junction):
        raise semantic_error(
            f"DELETE does not support the condition {shown(text)}: compare the time with constants, test tags with "
            "=, IN or IS NULL, and combine these with AND and OR"
        )
    return condition
