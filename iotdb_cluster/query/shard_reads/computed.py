"""Compiles the expressions that a `DevicePart` carries to a data group."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from iotdb_cluster.common.columns import Column, Int64Array
from iotdb_cluster.query.devices.sets import series_of
from iotdb_cluster.query.expressions.serialization import expression_from_json
from iotdb_cluster.query.expressions.values import InputFrame, compute_all
from iotdb_cluster.query.planner.compiler import ExpressionCompiler
from iotdb_cluster.query.requests import DevicePart


def computed_columns(part: DevicePart) -> Callable[[Int64Array, Sequence[Column]], list[Column]]:
    """Return a function that evaluates `part.computed` on times and a column for each of the part's measurements."""
    series = [series_of("", item, "", part.database_id, part.visible_from) for item in part.measurements]
    compiler = ExpressionCompiler(lambda path: [(series[position], path) for position in part.paths[path]])
    computations = [compiler.values(expression_from_json(node))[0].compute for node in part.computed]
    return lambda times, columns: compute_all(computations, InputFrame(times, dict(zip(series, columns, strict=True))))
