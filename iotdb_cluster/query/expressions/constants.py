"""Compiles literals, and converts them to the type of the expression that they are compared with."""

from __future__ import annotations

from typing import Any

import numpy as np

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.query.expressions.values import (
    BLOB,
    BOOLEAN,
    DATE,
    DOUBLE,
    EXECUTE_ERROR,
    INT64,
    TEXT,
    CompiledValue,
    ValueKind,
    constant_column,
    invalid_query,
)
from iotdb_cluster.schema.cells import read_binary, read_date
from iotdb_cluster.sql.ast.expressions import Constant, ConstantKind
from iotdb_cluster.sql.times import integer_of


def constant_value(node: Constant) -> CompiledValue:
    """Compile a literal. An integer that does not fit INT64 becomes a DOUBLE."""
    match node.kind:
        case ConstantKind.STRING:
            kind, cell, name = TEXT, node.text.encode(), f'"{node.text}"'
        case ConstantKind.BOOLEAN:
            word = node.text.lower()
            return _constant(BOOLEAN, word == "true", word, word)
        case ConstantKind.BINARY:
            kind, cell, name = BLOB, read_binary(node.text), node.text
        case ConstantKind.NULL:
            raise invalid_query(f"Unsupported constant operand: {node.text}")
        case _:
            integer = integer_of(node.text)
            if integer is not None and INT64_MIN <= integer <= INT64_MAX:
                return _constant(INT64, integer, node.text, node.text)
            return _constant(DOUBLE, float(node.text), node.text, node.text)
    return _constant(kind, cell, name, node.text)


def _constant(kind: ValueKind, cell: Any, name: str, text: str) -> CompiledValue:
    return CompiledValue(name, kind, lambda frame: constant_column(kind, cell, len(frame)), constant=text)


def round_to_float32(value: CompiledValue) -> CompiledValue:
    """Round a constant to 32-bit precision, for comparison with a FLOAT series."""
    with np.errstate(over="ignore"):
        number = float(np.float32(value.constant or 0))
    return _constant(DOUBLE, number, value.name, value.constant or "")


def date_of(value: CompiledValue) -> CompiledValue:
    """Convert a yyyy-MM-dd string constant to the integer form of a DATE."""
    return _constant(INT64, _parse_date(value.constant or ""), value.name, value.constant or "")


def _parse_date(text: str) -> int:
    try:
        return read_date(text)
    except CallerError:
        raise invalid_query(f"Invalid date format {text}: write it as yyyy-MM-dd", EXECUTE_ERROR) from None


def convert_constant(constant: Constant, kind: ValueKind, code: int) -> Any:
    """Convert a constant of an IN list to the given type. Raises CallerError with `code` if that fails."""
    text = constant.text
    if kind.is_text:
        return text.encode()
    if kind == BLOB and constant.kind is ConstantKind.BINARY:
        return read_binary(text)
    if kind == DATE:
        return _parse_date(text)
    try:
        if kind == BOOLEAN:
            return {"true": True, "false": False}[text.lower()]
        return float(text) if kind.name in ("FLOAT", "DOUBLE") else int(kind.type.dtype.type(int(text)))
    except (ValueError, KeyError, OverflowError):
        raise invalid_query(f'"{text}" cannot be cast to [{kind.name}]', code) from None
