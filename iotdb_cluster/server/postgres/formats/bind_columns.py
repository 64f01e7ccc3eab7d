"""Reads the parameters of many Bind messages as columns."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.postgres.inserts import TextValue
from iotdb_cluster.common.postgres.types import TYPES_BY_OID, PostgresType
from iotdb_cluster.common.time_units import DAY_US
from iotdb_cluster.server.postgres.formats.buffers import STRING, arrow_array
from iotdb_cluster.server.postgres.formats.copy_binary import PADDING, at_each_byte, typed_array
from iotdb_cluster.server.postgres.formats.copy_input import cut_cells, utf8_strings, with_nulls
from iotdb_cluster.server.postgres.messages import BindMessage, violation
from iotdb_cluster.server.postgres.parameters import bind_parameters

# Arrays and single values are converted by different code. These are the cases in which the two are known to agree:
# the notations of each type in text format, and the binary types for each type of column.
_NOTATIONS = {
    "bool": "",
    "float8": r"^(-?\d+(\.\d+)?([eE][-+]?\d\d?)?|NaN)$",
    "int4": r"^-?\d+$",
    "int8": r"^-?\d+$",
    "timestamptz": r"^[12]\d{3}-\d\d-\d\d[ T]\d\d:\d\d:\d\d(\.\d{1,6})?(Z|[-+](0\d|1[0-4])(:[0-5]\d)?)?$",
}
_INTEGERS = {"int2", "int4", "int8"}
_BINARY_SOURCES = {
    "bool": {"bool"},
    "float4": {"float4", "float8"},
    "float8": {"float4", "float8", "int8"},
    "int4": {"int8"},
    "int8": {"int8"},
    "timestamptz": {"timestamp", "timestamptz"},
}
_MICROS_MAX = 300_000 * DAY_US  # from the year 2000, in either direction


class BindColumns:
    """The values of Bind messages in `data`. Raises PostgresError if a message is malformed.

    The values of each message start at its entry of `positions`, and the message ends at that of `ends`. `kinds` has a
    row for each message and a column for each parameter: twice the OID of its type, plus 1 for the binary format.
    """

    def __init__(self, data: bytes, positions: Int64Array, ends: Int64Array, kinds: Int64Array) -> None:
        self._data = data + PADDING
        self._kinds = kinds
        self._starts = np.empty_like(kinds)
        self._lengths = np.empty_like(kinds)
        words = at_each_byte(self._data, ">i4")
        for index in range(kinds.shape[1]):
            lengths = self._lengths[:, index] = words[np.minimum(positions, ends)]
            starts = self._starts[:, index] = positions + 4
            positions = starts + np.maximum(lengths, 0)
        rest = words[np.minimum(positions, ends)]  # the formats of the result: none, or one
        is_complete = np.where(ends - positions == 2, rest >> 16 == 0, (ends - positions == 4) & (rest | 1 == 0x10001))
        if not is_complete.all() or self._lengths.min() < -1:
            raise violation("invalid Bind message")

    def column(self, indexes: Sequence[int], cast: str, target: str) -> tuple[pa.Array, str] | list[TextValue]:
        """Return these parameters of each message in turn, for a column of the type `target`. Raises PostgresError.

        The result is an array with the name of its type if possible, and otherwise has single values.
        """
        kinds, starts, lengths = (cells[:, indexes].ravel() for cells in (self._kinds, self._starts, self._lengths))
        is_null = lengths < 0
        if is_null.all():
            return pa.nulls(len(kinds), STRING), "unknown"
        distinct = set(kinds[~is_null].tolist())
        names = {TYPES_BY_OID[kind // 2].name for kind in distinct}
        formats = {kind % 2 for kind in distinct}
        if not cast or names == {cast}:
            if (target == "text" and names <= {"text", "varchar"}) or (formats == {0} and names == {target}):
                cells = cut_cells(np.frombuffer(self._data, np.uint8), starts, starts + np.maximum(lengths, 0))
                texts = utf8_strings(cells, np.arange(len(kinds)), is_null, 1)
                if target == "text" or _has_notation(texts, target):
                    return texts, "unknown"
            elif formats == {1} and (len(names) == 1 or names <= _INTEGERS):
                source = "int8" if names <= _INTEGERS else names.pop()
                types = [TYPES_BY_OID[kind // 2] for kind in distinct]
                fits = all((is_null | (lengths == each.size) | (kinds // 2 != each.oid)).all() for each in types)
                is_listed = source in _BINARY_SOURCES.get(target, ())
                if fits and is_listed and (array := self._numbers(starts, lengths, source, types[0])) is not None:
                    return with_nulls(array, is_null), source
        values = [
            None if length < 0 else self._data[start : start + length]
            for start, length in zip(starts.tolist(), lengths.tolist(), strict=True)
        ]
        types = [TYPES_BY_OID[oid] for oid in (kinds // 2).tolist()]
        parameters = bind_parameters(BindMessage("", "", (kinds % 2 == 1).tolist(), values, []), types)
        return [TextValue(text, kind.name, cast) for (_, text), kind in zip(parameters, types, strict=True)]

    def _numbers(self, starts: Int64Array, lengths: Int64Array, source: str, kind: PostgresType) -> pa.Array | None:
        """Return binary values of up to eight bytes with 0 for null, or None if a time is extreme."""
        if source in ("float4", "float8"):
            floats = at_each_byte(self._data, f">f{kind.size}")[starts]
            return arrow_array(np.where(lengths < 0, 0, np.where(np.isnan(floats), np.nan, floats)))  # only one NaN
        values = np.where(lengths < 0, 0, at_each_byte(self._data, ">i8")[starts] >> 64 - 8 * lengths)
        is_ordinary = source == "int8" or -_MICROS_MAX < values.min() <= values.max() < _MICROS_MAX
        return typed_array(values, kind) if is_ordinary else None


def _has_notation(texts: pa.Array, kind: str) -> bool:
    return kind in _NOTATIONS and bool(pc.all(pc.match_substring_regex(texts, _NOTATIONS[kind])).as_py())
