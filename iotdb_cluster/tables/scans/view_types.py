"""Refuses to scan a field of a view over the tree if it would leave out a series because of that series' type."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.query.requests import MeasurementInfo
from iotdb_cluster.sql.names import display_path
from iotdb_cluster.tables.catalog import Table, TableColumn
from iotdb_cluster.tables.errors import TableStatus, table_error
from iotdb_cluster.tables.scans.interface import AggregateScan, FragmentScan, RowScan, TableScan
from iotdb_cluster.tables.views import source_types


def require_readable(scan: TableScan) -> None:
    """Raise CallerError if a scanned device has a series for a scanned field, and no field of the view reads its type.

    Queries of other fields and other devices are not affected.
    """
    view, selection = scan.devices.table, scan.devices.selection
    if view.view is None:
        return
    names = set(_column_names(scan))
    scanned = {field.source: field for field in view.fields if field.name in names}
    readable = {(field.source, kind.name) for field in view.fields for kind in source_types(field)}
    for number, members in enumerate(selection.sets if scanned else ()):
        for series in members.measurements:
            if series.name not in scanned or (series.name, series.declared_type) in readable:
                continue
            if len(positions := np.flatnonzero(selection.set_of == number)):
                raise _mismatch(view, scanned[series.name], selection.devices[positions.item(0)], series)


def _column_names(scan: TableScan) -> Iterable[str]:
    if isinstance(scan, RowScan):
        return scan.columns
    if isinstance(scan, FragmentScan):
        return (column.name for column in scan.fragment.inputs.values())
    return (name for name, _ in scan.fields) if isinstance(scan, AggregateScan) else scan.fields


def _mismatch(view: Table, field: TableColumn, device: str, series: MeasurementInfo) -> CallerError:
    second = sql_name(f"{field.name}__{series.declared_type.lower()}")
    return table_error(
        TableStatus.TYPE_MISMATCH,
        f"the series {display_path(f'{device}.{series.name}')} has the type {series.declared_type}, which the "
        f"{field.type.name} field '{field.name}' of '{view.full_name}' cannot read: use CREATE OR REPLACE VIEW to give "
        f"the field a wider type, or add the field {second} {series.declared_type} FIELD FROM "
        f"{display_path(series.name)}",
    )
