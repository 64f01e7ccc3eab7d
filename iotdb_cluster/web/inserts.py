"""Bodies of inserts to blocks of columns."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np

from iotdb_cluster.columns import Block, ClientType, Tablet, client_shape
from iotdb_cluster.errors import CallerError, Status
from iotdb_cluster.limits import TABLET_COLUMNS_MAX, TABLET_ROWS_MAX
from iotdb_cluster.web.bodies import NO_VALUE, Body, Form, read_json
from iotdb_cluster.web.cells import read_column


@dataclass(frozen=True, slots=True)
class Rows:
    """`aligned`: whether devices that are new become aligned ones."""

    blocks: list[Block]
    aligned: bool


def _refused(text: str) -> CallerError:
    return CallerError(Status.ILLEGAL_PARAMETER, text, later=NO_VALUE)


def read_tablet(form: Form, data: bytes) -> Rows:
    """Rows of one device, a list of values for each measurement."""
    times, names, kinds, columns, aligned, device = Body(data, form).need_all(
        timestamps=list[int],
        measurements=list[str],
        data_types=list[str],
        values=list[msgspec.Raw],
        is_aligned=bool,
        device=str,
    )
    if not (len(names) == len(kinds) == len(columns)):
        raise _refused(f"{len(names)} measurements with {len(kinds)} data types and {len(columns)} lists of values")
    cells = [read_json(column, list[Any], f"the values of {name}") for name, column in zip(names, columns, strict=True)]
    return Rows([_tablet(device, names, kinds, times, cells)] if times else [], aligned)


def _tablet(
    device: str, names: Sequence[str], kinds: Sequence[str], times: Sequence[int], columns: Sequence[Sequence[Any]]
) -> Tablet:
    if not names:
        raise _refused(f"nothing to insert into {device}: measurements is empty")
    if len(names) > TABLET_COLUMNS_MAX or len(times) > TABLET_ROWS_MAX:
        text = f"{len(times)} rows of {len(names)} columns: at most {TABLET_ROWS_MAX} of {TABLET_COLUMNS_MAX} in a call"
        raise _refused(text)
    types = tuple([_type_of(kind, f"{device}.{name}") for kind, name in zip(kinds, names, strict=True)])
    read = []
    for name, kind, cells in zip(names, types, columns, strict=True):
        if len(cells) != len(times):
            raise _refused(f"{name} has {len(cells)} values for {len(times)} timestamps")
        read.append(read_column(kind, cells, f"{device}.{name}"))
    try:
        return Tablet(device, client_shape(tuple(names), types), np.array(times, np.int64), read)
    except OverflowError:
        raise _refused("a timestamp is beyond 64 bits") from None


def _type_of(name: str, path: str) -> ClientType:
    try:
        return ClientType[name.upper()]
    except KeyError:
        known = ", ".join(kind.name for kind in ClientType)
        raise _refused(f"The {name} data type of {path} is illegal: it must be one of {known}") from None


def read_records(form: Form, data: bytes) -> Rows:
    """A row of some device for each timestamp, with measurements and types of its own."""
    lists = Body(data, form).need_all(
        timestamps=list[int],
        measurements_list=list[tuple[str, ...]],
        data_types_list=list[tuple[str, ...]],
        values_list=list[list[Any]],
        is_aligned=bool,
        devices=list[str],
    )
    times, names, kinds, rows, aligned, devices = lists
    lengths = {len(times), len(names), len(kinds), len(rows), len(devices)}
    if len(lengths) > 1:
        raise _refused(f"the lists of insertRecords differ in length: {sorted(lengths)} entries")
    blocks: list[tuple[tuple[str, tuple[str, ...], tuple[str, ...]], list[int]]] = []
    open_blocks: dict[str, int] = {}  # each device's last one: only that one may grow, to keep the order of rows
    for at, key in enumerate(zip(devices, names, kinds, strict=True)):
        device, measurements, types = key
        if not len(measurements) == len(types) == len(rows[at]):
            sizes = f"{len(measurements)} measurements, {len(types)} data types and {len(rows[at])} values"
            raise CallerError(Status.QUERY_PROCESS_ERROR, f"record {at + 1} of {device} has {sizes}")
        if device not in open_blocks or blocks[open_blocks[device]][0] != key:
            open_blocks[device] = len(blocks)
            blocks.append((key, []))
        blocks[open_blocks[device]][1].append(at)
    made: list[Block] = [
        _tablet(*key, [times[at] for at in records], list(zip(*[rows[at] for at in records], strict=True)))
        for key, records in blocks
    ]
    return Rows(made, aligned)
