"""Finds the cells that were written between a correction's query and its step.

The step comes with the values that its query has *seen*: a tablet with the same rows. Its columns are the fields
that the statement's condition reads, the row marker, and the other fields that it sets. See docs/design/corrections.md.
"""

from __future__ import annotations

from dataclasses import replace
from hashlib import sha256

import numpy as np

from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.columns import BoolArray, Column, TextColumn, concat_columns
from iotdb_cluster.storage.read.reader import ShardReader
from iotdb_cluster.storage.read.stored_cells import stored_fields
from iotdb_cluster.storage.shards.snapshot import ShardSnapshot, SnapshotReader
from iotdb_cluster.tables.layout import ROW_MARKER
from iotdb_cluster.tables.writes.reversions import are_same

SEEN_TEXT_BYTES_MAX = 256  # a longer value is compared by its digest


def abbreviated(column: Column) -> Column:
    """Return a column whose long texts are replaced by their digests, so that a step stays small."""
    column = column.dense()
    texts = column.values
    if not isinstance(texts, TextColumn) or not len(long := np.flatnonzero(texts.lengths > SEEN_TEXT_BYTES_MAX)):
        return column
    digests = TextColumn.of([sha256(texts[row]).hexdigest().encode() for row in long.tolist()])
    sources = np.arange(len(column))
    sources[long] = np.arange(len(column), len(column) + len(long))
    return concat_columns([column, Column(column.type, digests, column.mask()[long])])[sources]


def changed_cells(reader: SnapshotReader, seen: Tablet) -> BoolArray:
    """Return for each column of `seen` the rows in which the shard now has another value."""
    return _differences(reader, seen)[0]


def changed_since(earlier: ShardSnapshot, reader: SnapshotReader, seen: Tablet) -> BoolArray:
    """Like `changed_cells`, but read only the files and memtables that can have writes after an earlier snapshot."""
    snapshot = reader.snapshot
    if snapshot.instance_id != earlier.instance_id:
        return changed_cells(reader, seen)
    known = set(map(id, earlier.files))
    first = next((number for number, file in enumerate(snapshot.files) if id(file) not in known), len(snapshot.files))
    differs, is_stored = _differences(ShardReader.unpinned(replace(snapshot, files=snapshot.files[first:])), seen)
    return differs & is_stored


def _differences(reader: SnapshotReader, seen: Tablet) -> tuple[BoolArray, BoolArray]:
    """Return for each column the rows whose stored value differs, and those that have a stored value."""
    keys = list(seen.shape.column_indexes)
    fields = [number for number, (name, _) in enumerate(keys) if name != ROW_MARKER]
    differs, is_stored = np.zeros((2, len(keys), len(seen)), np.bool_)
    for number, stored in zip(fields, stored_fields(reader, seen, [keys[field] for field in fields]), strict=True):
        differs[number] = ~are_same(abbreviated(stored), seen.columns[number].dense())
        is_stored[number] = stored.mask()
    return differs, is_stored
