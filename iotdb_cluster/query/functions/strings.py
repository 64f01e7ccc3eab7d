"""Scalar functions of strings. Each distinct string of a batch is processed once."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Column, TextColumn
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.expressions.patterns import compile_regex
from iotdb_cluster.query.expressions.values import (
    BOOLEAN,
    INT32,
    TEXT,
    ValueKind,
    both_valid,
    invalid_query,
    string_cells,
)
from iotdb_cluster.query.functions.definitions import (
    STRING,
    FunctionOption,
    ScalarFunction,
    SqlFunction,
    literal_text,
    parse_flag,
    parse_integer,
)
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.sql.ast.expressions import Call, Expression


def _map_strings(column: Column, change: Callable[[str], str], growth: Callable[[str], int] | None = None) -> Column:
    """Apply `change` to each string of a column. `growth` predicts how many bytes it adds, for the memory budget."""
    changed: dict[bytes, bytes] = {}
    cells = string_cells(column)
    with Reservation("string functions", 2 * column.values.nbytes) as reservation:
        for cell, count in interruptible(Counter(cells).items()):
            text = cell.decode("utf-8", "replace")
            if growth is not None and (added := growth(text)) > 0:
                reservation.add(added * (count + (2 if text.isascii() else 5)))  # the rows, and the temporary copies
            changed[cell] = change(text).encode()
        return Column(DataType.TEXT, TextColumn.of([changed[cell] for cell in cells]), column.valid)


def _string_function(
    name: str, returns: ValueKind, apply: Callable[..., Any], description: str, example: str, **fields: Any
) -> ScalarFunction:
    """Define a scalar function that computes `apply(string, *options)` for each row."""

    def compute(column: Column, *options: Any) -> Column:
        if returns == TEXT:
            return _map_strings(column, lambda text: apply(text, *options))
        cells = string_cells(column)
        results = {cell: apply(cell.decode("utf-8", "replace"), *options) for cell in interruptible(set(cells))}
        return Column(returns.type, np.array([results[cell] for cell in cells], returns.type.dtype), column.valid)

    return ScalarFunction(name, (STRING,), returns, description, example, compute, **fields)


def _substring(text: str, start: int, length: int | None) -> str:
    begin = max(start - 1, 0)
    return text[begin:] if length is None else text[begin : max(begin, start - 1 + length)]


def _parse_non_negative(node: Expression) -> int:
    if (value := parse_integer(literal_text(node))) < 0:
        raise invalid_query(
            "Argument exception,the scalar function [SUBSTRING] beginPosition and length must be greater than 0"
        )
    return value


def _substring_label(call: Call, inputs: Sequence[str]) -> str:
    separators = (" FROM ", " FOR ") if call.uses_keywords else (",", ",")
    numbers = zip(separators, map(_parse_non_negative, call.arguments[1:]), strict=False)
    return f"SUBSTRING({inputs[0]}{''.join(f'{separator}{value}' for separator, value in numbers)})"


def _replace(column: Column, old: str, new: str) -> Column:
    # In a Python string with one wide character, every character takes four bytes.
    added = max((len(new) if new.isascii() else 4 * len(new)) - len(old), 0)
    return _map_strings(column, lambda text: text.replace(old, new), lambda text: added * text.count(old))


def _replace_label(call: Call, inputs: Sequence[str]) -> str:
    return f"REPLACE({inputs[0]}, '{literal_text(call.arguments[1])}', '{literal_text(call.arguments[2])}')"


def _parse_non_empty(text: str) -> str:
    if not text:
        raise ValueError("a non-empty string")
    return text


def _compare(left: Column, right: Column) -> Column:
    def difference(first: bytes, second: bytes) -> int:
        a, b = first.decode("utf-8", "replace"), second.decode("utf-8", "replace")
        return next((ord(x) - ord(y) for x, y in zip(a, b, strict=False) if x != y), len(a) - len(b))

    cells = np.fromiter(map(difference, string_cells(left), string_cells(right)), np.int32, len(left))
    return Column(DataType.INT32, cells, both_valid(left, right))


def _concat(columns: Sequence[Column], targets: str, series_behind: bool) -> Column:
    added = targets.encode()
    size = len(added) * len(columns[0]) + sum(column.values.nbytes + 16 * len(column) for column in columns)
    with Reservation("CONCAT", 4 * size):
        parts = [
            [
                text if present else b""
                for text, present in zip(string_cells(column), column.mask().tolist(), strict=True)
            ]
            for column in interruptible(columns)
        ]
        cells = [b"".join(row) for row in zip(*parts, strict=True)]
        return Column(DataType.TEXT, TextColumn.of([added + cell if series_behind else cell + added for cell in cells]))


# fmt: off
FUNCTIONS: tuple[SqlFunction, ...] = (
    _string_function("UPPER", TEXT, str.upper, "Converts to upper case.", "UPPER(s) -> 'PUMP', 'FAN', 'PUMP 2'",
              java_class="String.UDTFUpper"),
    _string_function("LOWER", TEXT, str.lower, "Converts to lower case.", "LOWER(s) -> 'pump', 'fan', 'pump 2'",
              java_class="String.UDTFLower"),
    _string_function("TRIM", TEXT, str.strip, "Removes leading and trailing white space.",
              "TRIM(SUBSTRING(s, 5)) -> '', '', '2'", java_class="String.UDTFTrim"),
    _string_function("LENGTH", INT32, len, "Number of characters.", "LENGTH(s) -> 4, 3, 6",
        java_class="String.UDTFStrLength"),
    _string_function("STARTSWITH", BOOLEAN, str.startswith, "Whether s starts with the target.",
              "STARTSWITH(s, 'target'='pu') -> true, false, true", attributes=(FunctionOption("target"),),
              java_class="String.UDTFStartsWith"),
    _string_function("ENDSWITH", BOOLEAN, str.endswith, "Whether s ends with the target.",
              "ENDSWITH(s, 'target'='2') -> false, false, true", attributes=(FunctionOption("target"),),
              java_class="String.UDTFEndsWith"),
    _string_function("STRING_CONTAINS", BOOLEAN, str.__contains__, "Whether the string contains the attribute `s`.",
              "STRING_CONTAINS(s, 's'='um') -> true, false, true", attributes=(FunctionOption("s"),), legacy=True,
              java_class="UDTFContains"),
    _string_function("STRING_MATCHES", BOOLEAN, lambda text, pattern: bool(pattern.fullmatch(text)),
              "Whether all of s matches a regular expression.",
              "STRING_MATCHES(s, 'regex'='[a-z]+') -> true, false, false",
              attributes=(FunctionOption("regex", compile_regex),), legacy=True, java_class="UDTFMatches"),
    _string_function("LOCATE", INT32,
              lambda text, target, reverse: text.rfind(target) if reverse else text.find(target),
              "Position of the first occurrence of the target (with `reverse`, the last), from 0; -1 if there is none.",
              "LOCATE(s, 'target'='m') -> 2, -1, 2", java_class="String.UDTFStrLocate",
              attributes=(FunctionOption("target", _parse_non_empty), FunctionOption("reverse", parse_flag, False))),
    _string_function("SUBSTRING", TEXT, _substring,
              "The characters from position `start`, counting from 1. Also written `SUBSTRING(s FROM 2 FOR 3)`.",
              "SUBSTRING(s, 2, 3) -> 'ump', 'an', 'ump'", label=_substring_label, built_in_scalar=True,
              constants=(FunctionOption("start", _parse_non_negative),
                  FunctionOption("length", _parse_non_negative, None))),
    ScalarFunction(
        "REPLACE", (STRING,), TEXT, "Replaces all occurrences of a string.",
        "REPLACE(s, 'p', 'b') -> 'bumb', 'Fan', 'bumb 2'", _replace, label=_replace_label, built_in_scalar=True,
        constants=(FunctionOption("old", literal_text), FunctionOption("new", literal_text))),
    ScalarFunction(
        "STRCMP", (STRING, STRING._replace(name="t")), INT32,
        "Negative, 0 or positive if s sorts before, with or after t.", "STRCMP(s, LOWER(s)) -> 0, -32, 0", _compare,
        java_class="String.UDTFStrCompare"),
    ScalarFunction(
        "CONCAT", (STRING,), TEXT,
        "Joins the arguments, then `target1`, `target2`, ...; with `series_behind`, the targets come first. Nulls are "
        "skipped.", "CONCAT(s, 'target1'='!') -> 'pump!', 'Fan!', 'pump 2!'", _concat, variadic=True,
        attributes=(FunctionOption("target*", str, None), FunctionOption("series_behind", parse_flag, False)),
        java_class="String.UDTFConcat"),
)
# fmt: on
