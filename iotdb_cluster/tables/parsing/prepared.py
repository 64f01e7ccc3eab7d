"""The grammar rules of PREPARE, EXECUTE and DEALLOCATE."""

from __future__ import annotations

from lark.lexer import Token

from iotdb_cluster.common.postgres.queries import NULL_PARAMETER, BoundParameter, typed_parameter
from iotdb_cluster.common.postgres.types import TYPES_BY_NAME
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.sql.names import unquote
from iotdb_cluster.sql.source import SOURCE
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.parsing.names import fold_name


class PreparedRules:
    """Parser callbacks for prepared statements and their arguments."""

    def prepare(self, name: Token, statement: Token) -> st.PrepareNamed:
        return st.PrepareNamed(fold_name(name), str(statement))

    def explain(self, *keywords: Token) -> str:
        return " ".join(keywords)

    def execute(self, explain: str, target: Token, *arguments: BoundParameter) -> st.ExecuteStatement:
        is_immediate = target.type == "STRING"
        return st.ExecuteStatement(
            unquote(target) if is_immediate else fold_name(target), is_immediate, arguments, explain
        )

    def deallocate(self, name: Token) -> st.DeallocateNamed:
        return st.DeallocateNamed(fold_name(name))

    def argument(self, *tokens: Token) -> BoundParameter:
        last = tokens[-1]
        match tokens[0].type:
            case "_NULL":
                return NULL_PARAMETER
            case "_TRUE" | "_FALSE":
                return typed_parameter(ClientType.BOOLEAN, last.lower())
            case "STRING":
                return typed_parameter(ClientType.STRING, unquote(last))
            case "_X":
                return typed_parameter(ClientType.BLOB, f"\\x{unquote(last)}")
            case "_DATE":
                return typed_parameter(ClientType.DATE, unquote(last))
            case "DATE" | "_TIMESTAMP":
                return typed_parameter(ClientType.TIMESTAMP, unquote(last))
            case "NOW":
                return typed_parameter(ClientType.INT64, str(SOURCE.get().context.now))
            case "DURATION":
                return BoundParameter(TYPES_BY_NAME["interval"].oid, str(last))
        kind = ClientType.INT64 if last.isdecimal() else ClientType.DOUBLE
        return typed_parameter(kind, "".join(tokens).removeprefix("+"))
