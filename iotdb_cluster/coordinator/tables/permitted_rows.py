"""Finds the rows of a write that its sender may store, before they can create or change their table."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.blocks import client_shape
from iotdb_cluster.common.columns import Int64Array, pick
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.coordinator.write.parts import WriteFailure
from iotdb_cluster.dialects.write_outcomes import future_time_error
from iotdb_cluster.tables.catalog import Category, Table
from iotdb_cluster.tables.layout import devices_of_tags
from iotdb_cluster.tables.rows import TableRows, declared_columns, with_label_texts
from iotdb_cluster.tables.senders import Sender


class PermittedRows(NamedTuple):
    """The rows that may be written, their positions in the write, and the failures of the other rows."""

    rows: TableRows
    positions: Int64Array
    failures: list[WriteFailure]


def permitted_rows(rows: TableRows, table: Table | None, sender: Sender, precision: str) -> PermittedRows:
    """Remove the forbidden rows, and the new columns in which only they have values. Raises CallerError."""
    existing = {} if table is None else table.by_name
    columns = declared_columns(rows.shape, rows.categories, table)
    declared = list(zip(columns, with_label_texts(rows, columns), strict=True))
    count = len(rows.times)
    is_permitted = np.ones(count, np.bool_)
    failures = []

    if sender.limited_account:
        tested = Table(*rows.table, tuple(sender.tested_tags(existing).values()))
        tags = {column.name: values for column, values in declared if column.category is Category.TAG}
        devices = devices_of_tags(tested.storage_path, [tags.get(tag.name) for tag in tested.tags], count)
        granted = sender.devices_in(tested)
        if (outside := granted.rows_outside(devices, count)) is not None:
            failures.append(WriteFailure(0, np.flatnonzero(outside), granted.rejection(tested, devices.names)))
            is_permitted &= ~outside
    if sender.latest_ms is not None:
        late = np.flatnonzero(is_permitted & (rows.times > from_ms(sender.latest_ms, precision)))
        if len(late):
            failures.append(WriteFailure(0, late, future_time_error()))
            is_permitted[late] = False

    positions = np.flatnonzero(is_permitted)
    if failures:
        is_used = [column.name in existing or values.mask()[positions].any() for column, values in declared]
        rows = _with_columns(rows, np.flatnonzero(np.array(is_used, np.bool_))).take(positions)
    return PermittedRows(rows, positions, failures)


def _with_columns(rows: TableRows, used: Int64Array) -> TableRows:
    shape = client_shape(tuple(pick(rows.shape.measurements, used)), tuple(pick(rows.shape.client_types, used)))
    return replace(
        rows, shape=shape, categories=tuple(pick(rows.categories, used)), columns=list(pick(rows.columns, used))
    )
