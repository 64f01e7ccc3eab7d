"""Matches what an undo would bring back with the selections of later statements. These functions take some time."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import compress

import numpy as np
from msgspec import structs

from iotdb_cluster.cluster.transport.undo_messages import SourcePage
from iotdb_cluster.common.blocks import Tablet, device_numbers
from iotdb_cluster.common.columns import BoolArray
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.data.splitting import as_tablet, take_rows
from iotdb_cluster.data.statement_steps import AttributeChanges
from iotdb_cluster.data.undo_files import encode_tablets
from iotdb_cluster.meta.undo_selections import Effect, Selection
from iotdb_cluster.schema import Glob, split_path
from iotdb_cluster.schema.series_declaration import DeclaredSeries
from iotdb_cluster.tables.layout import ROW_MARKER


def selected_series(selection: Selection, devices: Sequence[str], measurements: Sequence[str]) -> BoolArray:
    """Return whether a selection has each series, by measurement and device. It has all or none of a table's device."""
    is_selected = np.full((len(measurements), len(devices)), not selection.globs)
    names = [ROW_MARKER] if devices and is_table_path(devices[0]) else measurements
    for glob in map(Glob.parse, selection.globs):
        prefix = ".".join(glob.enclosing_pattern.literal_prefix[: len(glob.nodes) - 1])
        for number, device in enumerate(devices):
            if device.startswith(prefix) and glob.touches(nodes := split_path(device)):
                is_selected[:, number] |= np.array([glob.matches((*nodes, name)) for name in names])
    return is_selected


def selected_cells(selection: Selection, tablet: Tablet) -> BoolArray | None:
    """Return whether a selection has each cell, by column and row, or None if it has none."""
    (rows,) = ((tablet.times >= selection.low) & (tablet.times <= selection.high)).nonzero()
    if not len(rows):
        return None
    names, numbers = device_numbers(tablet)
    present, device_of_row = np.unique(numbers[rows], return_inverse=True)
    series = selected_series(selection, [names[number] for number in present.tolist()], tablet.shape.measurements)
    if not series.any():
        return None
    is_selected = np.zeros((len(tablet.shape), len(tablet)), np.bool_)
    is_selected[:, rows] = series[:, device_of_row]
    return is_selected


def _without_cells(deletes: Sequence[Selection], tablets: Sequence[Tablet]) -> list[Tablet]:
    """Clear the cells that some deletes select in tablets with the same rows and columns. None may be left."""
    masks = [mask for delete in deletes if (mask := selected_cells(delete, tablets[0])) is not None]
    if not masks:
        return list(tablets)
    is_kept = ~np.logical_or.reduce(masks)
    rows = np.flatnonzero(is_kept.any(axis=0))
    kept = []
    for tablet in tablets if len(rows) else ():
        columns = [column.dense().masked(mask) for column, mask in zip(tablet.columns, is_kept, strict=True)]
        kept.append(as_tablet(take_rows(Tablet(tablet.devices, tablet.shape, tablet.times, columns), rows)))
    return kept


def _deleted_series(deletes: Sequence[Selection], devices: Sequence[str], measurements: Sequence[str]) -> BoolArray:
    is_deleted = np.zeros((len(measurements), len(devices)), np.bool_)
    for delete in deletes:
        if delete.effect is Effect.DELETES_SERIES:
            is_deleted |= selected_series(delete, devices, measurements)
    return is_deleted


def _without_series(deletes: Sequence[Selection], series: DeclaredSeries) -> Iterator[DeclaredSeries]:
    """Yield those of some series that no delete of series selects."""
    by_names: dict[tuple[str, ...], list[str]] = {}
    is_deleted = _deleted_series(deletes, series.devices, list(series.measurements))
    for device, flags in zip(series.devices, is_deleted.T.tolist(), strict=True):
        kept = tuple(name for name, is_gone in zip(series.measurements, flags, strict=True) if not is_gone)
        by_names.setdefault(kept, []).append(device)
    for names, devices in by_names.items():
        labels = {
            device: {name: item for name, item in series.labels[device].items() if name in names}
            for device in devices
            if device in series.labels
        }
        if names:
            yield DeclaredSeries({name: series.measurements[name] for name in names}, devices, labels)


def _without_devices(deletes: Sequence[Selection], changes: AttributeChanges) -> AttributeChanges:
    """Return the changes of attributes on those devices that no delete of series selects."""
    (is_deleted,) = _deleted_series(deletes, list(changes.devices), [changes.measurement])
    return structs.replace(changes, devices=dict(compress(changes.devices.items(), ~is_deleted)))


def without_deleted(deletes: Sequence[Selection], page: SourcePage, tablets: Sequence[Tablet]) -> SourcePage | None:
    """Return a page of a copy without what some deletes select, or None if nothing is left. `tablets` are its own."""
    if page.attributes is not None:
        changes = _without_devices(deletes, page.attributes)
        return SourcePage(attributes=changes) if changes.devices else None
    if page.series:
        return SourcePage(series=[kept for series in page.series for kept in _without_series(deletes, series)])
    kept = _without_cells(deletes, tablets) if tablets else []
    return SourcePage(buffers=[encode_tablets(*kept)]) if kept else None
