"""Derives ranges of numbers and patterns of strings from a condition, so that a scan can skip rows that fail it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import inf, isfinite

from iotdb_cluster.common.text_patterns import TextPatterns, either, like_patterns, one_of, stricter
from iotdb_cluster.query.requests import DevicePart
from iotdb_cluster.sql.ast.expressions import (
    Between,
    Binary,
    Constant,
    ConstantKind,
    Expression,
    Match,
    Member,
    Path,
    Untyped,
)
from iotdb_cluster.sql.times import integer_of
from iotdb_cluster.storage import ValueBounds

_Ranges = dict[str, tuple[float, float]]  # inclusive, by path
_MIRRORED = {"=": "=", "<": ">", "<=": ">=", ">": "<", ">=": "<="}


def value_bounds(condition: Expression, part: DevicePart) -> Iterator[ValueBounds]:
    """Yield bounds that hold in every row that passes the condition, unless its value is NaN."""
    for path, (low, high) in _ranges(condition).items():
        positions = part.paths.get(path, ())
        if len(positions) == 1 and (measurement := part.measurements[positions[0]]).type.is_numeric:
            yield ValueBounds(positions[0], low, high, measurement.decimals)


def text_bounds(condition: Expression, part: DevicePart) -> Iterator[ValueBounds]:
    """Yield the patterns that the strings match in every row that passes the condition."""
    for path, patterns in _patterns(condition).items():
        positions = part.paths.get(path, ())
        if len(positions) == 1 and part.measurements[positions[0]].declared_type in ("TEXT", "STRING"):
            yield ValueBounds(positions[0], patterns=patterns)


def _patterns(node: Expression) -> dict[str, TextPatterns]:
    """Return the patterns that a condition implies for each path that it compares with strings."""
    patterns: dict[str, TextPatterns] = {}
    match node:
        case Untyped(child):
            patterns = _patterns(child)
        case Binary("&" | "|" as op, left, right):
            first, second, combine = _patterns(left), _patterns(right), stricter if op == "&" else either
            patterns = first | second if op == "&" else {}
            patterns |= {path: combine(first[path], second[path]) for path in first if path in second}
        case Binary("=", Path(path), Constant(ConstantKind.STRING, text)):
            patterns[path] = one_of([text])
        case Member(Path(path), constants, False) if all(each.kind is ConstantKind.STRING for each in constants):
            patterns[path] = one_of(each.text for each in constants)
        case Match(Path(path), pattern, True, False, escape):
            patterns[path] = like_patterns(pattern, escape or "\\")
    return patterns


def _ranges(node: Expression) -> _Ranges:
    """Return the range of values that a condition allows for each path that it restricts."""
    ranges: _Ranges = {}
    match node:
        case Untyped(child):
            ranges = _ranges(child)
        case Binary("&" | "|" as op, left, right):
            ranges = _combine_ranges(op, _ranges(left), _ranges(right))
        case Binary(op, Constant() as constant, Path() as operand) if op in _MIRRORED:
            ranges = _ranges(Binary(_MIRRORED[op], operand, constant))
        case Binary(op, Path(path), right) if op in _MIRRORED and (numbers := _numbers([right])):
            ranges[path] = -inf if "<" in op else numbers[0], inf if ">" in op else numbers[0]
        case Between(Path(path), low, high, False) if numbers := _numbers([low, high]):
            ranges[path] = numbers[0], numbers[1]
        case Member(Path(path), constants, False) if numbers := _numbers(constants):
            ranges[path] = min(numbers), max(numbers)
    return ranges


def _combine_ranges(op: str, left: _Ranges, right: _Ranges) -> _Ranges:
    pairs = [(path, left[path], right[path]) for path in left if path in right]
    if op == "|":
        return {path: (min(a[0], b[0]), max(a[1], b[1])) for path, a, b in pairs}
    return left | right | {path: (max(a[0], b[0]), min(a[1], b[1])) for path, a, b in pairs}


def _numbers(nodes: Sequence[Expression]) -> list[float]:
    """Return the values of finite numeric literals, or nothing if any node is something else."""
    literals = [node.text for node in nodes if isinstance(node, Constant) and node.kind is ConstantKind.NUMBER]
    if len(literals) < len(nodes) or not all(isfinite(float(text)) for text in literals):
        return []
    return [integer_of(text) or float(text) for text in literals]
