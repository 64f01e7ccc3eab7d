"""The grammar rules of UNDO, SHOW UNDO and PURGE UNDO."""

from __future__ import annotations

from lark.lexer import Token

from iotdb_cluster.sql.source import abbreviate
from iotdb_cluster.tables import undo_statements as st
from iotdb_cluster.tables.errors import semantic_error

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
