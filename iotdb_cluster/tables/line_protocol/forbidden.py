"""Rejects the lines that their sender may not write, before they can create or claim a table or column."""

from __future__ import annotations

from dataclasses import replace
from itertools import compress

import numpy as np

from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.dialects.write_outcomes import future_time_error
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.line_protocol.fitting import match_tags, table_rows
from iotdb_cluster.tables.line_protocol.lines import Lines, Rejections
from iotdb_cluster.tables.line_protocol.targets import LineTarget


def reject_forbidden(lines: Lines, target: LineTarget, rejections: Rejections) -> None:
    """Reject the lines whose devices are outside the sender's grants, or whose times are too late."""
    sender = target.sender
    if sender.limited_account:
        _reject_other_devices(lines, target, rejections)
    if sender.latest_ms is not None:
        late = np.flatnonzero(lines.times > from_ms(sender.latest_ms, target.precision))
        lines.reject(late, future_time_error(), rejections)


def _reject_other_devices(lines: Lines, target: LineTarget, rejections: Rejections) -> None:
    """Check the lines in a table that has only the tags that the grants test."""
    tested = target.sender.tested_tags(target.columns)
    columns = {key: tested[name] for key, name in match_tags(lines, target, rejections).items() if name in tested}
    cells = np.array([key in columns for key in lines.keys], np.bool_).take(lines.columns)
    tags = replace(lines, rows=lines.rows[cells], columns=lines.columns[cells], values=lines.values[cells])

    table = Table(*target.scope, tuple(tested.values()), target.table_id)
    granted = target.sender.devices_in(table)
    for indexes, rows in table_rows(tags, target.scope, columns):
        devices = rows.devices_in(table)
        if (outside := granted.rows_outside(devices, len(indexes))) is None:
            continue
        # MQTT drops the lines of other devices and keeps the rest, so the two get separate errors.
        is_other = np.fromiter(map(granted.names_other_device, devices.names), np.bool_)
        for is_selected in ~is_other, is_other:
            if len(rejected := indexes[outside & devices.per_row(is_selected, len(indexes))]):
                lines.reject(rejected, granted.rejection(table, compress(devices.names, is_selected)), rejections)
