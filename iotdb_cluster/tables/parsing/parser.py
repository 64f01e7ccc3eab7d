"""The entry points for parsing table statements and DELETE conditions."""

from __future__ import annotations

import re
from functools import cache as once

from lark import Lark

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.lexical_rules import TABLE, TABLE_STATEMENT_IN_TREE, closed, open_ended, opening
from iotdb_cluster.common.postgres.quoting import standard_string
from iotdb_cluster.common.sql_names import backquoted
from iotdb_cluster.sql.lalr import TreeBuilder, build_parser, run_parser
from iotdb_cluster.sql.names import unquote
from iotdb_cluster.sql.source import abbreviate, account_hint, with_hint
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import semantic_error, syntax_error
from iotdb_cluster.tables.parsing.alerts import AlertRules, ReceiverRules
from iotdb_cluster.tables.parsing.definitions import DefinitionRules
from iotdb_cluster.tables.parsing.lexer import GRAMMAR, SPACE, TERMINALS, TableLexer
from iotdb_cluster.tables.parsing.links import LinkRules, SiteRules
from iotdb_cluster.tables.parsing.names import FindSpelled, TableStatementSource
from iotdb_cluster.tables.parsing.prepared import PreparedRules
from iotdb_cluster.tables.parsing.rules import (
    CommonRules,
    ConditionRules,
    HistoryRules,
    MqttStatementRules,
    PrivilegeRules,
    RowRules,
    SessionRules,
)
from iotdb_cluster.tables.parsing.screens import ScreenRules
from iotdb_cluster.tables.parsing.secrets import SecretRules
from iotdb_cluster.tables.parsing.tag_conditions import TagConditionRules
from iotdb_cluster.tables.parsing.undo import UndoRules
from iotdb_cluster.tables.statements import (
    Condition,
    DeleteComparison,
    Junction,
    TableSelect,
    TableStatement,
    TreeStatement,
)

_QUERY = re.compile(rf"{SPACE}(?:\(|(?:select|from|with|values|table|explain)\b)", re.IGNORECASE)
_SHARED_WITH_TREE = re.compile(
    rf"{SPACE}(?:(?:create|drop|alter|list)\s+(?:user|role)|(?:grant|revoke)\s+role|kill|clear|set\s+system"
    r"|(?:load|set)\s+configuration|(?:start|stop)\s+repair|show\s+available"
    r"|show\s+(?:version|variables|cluster|clusterid|(?:data|config|ai)nodes|(?:data\s+|schema\s+)?regions))\b",
    re.IGNORECASE,
)
_SHARED_WITH_LEGACY = re.compile(rf"{SPACE}(?:(?:full|show)\s+merge|tracing)\b", re.IGNORECASE)
_OF_ANY_SESSION = re.compile(TABLE_STATEMENT_IN_TREE, re.IGNORECASE)
_KEYWORDS_BEFORE_SECRET = re.compile(r"\b(?:create|alter)\s++(link|receiver)\b", re.IGNORECASE)
_GRANT_WITH_CONDITION = re.compile(rf"{SPACE}(?:grant|revoke)\b.*?\bwhere\b", re.IGNORECASE | re.DOTALL)
_TAG_GRANT_HINT = (
    "A grant by tag looks like GRANT SELECT ON t WHERE site IN ('a', 'b') AND unit = current_user TO USER name; "
    "see docs/tag-grants.md"
)
_TIMESCALE_OPTION = re.compile(r"\b(?:timescaledb|tsdb)\.(?:continuous|materialized_only)\b", re.IGNORECASE)
_TIMESCALE_HINT = (
    "Leave out the options of TimescaleDB, and write CREATE MATERIALIZED VIEW name AS SELECT ...: "
    "every materialized view is kept current, and needs no refresh policy"
)
# The beginnings of statements, and their forms. The tokens that the parser expected are too many to be of help.
_FORMS = {
    r"create\s+(?:or\s+replace\s+)?alert": (
        "Write CREATE ALERT name ON table WHEN temp > 5 AND site = 'north' [FOR 5m] [UNTIL temp < 4] "
        "[NOTIFY receiver], in this order; see docs/alert-reference.md"
    ),
    r"preview\s+alert": "Write PREVIEW ALERT ON table WHEN temp > 5 [FOR 5m] [UNTIL temp < 4] [SINCE now() - 30d] "
    "[WITH (...)]",
    r"alter\s+alert": (
        "Write ALTER ALERT name MUTE FOR 2h, RETIRE or RESUME, with WHERE tag = 'value' for some devices. "
        "To change its condition or receivers, run CREATE OR REPLACE ALERT"
    ),
    r"create\s+receiver": "Write CREATE RECEIVER name URL 'https://host/path', with the URL in single quotes",
    r"alter\s+receiver": "Write ALTER RECEIVER name URL 'https://host/path', SET (option=value), PAUSE or RESUME",
    r"(?:grant|revoke)\s+(?:notify|\w+\s+on\s+receiver)": (
        "Write GRANT NOTIFY ON RECEIVER name TO USER name, or TO ROLE name. REVOKE has FROM instead of TO"
    ),
    r"create\s+(?:or\s+replace\s+)?screen": (
        "Write CREATE SCREEN name [FOR USER name] CHARTS ('database=plant&table=meters&field=power&last=1d'); "
        "see docs/screens.md"
    ),
    r"alter\s+screens?": (
        "Write ALTER SCREEN name [FOR USER name] RESUME, or ALTER SCREENS RESUME. "
        "To change the charts, run CREATE OR REPLACE SCREEN"
    ),
}
_INSERT = re.compile(rf"{SPACE}insert\b", re.IGNORECASE)
_LONG_RUNNING = re.compile(rf"{SPACE}(?:verify|replay|discard|preview\s+alert)\b", re.IGNORECASE)
_EXECUTE = re.compile(rf"{SPACE}(?:(?:explain|analyze|verbose)\b{SPACE}){{0,3}}execute\b", re.IGNORECASE)
_SPANS = TABLE.quotes + TABLE.comments
_QUOTED_OR_COMMENT = re.compile(open_ended(_SPANS))
_CLOSED_OR_REST = re.compile(rf"{closed(_SPANS)}|(?P<rest>{opening(_SPANS)}(?s:.*))")


@once
def table_parser() -> Lark:
    rules = (
        CommonRules(),
        SessionRules(),
        DefinitionRules(),
        RowRules(),
        ConditionRules(),
        HistoryRules(),
        MqttStatementRules(),
        LinkRules(),
        SiteRules(),
        AlertRules(),
        ReceiverRules(),
        SecretRules(),
        UndoRules(),
        ScreenRules(),
        PreparedRules(),
        PrivilegeRules(),
        TagConditionRules(),
    )
    return build_parser(GRAMMAR, TERMINALS, TableLexer, TreeBuilder({}, *rules))


def needs_warm_up() -> bool:
    """Return whether the next call may have to build the parser, which takes too long for the event loop."""
    return not table_parser.cache_info().currsize


def is_query(text: str) -> bool:
    return _QUERY.match(text) is not None and not is_execute(text)


def is_allowed_in_tree_session(text: str) -> bool:
    """Return whether tree sessions also accept this statement of the table grammar."""
    return _OF_ANY_SESSION.match(text) is not None


def is_long_running(text: str) -> bool:
    """Return whether a statement returns rows, but is exempt from the timeout of queries."""
    return _LONG_RUNNING.match(text) is not None


def is_insert(text: str) -> bool:
    return _INSERT.match(text) is not None


def is_execute(text: str) -> bool:
    return _EXECUTE.match(text) is not None


def has_quotes(text: str) -> bool:
    """Return whether a statement may have a quoted name."""
    return '"' in text or "`" in text


def _for_tree(match: re.Match[str]) -> str:
    """Rewrite a string, quoted name or comment for the tree's grammar, which will refuse one that is not closed."""
    text = match[0]
    if match["rest"] or text[0] == "`":
        return text
    if text[0] in "-/":
        return " "
    return backquoted(unquote(text)) if text[0] == '"' else standard_string(text)


def _refuse_embedded_secret(text: str) -> None:
    """Raise CallerError if a statement with a secret follows other text, with which the secret could be stored."""
    lowered = text.lower()
    if "link" not in lowered and "receiver" not in lowered:
        return
    words = _QUOTED_OR_COMMENT.sub(" ", text).lstrip()
    match = _KEYWORDS_BEFORE_SECRET.search(words)
    if match is not None and match.start() > 0:
        noun = match[1].upper()
        raise syntax_error(f"CREATE {noun} and ALTER {noun} cannot follow other text: send each statement by itself")


def parse_statement(
    text: str, context: ParseContext, database: str | None, find: FindSpelled | None = None
) -> TableStatement:
    """Parse a statement of a session whose current database is `database`. Raises CallerError.

    With `find`, a quoted name with capitals denotes the table or column that a sender has spelled so.
    """
    _refuse_embedded_secret(text)
    if is_query(text):
        return TableSelect(text)
    if _SHARED_WITH_TREE.match(text):
        return TreeStatement(_CLOSED_OR_REST.sub(_for_tree, text))
    if _SHARED_WITH_LEGACY.match(text):
        return TreeStatement(_CLOSED_OR_REST.sub(_for_tree, text).lstrip(), is_legacy=True)
    source = TableStatementSource(text, context, database, find=find if has_quotes(text) else None)
    try:
        return run_parser(table_parser(), source, TableStatement)
    except CallerError as error:
        raise with_hint(error, lambda: _hint(text)) from None


def _hint(text: str) -> str | None:
    if _GRANT_WITH_CONDITION.match(text):
        return _TAG_GRANT_HINT
    for beginning, form in _FORMS.items():
        if re.match(rf"{SPACE}{beginning}\b", text, re.IGNORECASE):
            return form
    return _TIMESCALE_HINT if _TIMESCALE_OPTION.search(text) else account_hint(text)


def parse_condition(text: str, context: ParseContext, table: Table | None = None) -> Condition:
    """Parse the condition of a DELETE from a table. Raises CallerError."""
    source = TableStatementSource(text, context, None, "_ONLY_CONDITION")
    source.table = table
    try:
        condition = run_parser(table_parser(), source, object)
    except CallerError as error:
        if error.code is not Status.SQL_PARSE_ERROR:
            raise
        condition = None
    if not isinstance(condition, DeleteComparison | Junction):
        raise semantic_error(
            f"DELETE does not support the condition {abbreviate(text)}: compare the time with constants, "
            "test tags with =, IN or IS NULL, and combine these with AND and OR"
        )
    return condition
