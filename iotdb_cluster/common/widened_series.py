"""The names of a widened field's series. Each is that of the previous one, followed by a letter for that one's type."""

from __future__ import annotations

from iotdb_cluster.common.value_types import ClientType

TYPE_LETTERS = {ClientType.INT32: "i", ClientType.INT64: "l", ClientType.FLOAT: "f"}
_TYPES_BY_LETTER = {letter: kind for kind, letter in TYPE_LETTERS.items()}


def earlier_series(measurement: str) -> dict[str, ClientType]:
    """Return the type of each series that a table's field was written to before this one, newest first."""
    series = {}
    while (kind := _TYPES_BY_LETTER.get(measurement[-1])) is not None:
        measurement = measurement[:-1]
        series[measurement] = kind
    return series
