"""The names of a widened field's series. Each is that of the previous one, followed by a letter for that one's type."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import ClientType, DataType

TYPE_LETTERS = {ClientType.INT32: "i", ClientType.INT64: "l", ClientType.FLOAT: "f"}
_TYPES_BY_LETTER = {letter: kind for kind, letter in TYPE_LETTERS.items()}


def earlier_series(measurement: str) -> dict[str, ClientType]:
    """Return the type of each series that a table's field was written to before this one, newest first."""
    series = {}
    while (kind := _TYPES_BY_LETTER.get(measurement[-1])) is not None:
        measurement = measurement[:-1]
        series[measurement] = kind
    return series


def newest_values(layers: Sequence[Column], kind: DataType) -> Column:
    """Return the values of a field of this type, given those of some of its series, newest first."""
    if len(layers) == 1 and layers[0].type is kind:
        return layers[0]
    values = np.zeros(len(layers[0]), kind.dtype)
    for layer in reversed(layers):
        values = np.where(layer.mask(), np.asarray(layer.values).astype(kind.dtype), values)
    return Column(kind, values, np.logical_or.reduce([layer.mask() for layer in layers]))
