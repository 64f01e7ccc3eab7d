"""Packs the rows of MQTT messages into blocks for storage."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby
from typing import NamedTuple

from iotdb_cluster.common.blocks import RowBlock
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.layout import attribute_key
from iotdb_cluster.tables.mqtt.rows import MessageRow, MessageRows
from iotdb_cluster.tables.mqtt.times import ArrivalTimes
from iotdb_cluster.tables.mqtt.values import to_text

_COLLISION = "the row would overwrite another one whose time differs only below the cluster's timestamp_precision"


class TimedRows(NamedTuple):
    """Rows, each with its time and the nanoseconds that were cut off it. `is_truncated` unless all of those are 0."""

    rows: list[tuple[MessageRow, int, int]]
    is_truncated: bool
    last_arrival: int


class PackedRows(NamedTuple):
    """Blocks with the rows of each."""

    blocks: list[RowBlock]
    rows: list[tuple[MessageRow, ...]]


def assign_times(converted: MessageRows, unit_ns: int, arrivals: ArrivalTimes) -> TimedRows:
    """Give the rows times in units of `unit_ns`. A row that collides with an earlier one is rejected."""
    timed: list[tuple[MessageRow, int, int]] = []
    remainders: dict[tuple[str, int], int] = {}
    last_arrival = 0
    for row in converted.rows:
        if row.time_ns is None:
            time = arrivals.assign(row.device)
            remainder = 0
            last_arrival = max(last_arrival, time)
        else:
            time, remainder = divmod(row.time_ns, unit_ns)
        if remainders.setdefault((row.device, time), remainder) == remainder:
            timed.append((row, time, remainder))
        else:
            converted.reject(row.message, semantic_error(_COLLISION))
    if 2 < len(timed) == len(remainders):  # no row overwrites another, so they can be reordered into fewer blocks
        ranks: dict[object, int] = {}
        timed.sort(key=lambda item: ranks.setdefault(item[0].layout, len(ranks)))
    return TimedRows(timed, any(remainders.values()), last_arrival)


def pack_rows(timed: TimedRows, is_compared: bool) -> PackedRows:
    """Pack rows into blocks. If `is_compared`, these have the timestamp remainders for collision checks."""
    packed = PackedRows([], [])
    for layout, run in groupby(timed.rows, lambda item: item[0].layout):
        rows, times, run_remainders = zip(*run, strict=True)
        columns = [*zip(*[row.cells for row in rows], strict=True), (True,) * len(rows)]
        if is_compared:
            columns.append(run_remainders)
        packed.blocks.append(layout.packer(is_compared).rows([row.device for row in rows], times, columns))
        packed.rows.append(rows)
    return packed


def attribute_values(rows: Iterable[MessageRow]) -> dict[str, dict[str, bytes]]:
    """Return the last value of each attribute and device."""
    values: dict[str, dict[str, bytes]] = {}
    for row in sorted(rows, key=lambda row: row.message):
        for column, position in row.layout.attributes:
            values.setdefault(attribute_key(column), {})[row.device] = to_text(row.values[position]) or b""
    return values
