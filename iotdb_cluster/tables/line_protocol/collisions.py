"""Rejects lines that would overwrite a point of the same request; see also `stored_rows`.

Each point gets a 64-bit hash of its cell in the table, and a variant: the nanoseconds cut off its timestamp. Two points
collide if they have the same cell and different variants.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from iotdb_cluster.common.columns import Array, offsets_of
from iotdb_cluster.tables.errors import TimeCollision
from iotdb_cluster.tables.line_protocol.lines import Lines, Rejections


def _mix(values: Array) -> Array:
    """Scramble int64 values, so that their sums do not collide."""
    mixed = values.view(np.uint64) * np.uint64(0x9E3779B97F4A7C15)
    mixed ^= mixed >> np.uint64(32)
    mixed *= np.uint64(0xD6E8FEB86659FD93)
    mixed ^= mixed >> np.uint64(32)
    result: Array = mixed.view(np.int64)
    return result


class _Fingerprints:
    """Hashes that identify the table rows and cells that lines write.

    `row_hashes` has an entry for each line; `rows`, `cells` and `variants` have one for each field value.
    """

    def __init__(self, lines: Lines) -> None:
        is_tag = lines.is_tag()
        tags, fields = np.flatnonzero(is_tag), np.flatnonzero(~is_tag)
        names = np.array([hash(key.name) for key in lines.keys], np.int64)
        tag_values = np.fromiter(map(hash, lines.strings(lines.values[tags]).tolist()), np.int64, len(tags))
        self.row_hashes = _mix(lines.times ^ hash(lines.measurement))
        np.add.at(self.row_hashes, lines.rows[tags], _mix(tag_values + 3 * names[lines.columns[tags]]))
        self.rows, columns = lines.rows.take(fields), lines.columns.take(fields)
        self.cells = self.row_hashes.take(self.rows) + names.take(columns)
        self.variants = lines.remainders.astype(np.int32).take(self.rows)


def reject_collisions(parsed: Sequence[Lines], rejections: Rejections) -> None:
    """Reject the later line of each collision within one request."""
    _reject_within(parsed, list(map(_Fingerprints, parsed)), rejections)


def _reject_within(parsed: Sequence[Lines], fingerprints: Sequence[_Fingerprints], rejections: Rejections) -> None:
    if not parsed:
        return
    row_hashes = np.sort(np.concatenate([hashes.row_hashes for hashes in fingerprints]))
    repeated = row_hashes[1:][row_hashes[1:] == row_hashes[:-1]]
    if not len(repeated):
        return
    rows, parts = [], []
    for lines, hashes in zip(parsed, fingerprints, strict=True):
        is_repeated = repeated.take(repeated.searchsorted(hashes.row_hashes), mode="clip") == hashes.row_hashes
        points = np.flatnonzero((is_repeated & lines.accepted)[hashes.rows])
        rows.append(hashes.rows[points])
        parts.append((hashes.cells[points], hashes.variants[points], lines.numbers[rows[-1]]))
    cells, variants, numbers = map(np.concatenate, zip(*parts, strict=True))
    order = np.argsort(numbers, kind="stable")
    _, first, inverse = np.unique(cells[order], return_index=True, return_inverse=True)
    collides = np.empty(len(order), np.bool_)
    collides[order] = variants[order] != variants[order[first]][inverse]
    bounds = offsets_of(np.array([len(part) for part in rows]))
    for index, lines in enumerate(parsed):
        lines.reject(rows[index][collides[bounds[index] : bounds[index + 1]]], TimeCollision(), rejections)
