"""Finds the rows of one write that would overwrite each other only because their times were truncated."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from iotdb_cluster.common.columns import Int64Array, factorize
from iotdb_cluster.tables.catalog import Category, Table
from iotdb_cluster.tables.rows import TableRows


def without_collisions(table: Table, rows: TableRows, remainders: Int64Array) -> TableRows:
    """Return the rows with their remainders, except those that share a cell with an earlier row of another time."""
    count = len(rows.times)
    devices = rows.devices_in(table)
    numbers = devices.per_row(factorize(devices.names)[1], count)
    keys = numbers * count + np.unique(rows.times, return_inverse=True)[1]
    _, key_of_row, repetitions = np.unique(keys, return_inverse=True, return_counts=True)
    repeated = np.flatnonzero(repetitions[key_of_row] > 1)
    if not len(repeated):
        return replace(rows, remainders=remainders)
    collides = np.zeros(count, np.bool_)
    for column, category in zip(rows.columns, rows.categories, strict=True):
        if category is Category.FIELD:
            filled = repeated[column.mask()[repeated]]
            _, first, cell_of_row = np.unique(keys[filled], return_index=True, return_inverse=True)
            collides[filled] |= remainders[filled] != remainders[filled[first]][cell_of_row]
    return replace(rows, remainders=remainders).take(np.flatnonzero(~collides))
