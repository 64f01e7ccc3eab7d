"""Converts the JSON bodies of REST inserts to blocks."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, cast

import numpy as np

from iotdb_cluster.common.blocks import Block, RowBlock, Tablet, client_shape, devices_of
from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import TABLET_COLUMNS_MAX, TABLET_ROWS_MAX
from iotdb_cluster.common.packed_cells import RowPacker
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.rpc.ingest.layouts import RowGrouping, RowLayout, RowLayoutCache
from iotdb_cluster.server.http.rest.bodies import INVALID_FIELD, RequestFields, RestVersion
from iotdb_cluster.server.http.rest.cells import read_column

DEVICE_ROWS_MAX, CELLS_MAX, COLUMNS_MAX, NAME_CHARS_MAX = 8, 4_096, 64, 2_048
FORMATS_MAX = 512
_JSON_TYPES: dict[DataType, tuple[type, ...]] = {
    DataType.BOOLEAN: (bool,),
    DataType.INT32: (int,),
    DataType.INT64: (int,),
    DataType.FLOAT: (float, int),
    DataType.DOUBLE: (float, int),
    DataType.TEXT: (str,),
}

_layouts = RowLayoutCache()
_TABLET = RequestFields(
    timestamps=list[int],
    measurements=tuple[str, ...],
    data_types=tuple[str, ...],
    values=list[Any],
    is_aligned=bool,
    device=str,
)
_RECORDS = RequestFields(
    timestamps=list[int],
    measurements_list=list[tuple[str, ...]],
    data_types_list=list[tuple[str, ...]],
    values_list=list[list[Any]],
    is_aligned=bool,
    devices=list[str],
)


class _Format(NamedTuple):
    packer: RowPacker
    json_types: list[frozenset[type]]


@cached("rest_row_formats", FORMATS_MAX)
def _format(names: tuple[str, ...], type_names: tuple[str, ...]) -> _Format | None:
    """Return the row format for these columns, or None if they need conversion. Raises KeyError for unknown types."""
    types = tuple([ClientType[name.upper()] for name in type_names])
    if ClientType.BLOB in types or len(set(names)) < len(names):
        return None
    shape = client_shape(names, types)
    return _Format(RowPacker(shape), [frozenset(_JSON_TYPES[kind]) for kind in shape.types])


def pack_small(
    devices: Sequence[str],
    names: tuple[str, ...],
    type_names: tuple[str, ...],
    times: Sequence[int],
    columns: Iterable[Sequence[Any]],
) -> RowBlock | None:
    """Return a few rows of plain values as a block, or None for any other input, including invalid input."""
    is_small = 0 < len(times) <= DEVICE_ROWS_MAX * len(devices) and 0 < len(names) == len(type_names) <= COLUMNS_MAX
    if not is_small or len(times) * len(names) > CELLS_MAX or sum(map(len, names)) > NAME_CHARS_MAX:
        return None
    values: list[Sequence[Any]] = []
    try:
        if (row_format := _format(names, type_names)) is None:
            return None
        for column, allowed in zip(columns, row_format.json_types, strict=True):
            if len(column) != len(times) or not allowed.issuperset(map(type, column)):
                return None
            values.append(list(map(str.encode, column)) if str in allowed else column)
        return row_format.packer.rows(devices, times, values)
    except KeyError, ValueError, OverflowError, struct.error:
        return None


@dataclass(slots=True)
class RestInsert:
    """A parsed REST insert. If `aligned`, new devices are created as aligned devices."""

    blocks: list[Block]
    aligned: bool


def invalid(text: str) -> CallerError:
    return CallerError(Status.ILLEGAL_PARAMETER, text, detailed_code=INVALID_FIELD)


def read_tablet(version: RestVersion, data: bytes) -> RestInsert:
    """Parse an insertTablet body, which has one device and a list of values per measurement."""
    times, names, kinds, columns, aligned, device = _TABLET.read(data, version)
    if not (len(names) == len(kinds) == len(columns)):
        raise invalid(f"{len(names)} measurements with {len(kinds)} data types and {len(columns)} lists of values")
    for name, column in zip(names, columns, strict=True):
        if not isinstance(column, list):
            raise invalid(f"the values of {name} must be a list")
    if (packed := pack_small([device], names, kinds, times, columns)) is not None:
        return RestInsert([packed], aligned)
    return RestInsert([tablet_of(device, names, kinds, times, columns)] if times else [], aligned)


def tablet_of(
    device: str, names: Sequence[str], kinds: Sequence[str], times: Sequence[int], columns: Sequence[Sequence[Any]]
) -> Tablet:
    """Build a tablet from JSON columns. Raises CallerError, naming the series of an invalid value."""
    if not names:
        raise invalid(f"nothing to insert into {device}: measurements is empty")
    if len(names) > TABLET_COLUMNS_MAX or len(times) > TABLET_ROWS_MAX:
        text = (
            f"{len(times)} rows of {len(names)} columns exceed the limit of {TABLET_ROWS_MAX} rows and "
            f"{TABLET_COLUMNS_MAX} columns per request"
        )
        raise invalid(text)
    types = tuple([_type_of(kind, f"{device}.{name}") for kind, name in zip(kinds, names, strict=True)])
    converted = []
    for name, kind, cells in zip(names, types, columns, strict=True):
        if len(cells) != len(times):
            raise invalid(f"{name} has {len(cells)} values for {len(times)} timestamps")
        converted.append(read_column(kind, cells, f"{device}.{name}"))
    try:
        return Tablet(device, client_shape(tuple(names), types), np.array(times, np.int64), converted)
    except OverflowError:
        raise invalid("a timestamp does not fit in 64 bits") from None


def _type_of(name: str, path: str) -> ClientType:
    try:
        return ClientType[name.upper()]
    except KeyError:
        type_names = ", ".join(kind.name for kind in ClientType)
        raise invalid(f"The {name} data type of {path} is illegal: it must be one of {type_names}") from None


def read_records(version: RestVersion, data: bytes) -> RestInsert:
    """Parse an insertRecords body, in which each row has its own device, measurements and types."""
    times, names, kinds, rows, aligned, devices = _RECORDS.read(data, version)
    lengths = {len(times), len(names), len(kinds), len(rows), len(devices)}
    if len(lengths) > 1:
        raise invalid(f"the lists of insertRecords differ in length: {sorted(lengths)} entries")
    is_uniform = times and names.count(names[0]) == kinds.count(kinds[0]) == len(times)
    if is_uniform and (packed := pack_small(devices, names[0], kinds[0], times, zip(*rows, strict=True))) is not None:
        return RestInsert([packed], aligned)
    if not list(map(len, names)) == list(map(len, kinds)) == list(map(len, rows)):
        row = next(row for row, cells in enumerate(rows) if not len(names[row]) == len(kinds[row]) == len(cells))
        sizes = f"{len(names[row])} measurements, {len(kinds[row])} data types and {len(rows[row])} values"
        raise CallerError(Status.QUERY_PROCESS_ERROR, f"record {row + 1} of {devices[row]} has {sizes}")
    try:
        return RestInsert(_blocks(devices, names, kinds, times, rows) if times else [], aligned)
    except CallerError, OverflowError:
        for device, measurements, types, time, cells in zip(devices, names, kinds, times, rows, strict=True):
            tablet_of(device, measurements, types, [time], [[cell] for cell in cells])  # raises with the series' path
        raise


def _blocks(
    devices: Sequence[str],
    names: Sequence[tuple[str, ...]],
    kinds: Sequence[tuple[str, ...]],
    times: Sequence[int],
    rows: Sequence[Sequence[Any]],
) -> list[Block]:
    codes = {types: bytes([_type_of(name, "a record") for name in types]) for types in dict.fromkeys(kinds)}
    layouts = _layouts.of(names, list(map(codes.__getitem__, kinds)))
    if not all(layouts):
        raise invalid("a record has no measurements, or too many")
    timestamps = np.array(times, np.int64)
    grouping = RowGrouping(cast(list[RowLayout], layouts), devices, timestamps)
    blocks: list[Block] = []
    for part, shape, named, cells in grouping.transpose(rows):
        columns = list(map(read_column, shape.client_types, cells, shape.measurements))
        blocks.append(
            Tablet(devices_of(grouping.devices[part]), shape, timestamps[grouping.order[part]], columns, named)
        )
    return blocks
