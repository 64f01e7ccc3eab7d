"""Plans the tables of TsFiles, and collects the blocks of their devices into tablets of many devices."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from iotdb_cluster.cli.import_export.files.batch import TableTablet
from iotdb_cluster.cli.import_export.files.table_plan import ColumnsByName, numbered_names, time_name
from iotdb_cluster.cli.tsfile import index
from iotdb_cluster.cli.tsfile.reader import TsFileBlock
from iotdb_cluster.common.columns import Column, as_type, concat_columns
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.schema import accepts_type
from iotdb_cluster.schema.inference import common_type
from iotdb_cluster.tables.catalog import Category, TableColumn


@dataclass(eq=False)
class TsFileTableSchema:
    """The schema of one table, merged from the server and from all imported TsFiles."""

    database: str
    name: str
    existing: ColumnsByName
    earlier_names: Mapping[str, str]  # the present names of renamed tags and attributes
    columns: dict[str, TableColumn] = field(default_factory=dict)  # by their names in the files
    unnamed_tags: set[str] = field(default_factory=set)
    _tag_lists: dict[tuple[str, ...], None] = field(default_factory=dict)

    def add(self, columns: Sequence[index.TsFileColumn]) -> tuple[str, ...]:
        """Add the definition from one file, and return the names of its tags."""
        for name, data_type, category in columns:
            if category not in (index.TAG, index.FIELD, index.ATTRIBUTE):
                continue
            if (old := self.columns.get(name)) is None:
                self.columns[name] = TableColumn(self._stored_name(name), data_type, Category(category))
            elif all(
                accepts_type(wider := common_type({old.type, data_type}), file_type, CURRENT_DIALECT)
                for file_type in (old.type, data_type)
            ):
                self.columns[name] = TableColumn(old.name, wider, old.category)
        tags = tuple(self.columns[column.name].name for column in columns if column.category == index.TAG)
        self._tag_lists[tags] = None
        return tags

    def _stored_name(self, name: str) -> str:
        """Return the table's column for a new name in the files. Files from before and after a rename share one."""
        used = [time_name(self.existing), *(column.name for column in self.columns.values())]
        if name in self.earlier_names.values():
            return name
        (numbered,) = numbered_names([name], used)
        return self.earlier_names.get(numbered, numbered)

    def tag_names(self, file_tags: tuple[str, ...], count: int) -> tuple[str, ...]:
        """Extend a file's tag names to `count`, because IoTDB omits a tag that was added while the file was open."""
        stored = tuple(name for name, column in self.existing.items() if column.category is Category.TAG)
        for tags in (*self._tag_lists, stored):
            if len(file_tags) < count and tags[: len(file_tags)] == file_tags:
                file_tags = tags[:count]
        unnamed = [f"tag_{number + 1}" for number in range(len(file_tags), count)]
        unnamed = numbered_names(unnamed, [*file_tags, *(column.name for column in self.columns.values())])
        self.unnamed_tags.update(unnamed)
        return (*file_tags, *unnamed)

    def field_column(self, name: str, data_type: ClientType) -> TableColumn:
        """Return the column definition for sending a field's values, with a wider type if other files need one."""
        if name not in self.columns:
            self.add([index.TsFileColumn(name, data_type, index.FIELD)])
        column = self.columns[name]
        widens = (
            column.name not in self.existing
            and data_type.stored_type.width
            and accepts_type(column.type, data_type, CURRENT_DIALECT)
        )
        return TableColumn(column.name, column.type if widens else data_type, Category.FIELD)


# a table, its tags and the fields
_Shape = tuple[TsFileTableSchema, tuple[str, ...], tuple[tuple[str, ClientType], ...]]


class TableTabletBuilder:
    """Collects TsFile blocks of table devices, and merges those with the same columns into tablets."""

    def __init__(self) -> None:
        self._blocks: dict[_Shape, list[TsFileBlock]] = defaultdict(list)
        self._completed: set[TsFileTableSchema] = set()

    def add(self, table: TsFileTableSchema, tags: tuple[str, ...], block: TsFileBlock) -> None:
        self._blocks[table, tags, tuple((name, data_type) for name, data_type, _ in block.fields)].append(block)

    def take(self) -> Iterator[TableTablet]:
        pending, self._blocks = self._blocks, defaultdict(list)
        for (table, own_tags, fields), blocks in pending.items():
            times = np.concatenate([block.times for block in blocks])
            owners = np.arange(len(blocks)).repeat([len(block.times) for block in blocks])
            tags = table.tag_names(own_tags, max(len(block.device) for block in blocks) - 1)
            schema = [TableColumn(name, ClientType.STRING, Category.TAG) for name in tags]
            columns = [  # a device ID has no trailing nulls
                Column.of(DataType.TEXT, [(block.device[level:] or [None])[0] for block in blocks])[owners]
                for level in range(1, len(tags) + 1)
            ]
            for number, (name, data_type) in enumerate(fields):
                schema.append(table.field_column(name, data_type))
                values = concat_columns([block.fields[number].column for block in blocks])
                columns.append(as_type(values, data_type, schema[-1].type))
            if table not in self._completed:  # one row of nulls creates all columns, in the order of the files
                self._completed.add(table)
                first_row = {column: cells[:1] for column, cells in zip(schema[: len(tags)], columns, strict=False)}
                new = [column for column in table.columns.values() if column.name not in (*table.existing, *tags)]
                first_row |= {column: Column.nulls(column.type.stored_type, 1) for column in new}
                if new:
                    yield TableTablet.of(table.database, table.name, [*first_row], times[:1], [*first_row.values()])
            yield TableTablet.of(table.database, table.name, schema, times, columns)
