"""Compiles literals, and converts them to the type of the expression that they are compared with."""

from __future__ import annotations

import re
from typing import Any

import numpy as np

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.errors import metadata_error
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
from iotdb_cluster.query.requests import SeriesInfo
from iotdb_cluster.schema.cells import read_binary, read_date
from iotdb_cluster.sql.ast.expressions import Constant, ConstantKind
from iotdb_cluster.sql.times import integer_of

SHOWN_CHARS_MAX = 200  # literals in error messages are truncated to this length
_REAL = re.compile(r"[+-]?(NaN|([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)?)")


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
    except ValueError, KeyError, OverflowError:
        raise invalid_query(f'"{text}" cannot be cast to [{kind.name}]', code) from None


def parse_literal(literal: Constant, series: SeriesInfo) -> bool | int | float | bytes:
    """Return a literal as a value of the series' type. Raises CallerError."""
    kind, text = series.type, literal.text
    if kind is DataType.TEXT:
        return text.encode()
    if literal.kind is ConstantKind.TIME:
        raise metadata_error(f"Unsupported type: [{series.path}]. Date can only be used to time")
    if literal.kind is ConstantKind.STRING and not text.startswith(("'", '"')):
        text = f"'{text}'"
    if kind is DataType.BOOLEAN:
        return text.lower() == "true"
    if kind in (DataType.INT32, DataType.INT64):
        limit, integer = 1 << (8 * kind.width - 1), integer_of(text)
        if integer is not None and -limit <= integer < limit:
            return integer
    elif _REAL.fullmatch(text):
        with np.errstate(over="ignore"):
            return float(kind.dtype.type(float(text)))
    raise invalid_query(f'For input string: "{text[:SHOWN_CHARS_MAX]}"')
