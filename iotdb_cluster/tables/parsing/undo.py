"""The grammar rules of UNDO, SHOW UNDO and PURGE UNDO."""

from __future__ import annotations

from lark.lexer import Token

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.schema import join_path
from iotdb_cluster.sql.names import node_named, unquote
from iotdb_cluster.sql.source import abbreviate
from iotdb_cluster.tables import undo_statements as st
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.parsing.names import fold_name

DIGITS_MAX = 18


def _number(token: Token) -> int:
    if not token.isdigit() or len(token) > DIGITS_MAX:
        raise semantic_error(f"{abbreviate(token)} is not the number of a statement: SHOW UNDO lists the numbers")
    return int(token)


class UndoRules:
    """Parser callbacks for the statements about undo."""

    def undo(self, number: Token | None = None, is_forced: bool = False) -> st.Undo:
        if number is None:
            raise semantic_error("UNDO needs the number of a statement, as in UNDO 17: SHOW UNDO lists the numbers")
        return st.Undo(_number(number), is_forced)

    def show_undo(self) -> st.ShowUndo:
        return st.ShowUndo()

    def purge_undo(self, number: Token | None = None, is_forced: bool = False) -> st.PurgeUndo:
        return st.PurgeUndo(None if number is None else _number(number), is_forced)

    def purge_undo_on_table(self, table: ObjectName) -> st.PurgeUndoOn:
        return st.PurgeUndoOn(table.database, table.table)

    def purge_undo_on_database(self, first: Token, *nodes: Token) -> st.PurgeUndoOn:
        if not nodes:
            return st.PurgeUndoOn(fold_name(first))
        if first.lower() != "root":
            raise semantic_error("only a database of the tree has dots, as in root.plant: omit DATABASE for a table")
        return st.PurgeUndoOn(path=join_path(["root", *(node_named(unquote(node)) for node in nodes)]))
