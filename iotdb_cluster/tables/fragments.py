"""Fragments: the generated SQL that data groups run over their rows of a table, and its messages."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import pyarrow as pa

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.arrays import ARROW_TYPES
from iotdb_cluster.tables.catalog import TableColumn
from iotdb_cluster.tables.value_tests import RowFilter

INPUT, DEVICE, TIME = "scanned", "device", "time"  # names in a fragment's SQL
Spans = list[tuple[int, int]]  # ascending, disjoint, inclusive time ranges


class Fragment(msgspec.Struct, frozen=True):
    """A query over `INPUT` that can run on any division of a table's rows; the results are concatenated.

    Its input has `DEVICE`, which is the number of the device's group, and the columns `inputs`. Its result has `DEVICE`
    and `outputs`. Unless it `is_grouped`, it returns the rows that pass a filter, and `TIME` is among the outputs.
    Rows in which an input is null or outside its `bounds` may be skipped. `built_bytes` samples the size of the strings
    that it computes for a row, by the length of its input strings. It `has_keys` if it groups by more than `DEVICE`.
    """

    sql: str
    inputs: dict[str, TableColumn]
    outputs: dict[str, ClientType]
    is_grouped: bool
    bounds: dict[str, tuple[float, float]] = {}
    built_bytes: dict[int, int] = {}
    has_keys: bool = False
    row_filter: RowFilter | msgspec.UnsetType = msgspec.UNSET  # if set, it does all that `sql` does

    @property
    def schema(self) -> pa.Schema:
        return pa.schema([(DEVICE, pa.int32()), *((name, ARROW_TYPES[kind]) for name, kind in self.outputs.items())])


class FragmentConditions(msgspec.Struct, frozen=True):
    """The conditions under which a fragment is the cheapest plan. It is declined if one does not hold."""

    cost_max: int | None = None  # of the data group's whole input, in rows
    shards_max: int | None = None  # in all data groups together
    must_reduce: bool = False  # a sample of the input must have far fewer groups than rows


class FragmentDeclinedError(Exception):
    """A fragment's conditions do not hold. Its cursor has not returned any rows, so another plan can be used."""


UNCONDITIONAL = FragmentConditions()


class FragmentRequest(msgspec.Struct, frozen=True):
    """A request to a data group to run a fragment, sent as `Scan.fragment`.

    `devices` is an Arrow table of n rows, with `DEVICE` and the tags and attributes among the inputs. The number
    k * n + i in `DevicePart.groups` selects row i, and the times `spans[k]`; k is the same throughout a part.
    """

    fragment: Fragment
    devices: bytes
    spans: list[Spans]
    is_continued: bool
    conditions: FragmentConditions = UNCONDITIONAL


class FragmentResponse(msgspec.Struct, frozen=True):
    """A data group's fragment result as an Arrow table, with the device indexes and time ranges that remain unread."""

    rows: memoryview
    unread: list[tuple[list[int], Spans]]


def serialize_batches(schema: pa.Schema, batches: Sequence[pa.RecordBatch]) -> memoryview:
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, schema) as writer:
        for batch in batches:
            writer.write_batch(batch)
    return memoryview(sink.getvalue())


def deserialize_table(data: bytes | memoryview) -> pa.Table:
    """Decode an Arrow IPC stream. It is copied because DuckDB needs aligned buffers."""
    return pa.ipc.open_stream(bytes(data)).read_all()
