"""Stores the rows of a table in the tree, for formats that have tables: `PREFIX.table.tag1.tag2.field`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import lru_cache

import numpy as np

from iotdb_cluster.cli.import_export.files.batch import (
    TableTablet,
    TabletOrigin,
    tag_indexes,
    take_columns,
    take_rows,
    value_indexes,
)
from iotdb_cluster.cli.import_export.files.convert import TABLET_COLUMNS
from iotdb_cluster.cli.import_export.files.hashes import device_hashes
from iotdb_cluster.cli.import_export.files.paths import exact_node
from iotdb_cluster.common.blocks import Tablet, client_shape
from iotdb_cluster.common.columns import positions_by_key
from iotdb_cluster.schema import join_path

NODES_CACHED_MAX = 65_536
_node = lru_cache(maxsize=NODES_CACHED_MAX)(exact_node)


def device_path(prefix: str, table: str, tags: Sequence[str | None]) -> str:
    """Return the path of a table's device. A missing tag is `_`, or is omitted if no other tag follows it."""
    count = max((index + 1 for index, tag in enumerate(tags) if tag is not None), default=0)
    return join_path([prefix, _node(table), *(_node(tag or "_") for tag in tags[:count])])


def tree_tablets(
    table: TableTablet, origin: TabletOrigin, prefix: str, levels: Sequence[str]
) -> Iterator[tuple[Tablet, TabletOrigin]]:
    """Split rows by device. `levels` are the names of all tags, in the order of the path."""
    names, values = table.shape.measurements, value_indexes(table)
    _, first, devices = np.unique(device_hashes(table), return_index=True, return_inverse=True)
    tags = {names[index]: table.columns[index][first].tolist() for index in tag_indexes(table)}
    fields = take_columns(table, values)
    shape = client_shape(tuple(map(_node, fields.shape.measurements)), fields.shape.client_types)
    for device, rows in positions_by_key(devices):
        cells = [tags[name][device] if name in tags else None for name in levels]
        path = device_path(prefix, table.device, [cell and cell.decode() for cell in cells])
        tablet = take_rows(Tablet(path, shape, fields.times, fields.columns), rows)
        filled = [index for index, column in enumerate(tablet.columns) if column.mask().any()]
        remainders = None if origin.remainders is None else origin.remainders[rows]
        for start in range(0, len(filled), TABLET_COLUMNS):
            columns = filled[start : start + TABLET_COLUMNS]
            targets = tuple(origin.targets[values[index]] for index in columns)
            yield take_columns(tablet, columns), TabletOrigin(origin.rows[rows], targets, remainders)
