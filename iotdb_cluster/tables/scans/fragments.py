"""Fragments: the generated SQL that data groups run over their rows of a table, and its messages."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import Any, Literal

import msgspec
import pyarrow as pa
from msgspec import UNSET, UnsetType

from iotdb_cluster.common.text_patterns import TextPatterns
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.arrays import ARROW_TYPES
from iotdb_cluster.tables.catalog import Category, TableColumn
from iotdb_cluster.tables.scans.tallies import Tally
from iotdb_cluster.tables.scans.value_tests import RowFilter

INPUT, DEVICE, TIME = "scanned", "device", "time"  # names in a fragment's SQL
ROW = "row_index"
PENDING = "is_pending"
NeighborFunction = Literal["shift", "count", "sum", "min", "max"]
Spans = list[tuple[int, int]]  # ascending, disjoint, inclusive time ranges


class NeighborColumn(msgspec.Struct, frozen=True):
    """A column with a function of `operand` over the rows from `first` to `last` after the current one in time.

    Offsets may be negative. With `among`, only the rows in which that column is not null count, and get a result.
    """

    name: str
    type: ClientType
    function: NeighborFunction
    operand: str
    first: int
    last: int
    among: str = ""


class Neighbors(msgspec.Struct, frozen=True, omit_defaults=True):
    """The columns that a fragment reads from neighboring rows, among those with the same `partition` labels.

    `time` names the time column. `sql`, unless it is empty, runs first over `INPUT` with a column `ROW`: it returns
    `ROW` and the `operands` of the rows that take part. Since cluster level 10, `without_nan` can replace `sql`: it
    names the column that each operand copies, with null for NaN.
    """

    columns: list[NeighborColumn]
    partition: list[str]
    time: str
    sql: str
    operands: dict[str, ClientType]
    without_nan: dict[str, str] = {}

    def by_rows(self) -> dict[str, list[NeighborColumn]]:
        """Group the columns by their `among`."""
        columns: dict[str, list[NeighborColumn]] = {}
        for column in self.columns:
            columns.setdefault(column.among, []).append(column)
        return columns


def column_fields(column: TableColumn) -> tuple[Any, ...]:
    """Return a column as a fragment carries it. One that was never widened keeps the bytes of cluster level 6."""
    fields = msgspec.structs.astuple(column)
    return fields if column.earlier_types else fields[:-1]


class Fragment(msgspec.Struct, frozen=True, dict=True, rename={"input_fields": "inputs"}):
    """A query over `INPUT` that can run on any division of a table's rows; the results are concatenated.

    Its input has `DEVICE`, which is the number of the device's group, and the columns `inputs`. Its result has `DEVICE`
    and `outputs`. Unless it `is_grouped`, it returns the rows that pass a filter, with `TIME` if their order matters.
    Rows may be skipped in which an input with `bounds` or `patterns` is null or fails them. `built_bytes` samples the
    size of the strings that it computes for a row, by the length of its input strings. It `has_keys` if it groups by
    more than `DEVICE`.

    With `neighbors`, the input has those columns too. A data group leaves out the rows whose neighbors may be stored
    elsewhere, and returns them as `PENDING` among its *edges*, together with the rows that such rows may need.
    """

    sql: str
    input_fields: dict[str, tuple[Any, ...]]  # from `column_fields`
    outputs: dict[str, ClientType]
    is_grouped: bool
    bounds: dict[str, tuple[float, float]] = {}
    built_bytes: dict[int, int] = {}
    has_keys: bool = False
    row_filter: RowFilter | UnsetType = UNSET  # if set, it does all that `sql` does
    neighbors: Neighbors | UnsetType = UNSET
    zone_rules: dict[str, bytes] | UnsetType = UNSET  # the coordinator's, for the regions in which it converts times
    patterns: dict[str, TextPatterns] | UnsetType = UNSET
    tally: Tally | UnsetType = UNSET  # a faster way to the same result, for the rows that suit it

    @cached_property
    def inputs(self) -> dict[str, TableColumn]:
        return msgspec.convert(self.input_fields, dict[str, TableColumn])

    @property
    def schema(self) -> pa.Schema:
        return pa.schema([(DEVICE, pa.int32()), *((name, ARROW_TYPES[kind]) for name, kind in self.outputs.items())])

    @property
    def stored_inputs(self) -> dict[str, TableColumn]:
        """The time and the fields among the inputs."""
        stored = Category.TIME, Category.FIELD
        return {name: column for name, column in self.inputs.items() if column.category in stored}

    @property
    def edge_schema(self) -> pa.Schema:
        """The columns of the edges, in which `DEVICE` is the position of the row's own device."""
        types = {DEVICE: ClientType.INT32, PENDING: ClientType.BOOLEAN}
        types |= {name: column.type for name, column in self.stored_inputs.items()}
        types |= self.neighbors.operands if self.neighbors else {}
        return pa.schema([(name, ARROW_TYPES[kind]) for name, kind in types.items()])


class FragmentConditions(msgspec.Struct, frozen=True):
    """The conditions under which a fragment is the cheapest plan. It is declined if one does not hold."""

    cost_max: int | None = None  # of the data group's whole input, in rows
    shards_max: int | None = None  # in all data groups together
    must_reduce: bool = False  # a sample of the input must have far fewer groups than rows


class FragmentDeclinedError(Exception):
    """A fragment's conditions do not hold. Its cursor has not returned any rows, so another plan can be used."""


UNCONDITIONAL = FragmentConditions()


class FragmentRequest(msgspec.Struct, frozen=True):
    """A request to a data group to run a fragment, sent in a `RunFragment`.

    `devices` is an Arrow table of n rows, with `DEVICE` and the tags and attributes among the inputs. The number
    k * n + i in `DevicePart.groups` selects row i, and the times `spans[k]`; k is the same throughout a part.
    The devices in the rows `shared` have neighbors in other devices, so all their rows are pending.
    """

    fragment: Fragment
    devices: bytes
    spans: list[Spans]
    is_continued: bool
    conditions: FragmentConditions = UNCONDITIONAL
    shared: list[int] | UnsetType = UNSET


class FragmentResponse(msgspec.Struct, frozen=True, omit_defaults=True):
    """A data group's fragment result as an Arrow table, with the device indexes and time ranges that remain unread."""

    rows: memoryview
    unread: list[tuple[list[int], Spans]]
    edges: memoryview | None = None


def serialize_batches(schema: pa.Schema, batches: Sequence[pa.RecordBatch]) -> memoryview:
    """Encode batches as an Arrow IPC stream. It is measured first, because a growing buffer is copied repeatedly."""

    def write(sink: pa.NativeFile) -> int:
        with pa.ipc.new_stream(sink, schema) as writer:
            for batch in batches:
                writer.write_batch(batch)
        return int(sink.tell())

    buffer = pa.allocate_buffer(write(pa.MockOutputStream()))
    write(pa.FixedSizeBufferWriter(buffer))
    return memoryview(buffer)


def deserialize_table(data: bytes | memoryview) -> pa.Table:
    """Decode an Arrow IPC stream. It is copied because DuckDB needs aligned buffers."""
    return pa.ipc.open_stream(bytes(data)).read_all()


def deserialize_together(streams: Sequence[memoryview]) -> pa.RecordBatch | None:
    """Decode Arrow IPC streams into one batch, or return None if they have none. Concatenating aligns the buffers."""
    batches = [batch for data in streams for batch in pa.ipc.open_stream(pa.py_buffer(data))]
    # Arrow need not copy a single batch.
    return pa.concat_batches([*batches, batches[0].slice(0, 0)]) if batches else None
