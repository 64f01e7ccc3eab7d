"""Collects the blocks of a TsFile's table devices into tablets of many devices."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping

import numpy as np

from iotdb_cluster.cli.tsfile.index import FIELD, TAG, TableColumn
from iotdb_cluster.cli.tsfile.reader import Block
from iotdb_cluster.common.columns import Column, DataType, Int64Array, concat_columns


class TableRows:
    """`cells` is the size of what has been added since the last `take`."""

    def __init__(self, schemas: Mapping[str, list[TableColumn]]) -> None:
        self._tags = {name: [each for each in schema if each.category == TAG] for name, schema in schemas.items()}
        self._blocks: dict[tuple[str, tuple[TableColumn, ...]], list[Block]] = defaultdict(list)
        self.cells = 0

    def fits(self, block: Block) -> bool:
        """Return whether the table has a column for each tag of the block's device."""
        return len(block.device) - 1 <= len(self._tags[str(block.device[0])])

    def add(self, block: Block) -> None:
        fields = tuple(TableColumn(name, kind, FIELD) for name, kind, _ in block.fields)
        self._blocks[str(block.device[0]), fields].append(block)
        self.cells += len(block.times) * (len(fields) + len(block.device))

    def take(self) -> Iterator[tuple[str, list[TableColumn], Int64Array, list[Column]]]:
        """Yield the table, the columns, the times and the cells of each tablet."""
        pending, self._blocks, self.cells = self._blocks, defaultdict(list), 0
        for (table, fields), blocks in pending.items():
            owners = np.arange(len(blocks)).repeat([len(block.times) for block in blocks])
            tags = [  # a device ID has no trailing nulls
                Column.of(DataType.TEXT, [(block.device[at:] or [None])[0] for block in blocks])[owners]
                for at in range(1, len(self._tags[table]) + 1)
            ]
            values = [concat_columns([block.fields[at].column for block in blocks]) for at in range(len(fields))]
            times = np.concatenate([block.times for block in blocks])
            yield table, [*self._tags[table], *fields], times, [*tags, *values]
