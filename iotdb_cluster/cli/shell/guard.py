"""Keeps a session from destroying data after a BEGIN or USE has failed.

The statements after a BEGIN count on a ROLLBACK, and those after a USE are meant for another database.
"""

from __future__ import annotations

import re

from iotdb_cluster.cli.shell.scanner import logical_lines
from iotdb_cluster.cli.shell.splitter import split_lines
from iotdb_cluster.cli.shell.statement_forms import begins_transaction, first_word, is_delete_or_update, resembles
from iotdb_cluster.dialects import Dialect

_AFTER_BEGIN = (
    "BEGIN failed, so ROLLBACK could not undo this statement. The shell has no transactions: remove BEGIN, or end its "
    "block with COMMIT or ROLLBACK"
)
_AFTER_USE = "USE failed, so this statement could change the wrong database. Run a USE that succeeds first"
_DROPS = re.compile(r"(?:DEBUG )?(?:DROP|DISCARD|DEACTIVATE|PURGE|ALTER\b.*(?<![\w.])DROP)\b")
_ENDS_TRANSACTION = re.compile(r"(?:COMMIT|ROLLBACK|END|ABORT)(?: WORK| TRANSACTION| TRAN)?(?: AND NO CHAIN)?")
_PREPARE = re.compile(r"PREPARE (\S+) (?:AS|FROM)\b ?(.*)")
_EXECUTE = re.compile(r"EXECUTE (\S+)")
_IMMEDIATE_TEXT = re.compile(r"\bimmediate\s*'((?>[^']++|'')*+)'", re.IGNORECASE)
_SEPARATOR = re.compile(r"[;\r\n]|--[^;\r\n]*")
_BEGIN_OR_USE = re.compile(r"(?:BEGIN|START TRANSACTION|SET AUTOCOMMIT|USE|\\C|\\CONNECT)\b")
_QUOTED_NAME = '""'
_CONTINUOUS_QUERY = re.compile(r"CREATE (?:CQ|CONTINUOUS)\b")


class DestructionGuard:
    """The failures of a session that make DROP, DELETE and UPDATE unsafe."""

    def __init__(self, dialect: Dialect) -> None:
        self._dialect = dialect
        self._has_failed_begin = False
        self._has_failed_use = False
        self._destructive_prepared: set[str] = set()  # names; the server limits their number

    def refusal(self, statement: str) -> str | None:
        """Return why a statement must not run, or None if it may."""
        if (self._has_failed_begin or self._has_failed_use) and self._is_destructive(statement):
            return _AFTER_BEGIN if self._has_failed_begin else _AFTER_USE
        return None

    def record_success(self, statement: str) -> None:
        verb = first_word(statement).upper()
        if verb == "USE":
            self._has_failed_use = False
        elif verb == "PREPARE" and (prepared := _PREPARE.match(self._code(statement))):
            if _destroys(prepared[2]):
                self._destructive_prepared.add(prepared[1])
        elif verb == "DEALLOCATE" and (name := self._code(statement).split()[-1]) != _QUOTED_NAME:
            self._destructive_prepared.discard(name)

    def record_failure(self, statement: str, is_syntax_error: bool) -> None:
        """Record a failed statement. It may have swallowed a BEGIN or USE on a later line."""
        codes = [self._code(statement)]
        if _ENDS_TRANSACTION.fullmatch(codes[0]):
            self._has_failed_begin = False
        if is_syntax_error:
            codes += self._line_codes(statement)
        if is_syntax_error or "SELECT" in codes[0]:  # a query takes such words for names
            # Where a name is expected, only the exact words count: `region` is two slips away from BEGIN.
            parts = (" ".join(part.upper().split()) for part in _SEPARATOR.split(statement))
            codes += filter(_BEGIN_OR_USE.match, parts)
        if not _CONTINUOUS_QUERY.match(codes[0]):  # it has a BEGIN of its own
            self._has_failed_begin |= any(map(begins_transaction, codes))
        self._has_failed_use |= any(map(_selects_database, codes))

    def _code(self, statement: str) -> str:
        return " ".join(self._line_codes(statement))

    def _line_codes(self, statement: str) -> list[str]:
        return [line.code for line in logical_lines(split_lines(statement), self._dialect, tables=True) if line.code]

    def _is_destructive(self, statement: str) -> bool:
        code = self._code(statement)
        if (executed := _EXECUTE.match(code)) is None:
            return _destroys(code)
        if first_word(executed[1]) == "IMMEDIATE":
            text = _IMMEDIATE_TEXT.search(statement)
            return text is None or _destroys(self._code(text[1].replace("''", "'")))
        # The code does not show a quoted name, which could be that of any prepared statement.
        names = self._destructive_prepared
        return executed[1] in names or _QUOTED_NAME in names or (executed[1] == _QUOTED_NAME and bool(names))


def _destroys(code: str) -> bool:
    return is_delete_or_update(code) or _DROPS.match(code) is not None


def _selects_database(code: str) -> bool:
    """Return whether this is USE or its equivalent in psql, even if it is mistyped."""
    words = code.split(" ", 3)
    if first_word(code) == "USE" or words[0] in ("\\C", "\\CONNECT"):
        return True
    if len(words) == 1:
        return re.fullmatch(r"USE\w+", code) is not None  # the space is missing
    return resembles(words[0], "USE") and (len(words) == 2 or (len(words) == 3 and words[1] == "DATABASE"))
