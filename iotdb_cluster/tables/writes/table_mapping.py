"""Converts the stored rows of one table into those of another, whose columns have other ids, order or types."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.blocks import Devices, Tablet, client_shape
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.common.widened_series import newest_values
from iotdb_cluster.schema.lossless_conversion import split_convertible
from iotdb_cluster.schema.series_declaration import DeclaredSeries, Labels
from iotdb_cluster.tables.catalog import Table, TableColumn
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


class MergeMapping(NamedTuple):
    """A source and a target table. `columns` has the target's column by the id of the source's, if there is one."""

    source: Table
    target: Table
    columns: Mapping[int, TableColumn]

    def device_names(self, names: Sequence[str]) -> Sequence[str]:
        """Return the target's device for each of the source's."""
        paths = SplitPaths(names)
        tags = {self.columns[tag.id].id: paths.tag(position) for position, tag in enumerate(self.source.tags)}
        devices = devices_of_tags(self.target.storage_path, [tags.get(tag.id) for tag in self.target.tags], len(names))
        return devices.of_rows(len(names))

    def devices(self, series: DeclaredSeries) -> DeclaredSeries:
        """Convert devices with their attributes. Only the row marker is declared: writes create the other series."""
        if ROW_MARKER not in series.measurements:
            return DeclaredSeries({}, [], {})
        names = dict(zip(series.devices, self.device_names(series.devices), strict=True))
        mapped = [column for column in self.source.attributes if column.id in self.columns]
        keys = {attribute_key(column): attribute_key(self.columns[column.id]) for column in mapped}
        labels: dict[str, dict[str, Labels]] = {}
        for device, own in series.labels.items():
            attributes = [(keys[key], value) for key, value in own.get(ROW_MARKER, ((), ()))[1] if key in keys]
            labels[names[device]] = {ROW_MARKER: ((), tuple(attributes))}
        return DeclaredSeries({ROW_MARKER: series.measurements[ROW_MARKER]}, list(names.values()), labels)

    def rows(self, tablet: Tablet) -> MappedRows:
        """Convert rows. A tablet must have all the series of a widened field, as far as its devices have them."""
        stored = dict(zip(tablet.shape.measurements, tablet.columns, strict=True))
        fields: list[tuple[TableColumn, Column]] = []
        misfits: list[tuple[TableColumn, Column]] = []
        for field in self.source.fields:
            layers = [stored[name] for name in field_series(field) if name in stored]
            if not layers or (target := self.columns.get(field.id)) is None:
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
