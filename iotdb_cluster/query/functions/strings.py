"""Scalar functions of strings. Each distinct string of a batch is processed once."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Column, DataType, TextColumn
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.expressions.values import BOOLEAN, INT32, TEXT, Kind, both, refuse, texts
from iotdb_cluster.query.functions.definitions import STRING, Function, Option, ScalarFunction, flag, integer, literal
from iotdb_cluster.query.patterns import compile_regex
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.sql.ast.expressions import Call, Expression


def _map(column: Column, change: Callable[[str], str], growth: Callable[[str], int] | None = None) -> Column:
    """Apply `change` to each string of a column. `growth` predicts how many bytes it adds, for the memory budget."""
    changed: dict[bytes, bytes] = {}
    cells = texts(column)
    with Reservation("string functions", 2 * column.values.nbytes) as reservation:
        for cell, count in interruptible(Counter(cells).items()):
            text = cell.decode("utf-8", "replace")
            if growth is not None and (added := growth(text)) > 0:
                reservation.add(added * (count + (2 if text.isascii() else 5)))  # the rows, and the temporary copies
            changed[cell] = change(text).encode()
        return Column(DataType.TEXT, TextColumn.of([changed[cell] for cell in cells]), column.valid)


def _function(
    name: str, returns: Kind, apply: Callable[..., Any], description: str, example: str, **more: Any
) -> ScalarFunction:
    """Define a scalar function that computes `apply(string, *options)` for each row."""

    def compute(column: Column, *options: Any) -> Column:
        if returns == TEXT:
            return _map(column, lambda text: apply(text, *options))
        cells = texts(column)
        results = {cell: apply(cell.decode("utf-8", "replace"), *options) for cell in interruptible(set(cells))}
        return Column(returns.type, np.array([results[cell] for cell in cells], returns.type.dtype), column.valid)

    return ScalarFunction(name, (STRING,), returns, description, example, compute, **more)


def _substring(text: str, start: int, length: int | None) -> str:
    begin = max(start - 1, 0)
    return text[begin:] if length is None else text[begin : max(begin, start - 1 + length)]


def _not_negative(node: Expression) -> int:
    if (value := integer(literal(node))) < 0:
        raise refuse(
            "Argument exception,the scalar function [SUBSTRING] beginPosition and length must be greater than 0"
        )
    return value


def _substring_label(call: Call, inputs: Sequence[str]) -> str:
    separators = (" FROM ", " FOR ") if call.words else (",", ",")
    numbers = zip(separators, map(_not_negative, call.arguments[1:]), strict=False)
    return f"SUBSTRING({inputs[0]}{''.join(f'{separator}{value}' for separator, value in numbers)})"


def _replace(column: Column, old: str, new: str) -> Column:
    # In a Python string with one wide character, every character takes four bytes.
    added = max((len(new) if new.isascii() else 4 * len(new)) - len(old), 0)
    return _map(column, lambda text: text.replace(old, new), lambda text: added * text.count(old))


def _replace_label(call: Call, inputs: Sequence[str]) -> str:
    return f"REPLACE({inputs[0]}, '{literal(call.arguments[1])}', '{literal(call.arguments[2])}')"


def _not_empty(text: str) -> str:
    if not text:
        raise ValueError("a non-empty string")
    return text


def _compare(left: Column, right: Column) -> Column:
    def difference(first: bytes, second: bytes) -> int:
        a, b = first.decode("utf-8", "replace"), second.decode("utf-8", "replace")
        return next((ord(x) - ord(y) for x, y in zip(a, b, strict=False) if x != y), len(a) - len(b))

    cells = np.fromiter(map(difference, texts(left), texts(right)), np.int32, len(left))
    return Column(DataType.INT32, cells, both(left, right))


def _concat(columns: Sequence[Column], targets: str, series_behind: bool) -> Column:
    added = targets.encode()
    size = len(added) * len(columns[0]) + sum(column.values.nbytes + 16 * len(column) for column in columns)
    with Reservation("CONCAT", 4 * size):
        parts = [
            [text if present else b"" for text, present in zip(texts(column), column.mask().tolist(), strict=True)]
            for column in interruptible(columns)
        ]
        cells = [b"".join(row) for row in zip(*parts, strict=True)]
        return Column(DataType.TEXT, TextColumn.of([added + cell if series_behind else cell + added for cell in cells]))


# fmt: off
FUNCTIONS: tuple[Function, ...] = (
    _function("UPPER", TEXT, str.upper, "Converts to upper case.", "UPPER(s) -> 'PUMP', 'FAN', 'PUMP 2'",
              java_class="String.UDTFUpper"),
    _function("LOWER", TEXT, str.lower, "Converts to lower case.", "LOWER(s) -> 'pump', 'fan', 'pump 2'",
              java_class="String.UDTFLower"),
    _function("TRIM", TEXT, str.strip, "Removes leading and trailing white space.",
              "TRIM(SUBSTRING(s, 5)) -> '', '', '2'", java_class="String.UDTFTrim"),
    _function("LENGTH", INT32, len, "Number of characters.", "LENGTH(s) -> 4, 3, 6", java_class="String.UDTFStrLength"),
    _function("STARTSWITH", BOOLEAN, str.startswith, "Whether s starts with the target.",
              "STARTSWITH(s, 'target'='pu') -> true, false, true", attributes=(Option("target"),),
              java_class="String.UDTFStartsWith"),
    _function("ENDSWITH", BOOLEAN, str.endswith, "Whether s ends with the target.",
              "ENDSWITH(s, 'target'='2') -> false, false, true", attributes=(Option("target"),),
              java_class="String.UDTFEndsWith"),
    _function("STRING_CONTAINS", BOOLEAN, str.__contains__, "Whether the string contains the attribute `s`.",
              "STRING_CONTAINS(s, 's'='um') -> true, false, true", attributes=(Option("s"),), legacy=True,
              java_class="UDTFContains"),
    _function("STRING_MATCHES", BOOLEAN, lambda text, pattern: bool(pattern.fullmatch(text)),
              "Whether all of s matches a regular expression.",
              "STRING_MATCHES(s, 'regex'='[a-z]+') -> true, false, false", attributes=(Option("regex", compile_regex),),
              legacy=True, java_class="UDTFMatches"),
    _function("LOCATE", INT32, lambda text, target, reverse: text.rfind(target) if reverse else text.find(target),
              "Position of the first occurrence of the target (with `reverse`, the last), from 0; -1 if there is none.",
              "LOCATE(s, 'target'='m') -> 2, -1, 2", java_class="String.UDTFStrLocate",
              attributes=(Option("target", _not_empty), Option("reverse", flag, False))),
    _function("SUBSTRING", TEXT, _substring,
              "The characters from position `start`, counting from 1. Also written `SUBSTRING(s FROM 2 FOR 3)`.",
              "SUBSTRING(s, 2, 3) -> 'ump', 'an', 'ump'", label=_substring_label, built_in_scalar=True,
              constants=(Option("start", _not_negative), Option("length", _not_negative, None))),
    ScalarFunction(
        "REPLACE", (STRING,), TEXT, "Replaces all occurrences of a string.",
        "REPLACE(s, 'p', 'b') -> 'bumb', 'Fan', 'bumb 2'", _replace, label=_replace_label, built_in_scalar=True,
        constants=(Option("old", literal), Option("new", literal))),
    ScalarFunction(
        "STRCMP", (STRING, STRING._replace(name="t")), INT32,
        "Negative, 0 or positive if s sorts before, with or after t.", "STRCMP(s, LOWER(s)) -> 0, -32, 0", _compare,
        java_class="String.UDTFStrCompare"),
    ScalarFunction(
        "CONCAT", (STRING,), TEXT,
        "Joins the arguments, then `target1`, `target2`, ...; with `series_behind`, the targets come first. Nulls are "
        "skipped.", "CONCAT(s, 'target1'='!') -> 'pump!', 'Fan!', 'pump 2!'", _concat, variadic=True,
        attributes=(Option("target*", str, None), Option("series_behind", flag, False)),
        java_class="String.UDTFConcat"),
)
# fmt: on
