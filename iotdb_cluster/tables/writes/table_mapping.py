"""Converts the stored rows of one table into those of another, whose columns have other ids, order or types."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.blocks import Devices, Tablet, client_shape, device_numbers
from iotdb_cluster.common.columns import Column, concat_columns
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.common.widened_series import newest_values
from iotdb_cluster.schema.lossless_conversion import split_convertible
from iotdb_cluster.schema.series_declaration import DeclaredSeries, Labels
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.layout import (
    REMAINDER,
    ROW_MARKER,
    SplitPaths,
    attribute_key,
    devices_of_tags,
    field_series,
    measurement_name,
)

# Within each group, a value means the same in every type that can hold it.
_COMPARABLE_TYPES = (
    {ClientType.INT32, ClientType.INT64, ClientType.FLOAT, ClientType.DOUBLE},
    {ClientType.INT64, ClientType.TIMESTAMP},
    {ClientType.TEXT, ClientType.STRING},
)


class MappedRows(NamedTuple):
    """Rows of the target table, and by source field the values that the target's field cannot hold."""

    tablet: Tablet
    misfits: list[tuple[TableColumn, Column]]


class TimedAttribute(NamedTuple):
    """The value of an attribute of a target's device, with the time of the row that it came from."""

    time: int
    key: str
    device: str
    value: str


def _coalesced(first: Column, second: Column) -> Column:
    return concat_columns([first, second])[np.arange(len(first)) + len(first) * ~first.mask()]


class MergeMapping(NamedTuple):
    """A source and a target table. `columns` has the target's column by the id of the source's, if there is one."""

    source: Table
    target: Table
    columns: Mapping[int, TableColumn]

    def device_names(self, names: Sequence[str]) -> Sequence[str]:
        """Return the target's device for each of the source's."""
        paths = SplitPaths(names)
        tags: dict[int, Column] = {}
        for position, tag in enumerate(self.source.tags):
            values, target = paths.tag(position), self.columns.get(tag.id)
            if target is not None:  # a renamed tag may have been sent under both names
                tags[target.id] = _coalesced(tags[target.id], values) if target.id in tags else values
        devices = devices_of_tags(self.target.storage_path, [tags.get(tag.id) for tag in self.target.tags], len(names))
        return devices.of_rows(len(names))

    @property
    def to_attributes(self) -> list[TableColumn]:
        """The tags and fields of the source that are attributes in the target."""
        columns = (column for column in (*self.source.tags, *self.source.fields) if column.id in self.columns)
        return [column for column in columns if self.columns[column.id].category is Category.ATTRIBUTE]

    def devices(self, series: DeclaredSeries) -> DeclaredSeries:
        """Convert devices with their attributes. Only the row marker is declared: writes create the other series."""
        if ROW_MARKER not in series.measurements:
            return DeclaredSeries({}, [], {})
        names = dict(zip(series.devices, self.device_names(series.devices), strict=True))
        mapped = [column for column in self.source.attributes if column.id in self.columns]
        keys = {attribute_key(column): attribute_key(self.columns[column.id]) for column in mapped}
        attributes: dict[str, dict[str, str]] = {}
        for device, own in series.labels.items():
            pairs = ((keys[key], value) for key, value in own.get(ROW_MARKER, ((), ()))[1] if key in keys)
            attributes.setdefault(names[device], {}).update(pairs)
        for tag in (column for column in self.to_attributes if column.category is Category.TAG):
            texts = SplitPaths(series.devices).tag(self.source.tags.index(tag)).tolist()
            for device, text in zip(series.devices, texts, strict=True):
                if text is not None:
                    attributes.setdefault(names[device], {})[attribute_key(self.columns[tag.id])] = text.decode()
        labels: dict[str, dict[str, Labels]] = {
            device: {ROW_MARKER: ((), tuple(own.items()))} for device, own in attributes.items()
        }
        return DeclaredSeries(
            {ROW_MARKER: series.measurements[ROW_MARKER]}, list(dict.fromkeys(names.values())), labels
        )

    def newest_attributes(self, tablet: Tablet) -> list[TimedAttribute]:
        """Return the last value of each of `to_attributes` for each device in some rows."""
        stored = dict(zip(tablet.shape.measurements, tablet.columns, strict=True))
        names, numbers = device_numbers(tablet)
        targets, newest = self.device_names(names), list[TimedAttribute]()
        for column in self.to_attributes:
            if column.category is Category.TAG:
                values = SplitPaths(names).tag(self.source.tags.index(column))[numbers]
            elif layers := [stored[name] for name in field_series(column) if name in stored]:
                values = newest_values(layers, column.type.stored_type).dense()
            else:
                continue
            rows = np.flatnonzero(values.mask())
            rows = rows[np.argsort(tablet.times[rows])][::-1]
            rows = rows[np.unique(numbers[rows], return_index=True)[1]]
            key = attribute_key(self.columns[column.id])
            cells = zip(numbers[rows].tolist(), tablet.times[rows].tolist(), values[rows].tolist(), strict=True)
            newest += [TimedAttribute(time, key, targets[number], text.decode()) for number, time, text in cells]
        return newest

    def rows(self, tablet: Tablet) -> MappedRows:
        """Convert rows. A tablet must have all the series of a widened field, as far as its devices have them."""
        stored = dict(zip(tablet.shape.measurements, tablet.columns, strict=True))
        fields: list[tuple[TableColumn, Column]] = []
        misfits: list[tuple[TableColumn, Column]] = []
        for field in self.source.fields:
            layers = [stored[name] for name in field_series(field) if name in stored]
            target = self.columns.get(field.id)
            if not layers or target is None or target.category is not Category.FIELD:
                continue
            values = newest_values(layers, field.type.stored_type)
            fitting, others = Column.nulls(target.type.stored_type, len(values)), values
            if field.type is target.type or any({field.type, target.type} <= group for group in _COMPARABLE_TYPES):
                fitting, others = split_convertible(values, target.type.stored_type)
            fields += [(target, fitting)] if fitting.value_count else []
            misfits += [(field, others)] if others.value_count else []
        devices = Devices(self.device_names(tablet.devices.names), tablet.devices.index)
        return MappedRows(table_tablet(devices, tablet, fields, stored.get(REMAINDER)), misfits)


def table_tablet(
    devices: Devices, rows: Tablet, fields: Sequence[tuple[TableColumn, Column]], remainders: Column | None = None
) -> Tablet:
    """Return stored rows with the times of `rows`, and with these devices and values."""
    series = [(measurement_name(field), field.type, values) for field, values in fields]
    series.append((ROW_MARKER, ClientType.BOOLEAN, row_markers(len(rows))))
    series += [] if remainders is None else [(REMAINDER, ClientType.INT32, remainders)]
    names, types, columns = zip(*series, strict=True)
    return Tablet(devices, client_shape(names, types), rows.times, list(columns))


def row_markers(count: int) -> Column:
    return Column(DataType.BOOLEAN, np.ones(count, np.bool_))
