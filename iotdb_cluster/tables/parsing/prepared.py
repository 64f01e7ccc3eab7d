"""The grammar rules of PREPARE, EXECUTE and DEALLOCATE."""

from __future__ import annotations

import re

from lark.lexer import Token

from iotdb_cluster.common.lexical_rules import SINGLE_QUOTED
from iotdb_cluster.common.limits import STATEMENT_TOKENS_MAX
from iotdb_cluster.common.postgres.queries import NULL_PARAMETER, BoundParameter, typed_parameter
from iotdb_cluster.common.postgres.quoting import standard_string
from iotdb_cluster.common.postgres.types import TYPES_BY_NAME
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.sql.names import unquote
from iotdb_cluster.sql.source import SOURCE, syntax_error
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.parsing.lexer import DATE, DURATION, NOW, NUMBER, SPACE, STRING
from iotdb_cluster.tables.parsing.names import fold_name

# A value and its separator. An INSERT has thousands, for which the grammar would be several times slower.
_ARGUMENT = re.compile(
    rf"{SPACE}(?:(?P<integer>[0-9]++)|(?P<string>{STRING})|(?:(?P<sign>[+-]){SPACE})?(?P<number>{NUMBER})"
    rf"|(?P<time>{DATE})|(?P<type>(?i:x|date|timestamp)){SPACE}(?P<typed>{SINGLE_QUOTED.closed})|(?P<null>(?i:null))"
    rf"|(?P<boolean>(?i:true|false))|(?P<now>{NOW})|(?P<duration>{DURATION}))"
    rf"{SPACE}(?:,(?!\Z)|;?{SPACE}\Z)"
)
_INT64, _DOUBLE, _STRING = (TYPES_BY_NAME[name].oid for name in ("int8", "float8", "text"))


class PreparedRules:
    """Parser callbacks for prepared statements and their arguments."""

    def prepare(self, name: Token, statement: Token) -> st.PrepareNamed:
        return st.PrepareNamed(fold_name(name), str(statement))

    def explain(self, *keywords: Token) -> str:
        return " ".join(keywords)

    def execute(self, explain: str, target: Token, rest: Token | None = None) -> st.ExecuteStatement:
        arguments = () if rest is None else _arguments(SOURCE.get().text, rest.start_pos or 0)
        is_immediate = target.type == "STRING"
        return st.ExecuteStatement(
            unquote(target) if is_immediate else fold_name(target), is_immediate, arguments, explain
        )

    def deallocate(self, name: Token) -> st.DeallocateNamed:
        return st.DeallocateNamed(fold_name(name))


def _arguments(text: str, position: int) -> tuple[BoundParameter, ...]:
    """Parse the values of USING, from `position` to the end of the statement."""
    arguments = []
    for _ in range(STATEMENT_TOKENS_MAX):
        value = _ARGUMENT.match(text, position)
        if value is None:
            raise syntax_error(text, position, "USING takes literals and now(), separated by commas")
        arguments.append(_argument(value))
        position = value.end()
        if position == len(text):
            return tuple(arguments)
    raise syntax_error(text, position, f"the statement has more than {STATEMENT_TOKENS_MAX} parameters")


def _argument(value: re.Match[str]) -> BoundParameter:
    kind = value.lastgroup or ""
    text = value[kind]
    match kind:
        case "integer":
            return BoundParameter(_INT64, text)
        case "string":
            return BoundParameter(_STRING, unquote(standard_string(text)))
        case "number":
            return BoundParameter(_INT64 if text.isdecimal() else _DOUBLE, f"-{text}" if value["sign"] == "-" else text)
        case "null":
            return NULL_PARAMETER
        case "boolean":
            return typed_parameter(ClientType.BOOLEAN, text.lower())
        case "typed" if value["type"] in "xX":
            return typed_parameter(ClientType.BLOB, f"\\x{unquote(text)}")
        case "typed" if value["type"].upper() == "DATE":
            return typed_parameter(ClientType.DATE, unquote(text))
        case "typed" | "time":
            return typed_parameter(ClientType.TIMESTAMP, unquote(text))
        case "now":
            return BoundParameter(_INT64, str(SOURCE.get().context.now))
    return BoundParameter(TYPES_BY_NAME["interval"].oid, text)
