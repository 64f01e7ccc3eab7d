"""Functions of one row: from the columns of their arguments to one column."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeAlias

import numpy as np

from iotdb_cluster.columns import Column, DataType, TextColumn
from iotdb_cluster.interruption import interruptible
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.expressions.values import (
    BOOLEAN,
    DOUBLE,
    INT32,
    KINDS,
    NUMBERS,
    TEXT,
    Kind,
    Value,
    both,
    doubles,
    full,
    refuse,
    texts,
)
from iotdb_cluster.query.patterns import compile_regex
from iotdb_cluster.query.udtf import MATH

Compute: TypeAlias = Callable[[Sequence[Column]], Column]
Function: TypeAlias = tuple[Kind, Compute]
_UDF = "Error occurred during inferring UDF data type: "

_MATH = MATH | {"SINH": np.sinh, "COSH": np.cosh, "TANH": np.tanh}
PLACES_MAX = 308  # a larger power of ten is not a DOUBLE
_CONSTANTS = {"PI": math.pi, "E": math.e}


def no_function(name: str) -> Exception:
    return refuse(f"{_UDF}Failed to reflect UDF instance, because UDF {name.upper()} has not been registered.")


def attribute(attributes: Mapping[str, str], key: str) -> str:
    """Raises CallerError where the call lacks it."""
    if key not in attributes:
        raise refuse(f'{_UDF}attribute "{key}" is required but was not provided.')
    return attributes[key]


def number_of(attributes: Mapping[str, str], key: str, read: Callable[[str], Any] = float) -> Any:
    """An attribute as a number; raises CallerError."""
    text = attribute(attributes, key)
    try:
        return read(text)
    except ValueError:
        raise refuse(f'{_UDF}attribute "{key}" is no number: "{text[:100]}"') from None


def require(arguments: Sequence[Value], count: int, *kinds: str) -> None:
    """Raises CallerError unless there are so many arguments, each of one of these kinds (none: any)."""
    if len(arguments) != count:
        raise refuse(f"{_UDF}the number of the input series is not valid. expected: {count}. actual: {len(arguments)}.")
    for at, argument in enumerate(arguments):
        if kinds and argument.kind.name not in kinds:
            raise refuse(
                f"{_UDF}the data type of the input series (index: {at}) is not valid. expected: [{', '.join(kinds)}]. "
                f"actual: {argument.kind.name}."
            )


def _each_text(column: Column, change: Callable[[str], str], growth: Callable[[str], int] | None = None) -> Column:
    """Change each distinct string once. `growth` tells beforehand by how many bytes a string becomes longer."""
    changed: dict[bytes, bytes] = {}
    cells = texts(column)
    with Reservation("string functions", 2 * column.values.nbytes) as reservation:
        for cell, count in interruptible(Counter(cells).items()):
            text = cell.decode("utf-8", "replace")
            if growth is not None and (added := growth(text)) > 0:
                reservation.add(added * (count + (2 if text.isascii() else 5)))  # the rows, and the temporary copies
            changed[cell] = change(text).encode()
        return Column(DataType.TEXT, TextColumn.of([changed[cell] for cell in cells]), column.valid)


def _of_texts(kind: Kind, column: Column, tell: Callable[[str], Any]) -> Column:
    """What is told of each text; of equal ones once."""
    cells = texts(column)
    known = {cell: tell(cell.decode("utf-8", "replace")) for cell in interruptible(set(cells))}
    return Column(kind.type, np.array([known[cell] for cell in cells], kind.type.dtype), column.valid)


def substring(text: str, start: int, length: int | None) -> str:
    """Places count from 1; what lies before the first is empty."""
    begin = max(start - 1, 0)
    return text[begin:] if length is None else text[begin : max(begin, start - 1 + length)]


def _text_function(name: str, arguments: Sequence[Value], attributes: Mapping[str, str]) -> Function | None:
    changes: dict[str, Callable[[str], str]] = {"UPPER": str.upper, "LOWER": str.lower, "TRIM": str.strip}
    if name in changes:
        require(arguments, 1, "TEXT", "STRING")
        return TEXT, lambda columns: _each_text(columns[0], changes[name])
    if name == "LENGTH":
        require(arguments, 1, "TEXT", "STRING")
        return INT32, lambda columns: _of_texts(INT32, columns[0], len)
    if name in ("STARTSWITH", "ENDSWITH", "STRING_CONTAINS", "STRING_MATCHES"):
        require(arguments, 1, "TEXT", "STRING")
        wanted = attribute(attributes, {"STRING_CONTAINS": "s", "STRING_MATCHES": "regex"}.get(name, "target"))
        tests: dict[str, Callable[[str], Any]] = {
            "STARTSWITH": lambda text: text.startswith(wanted),
            "ENDSWITH": lambda text: text.endswith(wanted),
            "STRING_CONTAINS": lambda text: wanted in text,
        }
        tell = tests.get(name) or compile_regex(wanted).fullmatch
        return BOOLEAN, lambda columns: _of_texts(BOOLEAN, columns[0], tell)
    if name == "LOCATE":
        require(arguments, 1, "TEXT", "STRING")
        target = attribute(attributes, "target")
        if not target:
            raise refuse(f"{_UDF}target should not be empty")
        find = str.rfind if attributes.get("reverse", "false").lower() == "true" else str.find
        return INT32, lambda columns: _of_texts(INT32, columns[0], lambda text: find(text, target))
    if name == "STRCMP":
        require(arguments, 2, "TEXT", "STRING")
        return INT32, lambda columns: Column(
            DataType.INT32,
            np.fromiter(map(_difference, texts(columns[0]), texts(columns[1])), np.int32, len(columns[0])),
            both(*columns),
        )
    if name == "CONCAT":
        for argument in arguments:
            require([argument], 1, "TEXT", "STRING")
        targets = "".join(value for key, value in attributes.items() if key.startswith("target"))
        behind = attributes.get("series_behind", "false").lower() == "true"
        return TEXT, lambda columns: _joined(columns, targets, behind)
    return None


def _difference(left: bytes, right: bytes) -> int:
    """As `String.compareTo`: of the first characters that differ, else of the lengths."""
    a, b = left.decode("utf-8", "replace"), right.decode("utf-8", "replace")
    return next((ord(x) - ord(y) for x, y in zip(a, b, strict=False) if x != y), len(a) - len(b))


def _joined(columns: Sequence[Column], targets: str, behind: bool) -> Column:
    """Null is the empty text."""
    added = targets.encode()
    size = len(added) * len(columns[0]) + sum(column.values.nbytes + 16 * len(column) for column in columns)
    with Reservation("CONCAT", 4 * size):
        known = [
            [text if there else b"" for text, there in zip(texts(column), column.mask().tolist(), strict=True)]
            for column in interruptible(columns)
        ]
        cells = [b"".join(row) for row in zip(*known, strict=True)]
        return Column(DataType.TEXT, TextColumn.of([added + one if behind else one + added for one in cells]))


def _constant(name: str, arguments: Sequence[Value], attributes: Mapping[str, str]) -> Function:
    require(arguments, 1)
    if name != "CONST":
        return DOUBLE, lambda columns: Column(
            DataType.DOUBLE, np.full(len(columns[0]), _CONSTANTS[name]), columns[0].valid
        )
    text, kind = attribute(attributes, "value"), KINDS.get(attribute(attributes, "type").upper())
    if kind is None:
        raise refuse(f"{_UDF}the type {attributes['type']} is not supported: use one of {', '.join(KINDS)}")
    cell: Any = text.encode()
    if kind is BOOLEAN:
        cell = text.lower() == "true"
    elif kind.type is not DataType.TEXT:
        cell = number_of(attributes, "value", int if kind.name.startswith("INT") else float)
        try:
            with np.errstate(over="ignore"):
                cell = kind.type.dtype.type(cell)
        except (OverflowError, ValueError):
            raise refuse(f"{_UDF}{text[:100]} is out of the range of {kind.name}") from None
    return kind, lambda columns: Column(kind.type, full(kind, cell, len(columns[0])).values, columns[0].valid)


def function_of(name: str, arguments: Sequence[Value], attributes: Mapping[str, str]) -> Function | None:
    """The function, checked; None where none of one row has the name. Raises CallerError (701)."""
    name = name.upper()
    if name in _MATH:
        require(arguments, 1, *NUMBERS)
        return DOUBLE, lambda columns: Column(
            DataType.DOUBLE, _silent(_MATH[name], doubles(columns[0])), columns[0].valid
        )
    if name == "ABS":
        require(arguments, 1, *NUMBERS)
        kind = arguments[0].kind
        return kind, lambda columns: Column(kind.type, np.abs(np.asarray(columns[0].values)), columns[0].valid)
    if name == "ON_OFF":
        require(arguments, 1, *NUMBERS)
        threshold = number_of(attributes, "threshold")
        return BOOLEAN, lambda columns: Column(DataType.BOOLEAN, doubles(columns[0]) >= threshold, columns[0].valid)
    if name == "IN_RANGE":
        require(arguments, 1, *NUMBERS)
        low, high = number_of(attributes, "lower"), number_of(attributes, "upper")
        return BOOLEAN, lambda columns: _within(columns[0], low, high)
    if name in ("CONST", "PI", "E"):
        return _constant(name, arguments, attributes)
    return _text_function(name, arguments, attributes)


def _silent(function: Callable[[Any], Any], numbers: Any) -> Any:
    with np.errstate(all="ignore"):
        return function(numbers)


def _within(column: Column, low: float, high: float) -> Column:
    numbers = doubles(column)
    return Column(DataType.BOOLEAN, (numbers >= low) & (numbers <= high), column.valid)


def rounded(column: Column, places: int) -> Column:
    """Half to even."""
    with np.errstate(all="ignore"):
        scale = 10.0 ** max(-PLACES_MAX, min(places, PLACES_MAX))
        return Column(DataType.DOUBLE, np.rint(doubles(column) * scale) / scale, column.valid)


def replaced(column: Column, old: str, new: str) -> Column:
    # In a Python string with one wide character, every character takes four bytes.
    added = max((len(new) if new.isascii() else 4 * len(new)) - len(old), 0)
    return _each_text(column, lambda text: text.replace(old, new), lambda text: added * text.count(old))


def cut(column: Column, start: int, length: int | None) -> Column:
    return _each_text(column, lambda text: substring(text, start, length))
