"""The grammar rules of INSERT and DELETE."""

from __future__ import annotations

import re
from typing import Any

from lark.lexer import Token

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.schema import Cell
from iotdb_cluster.sql.ast.expressions import Binary, Constant, ConstantKind, Expression, Path, TimeOperand, Unary
from iotdb_cluster.sql.ast.nesting import check_nesting
from iotdb_cluster.sql.ast.statements import Delete, Insert
from iotdb_cluster.sql.names import first_duplicate, node_of, unquote
from iotdb_cluster.sql.rules.common import check_names, raise_syntax_error, require_root
from iotdb_cluster.sql.rules.select import timestamp_of
from iotdb_cluster.sql.source import QUOTED_DATE, SOURCE, syntax_error
from iotdb_cluster.sql.times import int64_of, semantic_error

_INTEGER = re.compile(r"[+-]?[0-9]+")
_DELETE_ATOMS = (
    "For delete statement, where clause can only contain atomic expressions like : time > XXX, time <= XXX, or two "
    "atomic expressions connected by 'AND'"
)
_DELETE_TIMES = (
    "For delete statement, where clause can only contain time expressions, value filter is not currently supported."
)


class DataRules:
    """The grammar rules of INSERT and DELETE."""

    def column(self, token: Token) -> Token:
        return token

    def row(self, *cells: Expression) -> tuple[Constant, ...]:
        return tuple(map(self._constant, cells))

    @staticmethod
    def _constant(cell: Expression) -> Constant:
        if isinstance(cell, Constant):
            return cell
        if not isinstance(cell, Path) or cell.text.upper() != "NAN":
            raise_syntax_error()
        return Constant(ConstantKind.NUMBER, cell.text)  # any other spelling than NaN is stored as text

    def insert(self, device: str, *parts: Any) -> Insert:
        require_root(device)
        columns = [part for part in parts if isinstance(part, Token)]
        rows = [part for part in parts if isinstance(part, tuple)]
        check_names(*columns)
        time_columns = [
            index for index, column in enumerate(columns) if unquote(column).lower() in ("time", "timestamp")
        ]
        names = [node_of(column) for index, column in enumerate(columns) if index not in time_columns]
        if not SOURCE.get().grammar.dots_in_backquotes and any('"' in name for name in names):
            raise syntax_error(SOURCE.get().text, 0, "a name in backquotes must not contain a dot")
        if len(time_columns) > 1:
            raise semantic_error("One row should only have one time value")
        if not names:
            raise semantic_error("InsertStatement should contain at least one measurement")
        if not time_columns and len(rows) > 1:
            raise semantic_error("need timestamps when insert multi rows")
        duplicate = first_duplicate(names)
        if duplicate is not None:
            raise semantic_error(f"Insertion contains duplicated measurement: {duplicate}")
        timestamps, values = [], []
        for row in rows:
            if len(row) != len(columns):
                raise semantic_error(
                    f"the measurementList's size {len(names)} is not consistent with the valueList's size "
                    f"{len(row) - len(time_columns)}"
                )
            timestamps.append(self._time(row[time_columns[0]]) if time_columns else self._now())
            values.append([_cell(cell) for index, cell in enumerate(row) if index not in time_columns])
        aligned = any(part is True for part in parts)
        remainders = _remainders([row[index] for row in rows for index in time_columns])
        return Insert(device, tuple(names), tuple(timestamps), tuple(zip(*values, strict=True)), aligned, remainders)

    @staticmethod
    def _now() -> int:
        source = SOURCE.get()
        source.used_now = True
        return source.context.now

    @staticmethod
    def _time(cell: Constant) -> int:
        if cell.kind is ConstantKind.TIME or (cell.kind is ConstantKind.NUMBER and _INTEGER.fullmatch(cell.text)):
            return int64_of(cell.text)
        advice = f". {QUOTED_DATE}" if cell.kind is ConstantKind.STRING else ""
        raise semantic_error(f"Can not parse {cell.text} to time{advice}")

    def delete(self, *parts: Any) -> Delete:
        paths = tuple(part for part in parts if isinstance(part, str))
        for path in paths:
            require_root(path)
        clause = next((part for part in parts if isinstance(part, dict)), None)
        return Delete(paths, *delete_range(clause["where"] if clause else None), exact=True)


def _remainders(times: list[Constant]) -> tuple[int, ...]:
    remainders = tuple(time.remainder_ns for time in times)
    return remainders if any(remainders) else ()


def _cell(constant: Constant) -> Cell:
    match constant.kind:
        case ConstantKind.NULL if constant.text != "NaN":
            return None
        case ConstantKind.TIME:
            return int(constant.text)
        case ConstantKind.STRING:
            return f"'{constant.text}'"
    return constant.text


def _conjuncts(condition: Expression) -> list[Expression]:
    if isinstance(condition, Binary) and condition.op == "&":
        return _conjuncts(condition.left) + _conjuncts(condition.right)
    return [condition]


def delete_range(condition: Expression | None) -> tuple[int, int]:
    """Return the inclusive time range of a DELETE's condition. Raises CallerError if it is not a simple range."""
    if condition is None:
        return INT64_MIN, INT64_MAX
    check_nesting([condition])
    low, high = INT64_MIN, INT64_MAX
    atoms = _conjuncts(condition)
    for atom in atoms:
        if not isinstance(atom, Binary) or atom.op not in ("=", "<", "<=", ">", ">="):
            raise semantic_error(_DELETE_TIMES if isinstance(atom, Unary) else _DELETE_ATOMS)
        if not isinstance(atom.left, TimeOperand):
            raise semantic_error(_DELETE_TIMES)
        time = timestamp_of(atom.right)
        low = max(low, time + (atom.op == ">") if atom.op in ("=", ">", ">=") else low)
        high = min(high, time - (atom.op == "<") if atom.op in ("=", "<", "<=") else high)
    if len(atoms) > 2:
        raise semantic_error(_DELETE_ATOMS)
    if low > high:
        message = semantic_error(f"Invalid delete range: [{low}, {high}]").message
        raise CallerError(Status.METADATA_ERROR, message, detailed_code=305)
    return low, high
