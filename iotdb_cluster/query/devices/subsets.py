"""Restricts a point request to some of its devices, such as those in one shard, and maps the response back."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate

import numpy as np
from msgspec import structs

from iotdb_cluster.common.columns import Int64Array, offsets_of, pick
from iotdb_cluster.query.devices.pages import ScanPage
from iotdb_cluster.query.requests import DevicePart
from iotdb_cluster.storage import DeviceRows


@dataclass(frozen=True, slots=True)
class DeviceSubset:
    """Some of the devices of a request.

    `parts[i]` has the devices at `positions[i]` (None: all) of the original part `indexes[i]`.

    `share` is the fraction of its database's devices in the original request.
    """

    indexes: list[int]
    parts: tuple[DevicePart, ...]
    positions: list[Int64Array | None]
    share: float

    @classmethod
    def of(cls, parts: Sequence[DevicePart], indexes: list[int], members: Int64Array | None) -> DeviceSubset:
        """Select devices from the parts at `indexes`.

        `members` are ascending positions in the concatenated device lists of those parts; None selects all.
        """
        if members is None:
            return cls(indexes, tuple(parts[index] for index in indexes), [None] * len(indexes), 1.0)
        starts = offsets_of(np.array([len(parts[index].devices) for index in indexes], np.int64))
        bounds = members.searchsorted(starts)
        present = np.flatnonzero(np.diff(bounds)).tolist()
        selected_indexes = [indexes[number] for number in present]
        positions = [members[bounds[number] : bounds[number + 1]] - starts[number] for number in present]
        selected = tuple(map(_restrict_part, [parts[index] for index in selected_indexes], positions))
        return cls(selected_indexes, selected, list(positions), len(members) / int(starts[-1]))

    def columns(self, parts: Sequence[DevicePart]) -> tuple[int, ...]:
        """Return the indexes of this subset's columns in a cursor over the original `parts`."""
        first_columns = [0, *accumulate(len(part.devices) * len(part.measurements) for part in parts)]
        columns: list[int] = []
        for index, positions in zip(self.indexes, self.positions, strict=True):
            if positions is None:
                columns += range(first_columns[index], first_columns[index + 1])
            else:
                width = len(parts[index].measurements)
                columns += (first_columns[index] + positions[:, None] * width + np.arange(width)).ravel().tolist()
        return tuple(columns)

    def restore_pages(self, parts: Sequence[DevicePart], pages: Sequence[ScanPage]) -> tuple[list[int], list[ScanPage]]:
        """Renumber the devices of this subset's pages as in the original `parts`. Return (part indexes, pages)."""
        renumbered = []
        for index, positions, page in zip(self.indexes, self.positions, pages, strict=True):
            if positions is None:
                renumbered.append(page)
                continue
            done = int(positions[page.done]) if page.done < len(positions) else len(parts[index].devices)
            rows = page.rows
            if rows is not None:
                rows = DeviceRows(positions[rows.devices].astype(np.int32), rows.starts, rows.times, rows.columns)
            renumbered.append(ScanPage(done, rows))
        return self.indexes, renumbered


def _restrict_part(part: DevicePart, positions: Int64Array) -> DevicePart:
    """Restrict a part to the devices at `positions`, keeping each in its aggregation group."""
    if len(positions) == len(part.devices):
        return part
    groups = None
    if part.groups is not None:
        groups = list(pick(part.groups, positions))
    elif part.outputs and part.stride:
        groups = (positions * part.stride).tolist()
    return structs.replace(part, devices=list(pick(part.devices, positions)), groups=groups)
