"""The operator that evaluates the select list and HAVING."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from iotdb_cluster.common.columns import BoolArray, RowBatch
from iotdb_cluster.query.expressions.values import CompiledValue, Leaf, compute_all
from iotdb_cluster.query.functions.series import SeriesCall
from iotdb_cluster.query.operators.basic import Operator, SlicingOperator, rows_for_width
from iotdb_cluster.query.operators.flat import FlatPlan
from iotdb_cluster.query.operators.sources import frame_of
from iotdb_cluster.query.programs import SERIES_MAX, NotAProgram
from iotdb_cluster.query.requests import Steps


class Calculate(SlicingOperator):
    """Computes one column per expression from rows whose columns are `leaves`, and keeps the rows that pass `having`.

    If an expression calls a series function, rows that are entirely null are dropped. The last `keys` expressions are
    sort keys, which that test ignores.
    """

    def __init__(
        self,
        source: Operator,
        leaves: Sequence[Leaf],
        values: Sequence[CompiledValue],
        having: CompiledValue | None = None,
        keys: int = 0,
    ) -> None:
        super().__init__(source, [value.kind.type for value in values])
        self._leaves, self._values, self._having = tuple(leaves), tuple(values), having
        self._result_columns = len(values) - keys
        self._drops_empty_rows = any(map(_calls_series_function, values))
        self._computations = [value.compute for value in values]

    def pull(self) -> Steps[RowBatch | None]:
        while (rows := (yield from self._slicer.pull(self._source, rows_for_width(len(self._values))))) is not None:
            if len(result := self._calculate(rows)):
                return result
        return None

    def _calculate(self, rows: RowBatch) -> RowBatch:
        frame = frame_of(self._leaves, rows)
        result = RowBatch(rows.times, compute_all(self._computations, frame))
        kept: BoolArray | None = None
        if self._drops_empty_rows:
            kept = np.logical_or.reduce([column.mask() for column in result.columns[: self._result_columns]])
        if self._having is not None:
            test = self._having.compute(frame)
            passed = test.mask() & np.asarray(test.values)
            kept = passed if kept is None else kept & passed
        return result if kept is None or kept.all() else result[kept]

    def flatten(self, flat: FlatPlan) -> None:
        if len(self._values) > SERIES_MAX:
            raise NotAProgram
        self._source.flatten(flat)
        flat.add(self._calculate, self.types, keeps_rows=self._having is None and not self._drops_empty_rows)


def _calls_series_function(value: CompiledValue) -> bool:
    return any(isinstance(leaf, SeriesCall) for leaf in value.leaves)
