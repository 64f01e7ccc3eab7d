"""Binds the program of a table query to the table's devices, and computes its result from their rows."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Column, DictionaryText, Int64Array, RowBatch, TextColumn
from iotdb_cluster.common.dates import invalid_dates
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.query.programs import DEVICES_MAX, FILTERED_DEVICES_MAX, NotAProgram, Program, ProgramRows
from iotdb_cluster.runtime.cancellation import Abandoned
from iotdb_cluster.schema import SchemaView
from iotdb_cluster.storage import ValueBounds
from iotdb_cluster.storage.rows.name_lists import NameList
from iotdb_cluster.table_sql.execute.device_selection import known_verdicts
from iotdb_cluster.table_sql.execute.engine import EngineNeededError
from iotdb_cluster.table_sql.execute.operators import OperatorRows, run_operators
from iotdb_cluster.table_sql.plan.programs import DEVICE_GROUP, TableProgram
from iotdb_cluster.tables.arrays import Cells
from iotdb_cluster.tables.catalog import Category, Table
from iotdb_cluster.tables.granted_devices import GrantedDevices
from iotdb_cluster.tables.layout import ROW_MARKER
from iotdb_cluster.tables.scans.devices import find_devices
from iotdb_cluster.tables.scans.row_scans import merge_series
from iotdb_cluster.tables.scans.terms import UnsuitableRowsError

_MARKER = ROW_MARKER, DataType.BOOLEAN


class ProgramDevices(NamedTuple):
    """The devices of a program, their values of its labels, and for each the first with the same grouping labels."""

    paths: Sequence[str]
    labels: Sequence[Column]
    groups: Int64Array


def select_devices(
    program: TableProgram, table: Table, tree: SchemaView, granted: GrantedDevices
) -> ProgramDevices | None:
    """Return the devices that a program reads, or None if they are too many, or cannot be found quickly.

    Raises NotAProgram if the engine has yet to evaluate the program's conditions on devices.
    """
    labels, choices, tested = program.input.labels, program.choices, program.input.tested
    if not (verdicts := known_verdicts(program.device_tests)):
        raise NotAProgram
    tags = {name: values for name, values in choices.items() if table.by_name[name].category is Category.TAG}
    devices_max = FILTERED_DEVICES_MAX if program.bounds else DEVICES_MAX
    listed_max = devices_max if len(tags) == len(choices) and not tested else FILTERED_DEVICES_MAX
    columns = [*labels.values(), *map(table.by_name.__getitem__, choices), *tested]
    if (listed := find_devices(tree, table, tags, columns, listed_max, granted)) is None:
        return None
    passes = {
        path: verdicts.get(tuple(values[len(labels) + len(choices) :]))
        for path, values in listed.items()
        if all(map(frozenset.__contains__, choices.values(), values[len(labels) :]))
    }
    chosen = {path: listed[path] for path, verdict in passes.items() if verdict}
    if len(chosen) > devices_max or None in passes.values():
        return None
    by_name = {name: [values[index] for values in chosen.values()] for index, name in enumerate(labels)}
    firsts: dict[tuple[str | None, ...], int] = {}
    combinations = zip(*map(by_name.__getitem__, program.input.grouping_labels), strict=True)
    groups = np.array([firsts.setdefault(values, index) for index, values in enumerate(combinations)], np.int64)
    paths = NameList(chosen)
    paths.cache_key = object()  # the runs of a program share the list, and so its lookups
    return ProgramDevices(paths, [Column.of(DataType.TEXT, values) for values in by_name.values()], groups)


def bind_program(
    program: TableProgram, devices: ProgramDevices, visible_from: int, convert: Callable[[int, list[Cells]], RowBatch]
) -> Program:
    """Return a program whose result is what `convert` makes of a number of rows and their columns."""
    rows = program.input
    return Program(
        devices.paths,
        rows.series,
        max(program.low, visible_from),
        program.high,
        partial(_finish, program, devices, convert),
        _MARKER,
        rows.end_rows,
        rows.is_latest,
        [ValueBounds(position, *pair) for position, pair in program.bounds.items()],
    )


def _finish(
    program: TableProgram, devices: ProgramDevices, convert: Callable[[int, list[Cells]], RowBatch], read: ProgramRows
) -> RowBatch:
    count = len(read.times)
    columns: dict[str, Cells] = {program.input.time: Column(DataType.INT64, read.times)}
    for name, (field, positions) in program.input.fields.items():
        columns[name] = column = merge_series([read.columns[at] for at in positions], field.type.stored_type)
        if field.type is ClientType.DATE and len(invalid_dates(column)):
            raise Abandoned  # releases before 0.10.0 stored these, and the distributed path reads them as other days
    if program.input.labels:
        columns |= _label_columns(program, devices, np.zeros(count, np.int64) if read.owners is None else read.owners)
    try:
        result = run_operators(program.operators, OperatorRows(count, columns))
    except EngineNeededError, UnsuitableRowsError:
        raise Abandoned from None  # its rows have been read in vain, so the shape is tried less often
    return convert(result.length, [result.columns[name] for name in program.results])


def _label_columns(program: TableProgram, devices: ProgramDevices, owners: Int64Array) -> Mapping[str, Column]:
    columns = {}
    for name, label in zip(program.input.labels, devices.labels, strict=True):
        strings = label.values
        coded = DictionaryText(strings, owners) if isinstance(strings, TextColumn) and len(strings) else strings
        columns[name] = Column(DataType.TEXT, coded, None if label.valid is None else label.valid[owners])
    if program.input.grouping_labels:
        columns[DEVICE_GROUP] = Column(DataType.INT64, devices.groups[owners])
    return columns
