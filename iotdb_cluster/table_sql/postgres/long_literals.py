"""The length limits of quoted literals and parameters. An array may be longer than a single value."""

from __future__ import annotations

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.table_sql.bind.constants import LITERAL_CHARS_MAX
from iotdb_cluster.table_sql.expressions.arrays import parse_array
from iotdb_cluster.table_sql.expressions.types import ArrayType, Type
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.table_sql.expressions.variables import assume
from iotdb_cluster.tables.errors import semantic_error

ARRAY_CHARS_MAX = 1 * MIB
ARRAY_ELEMENTS_MAX = 32_768
ALL_ARRAYS_CHARS_MAX = 8 * MIB  # long arrays in one statement; each use of a parameter counts, since it is copied


class LongLiterals:
    """Limits the texts of one statement that are longer than `LITERAL_CHARS_MAX`."""

    def __init__(self) -> None:
        self._chars = 0

    def admit(self, text: str) -> None:
        """Raise 54000 unless the text is short, or is an array within the limits."""
        if len(text) <= LITERAL_CHARS_MAX:
            return
        if len(text) > ARRAY_CHARS_MAX:
            raise _too_long()
        self._chars += len(text)
        if self._chars > ALL_ARRAYS_CHARS_MAX:
            raise semantic_error(f"the arrays of a query may have at most {ALL_ARRAYS_CHARS_MAX} characters", "54000")
        try:
            elements = parse_array(text)
        except CallerError:
            raise _too_long() from None
        if len(elements) > ARRAY_ELEMENTS_MAX or any(len(element or "") > LITERAL_CHARS_MAX for element in elements):
            raise _too_long()


def check_use(value: SqlValue, target: Type) -> None:
    """Raise 54000 if a text that was admitted as an array is given another type."""
    if value.is_untyped and not isinstance(target, ArrayType) and assume(_is_long, value.known):
        raise _too_long()


def _is_long(text: str | None) -> bool:
    return len(text or "") > LITERAL_CHARS_MAX


def _too_long() -> CallerError:
    return semantic_error(
        f"a literal or parameter may have at most {LITERAL_CHARS_MAX} characters; an array may have {ARRAY_CHARS_MAX}, "
        f"in up to {ARRAY_ELEMENTS_MAX} elements",
        "54000",
    )
