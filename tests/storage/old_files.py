"""Writes chunk files as earlier releases did: in versions 2 to 4, and with row groups."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any
from unittest.mock import patch

import lz4.block
import msgspec
import numpy as np
from crc32c import crc32c

from iotdb_cluster.common.columns import Array, Column, Int64Array, TextColumn, native, offsets_of
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.old_formats.statistics_blocks import (
    BLOCK,
    BLOCKS_PACKED,
    BLOCKS_PLAIN,
    DESCRIPTION,
    block_fields,
    block_statistics,
)
from iotdb_cluster.storage.chunk import layout, multi_device_writer
from iotdb_cluster.storage.chunk.multi_device_statistics import StatisticsWriter
from iotdb_cluster.storage.chunk.multi_device_writer import MultiDeviceWriter
from iotdb_cluster.storage.chunk.writer import ChunkWriter
from iotdb_cluster.storage.codecs.compression import encode_bytes
from iotdb_cluster.storage.codecs.ids import CODEC_VERSION, pack_nested
from iotdb_cluster.storage.codecs.pages import PageEncoder, encode_bits, encode_values
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.row_set import RowSet, concat_row_sets
from iotdb_cluster.storage.statistics.bit_patterns import from_bits

LEVEL = 4
PACKED_BLOCKS_MIN = 5


@dataclass(frozen=True)
class OldFormat:
    """A file version, the devices that get row groups (in version 2, all do), and the sizes of those."""

    version: int = 4
    has_row_groups: Callable[[str], bool] = bool
    block_rows: int = 2
    page_rows: int = 8
    group_rows: int = 24

    @classmethod
    def drawn(cls, seed: int) -> OldFormat:
        """Return any version, with row groups for none, some or all of the devices."""
        random = Random(seed)
        share = random.choice([0, 0.5, 0.5, 1])
        return cls(random.choice([2, 3, 4, 4]), lambda device: Random(f"{seed} {device}").random() < share)


WITHOUT_ROW_GROUPS = OldFormat(has_row_groups=lambda _: False)


@contextmanager
def old_files(form: OldFormat) -> Iterator[None]:
    """Make all stores of this process write their files in an old format, and not try to convert them."""
    with (
        patch("iotdb_cluster.storage.maintenance.jobs.ChunkWriter", partial(OldWriter, form)),
        patch("iotdb_cluster.storage.chunk.reader.ChunkFile.is_outdated", return_value=False),
        patch("iotdb_cluster.storage.maintenance.rewrite.untouched_devices", return_value=[]),
        nullcontext() if form.version == 4 else patch.object(multi_device_writer, "encode_lines", return_value=None),
    ):
        yield


def _names(names: Iterable[str]) -> bytes:
    encoded = [name.encode() for name in names]
    return np.array(list(map(len, encoded)), "<u4").tobytes() + b"".join(encoded)


def pack_blocks(kind: DataType, blocks: Array, first_times: Int64Array, last_times: Int64Array, level: int) -> bytes:
    """Serialize statistics blocks. Their times are omitted if they equal `first_times` and `last_times`."""
    if len(blocks) < PACKED_BLOCKS_MIN:
        return DESCRIPTION.pack(BLOCKS_PLAIN, 1) + blocks.tobytes()
    has_own_times = not (
        np.array_equal(blocks["first_time"], first_times) and np.array_equal(blocks["last_time"], last_times)
    )
    parts = [DESCRIPTION.pack(BLOCKS_PACKED, has_own_times)]
    fields = block_fields(kind) + (
        [("first_time", DataType.INT64), ("last_time", DataType.INT64)] if has_own_times else []
    )
    for name, form in fields:
        values = blocks[name]
        if form is kind and name in ("first", "last", "min", "max"):
            values = from_bits(kind, values)
        parts.append(pack_nested(encode_values(form, np.ascontiguousarray(values, form.dtype), level)))
    return b"".join(parts)


class _TotalsWriter:
    """Writes the device totals of version 4. Each call of `add` has all rows of one device."""

    def __init__(self) -> None:
        self._devices: list[RowSet] = []

    def add(self, _: Any, rows: RowSet) -> None:
        self._devices.append(rows)

    def finish(self, write: Callable[[bytes], int], columns: Sequence[int]) -> bytes:
        spans = [np.array([rows.times[end] for rows in self._devices]) for end in (0, -1)]
        sections = [b"".join(pack_nested(encode_values(DataType.INT64, times, LEVEL)) for times in spans)]
        for number in columns:
            blocks = np.zeros(len(self._devices), BLOCK)
            for index, rows in enumerate(self._devices):
                if (column := rows.columns[number]) is not None and column.value_count:
                    kind = column.type
                    values = None if kind is DataType.TEXT else native(column.present()[1])[None]
                    blocks[index] = block_statistics(kind, values, rows.times[column.mask()], np.array([0]))[0, 0]
            sections.append(pack_blocks(kind, blocks, *spans, LEVEL))
        records = [(write(data), len(data), crc32c(data)) for data in sections]
        return bytes([layout.HAS_TOTALS]) + np.array(records, layout.SECTION).tobytes()


class _NoStatistics:
    """Stands for the statistics of a group before version 4, which has none."""

    summaries = None

    def add_time_page(self, *_: Any) -> None:
        pass

    add_value_page = add_time_page

    def finish(self, *_: Any) -> bytes:
        return b""


class _OldGroupWriter(MultiDeviceWriter):
    """Writes a multi-device group without byte codes, whose head does not end in the level."""

    def __init__(self, *arguments: Any) -> None:
        with patch.object(multi_device_writer, "PageEncoder", _without_byte_codes):
            super().__init__(*arguments)
        self._head_end = b""


def _without_byte_codes(*arguments: Any, **options: Any) -> PageEncoder:
    return PageEncoder(*arguments, **options | {"byte_codes": False})


def _whole_directory(names: Sequence[str], devices: Int64Array, counts: Int64Array, _: Any) -> tuple[bytes, bytes]:
    text = msgspec.json.encode(list(names))
    parts = [encode_bytes(text, LEVEL), *(encode_values(DataType.INT64, part, LEVEL) for part in (devices, counts))]
    return struct.pack("<Q", len(text)) + b"".join(map(pack_nested, parts)), b""


class OldWriter(ChunkWriter):
    _new_group = _OldGroupWriter
    _encode_directory = staticmethod(_whole_directory)

    def __init__(self, form: OldFormat, *arguments: Any, **options: Any) -> None:
        self.version = form.version
        super().__init__(*arguments, **options | {"page_filters": form.version == 4})
        self._form = form
        self._device_numbers: dict[str, int] = {}
        self._row_groups: list[tuple[int, ...]] = []

    @property
    def is_empty(self) -> bool:
        return super().is_empty and not self._row_groups

    @property
    def times(self) -> tuple[int, int]:
        times = [time for group in self._row_groups for time in group[-2:]]
        times += () if super().is_empty else super().times
        return min(times), max(times)

    def write_multi_device_groups(
        self, names: Sequence[str], series: Sequence[SeriesKey], slices: Iterable[Any], **options: Any
    ) -> Iterator[None]:
        separate: dict[str, list[RowSet]] = {}
        others: dict[int, list[RowSet]] = {}
        for devices, counts, rows in slices:
            starts = offsets_of(counts).tolist()
            for index, number in enumerate(devices.tolist()):
                own = rows[starts[index] : starts[index + 1]]
                if self.version == 2 or self._form.has_row_groups(names[number]):
                    separate.setdefault(names[number], []).append(own)
                else:
                    others.setdefault(number, []).append(own)
        for device, parts in separate.items():
            rows = concat_row_sets(parts)
            for begin in range(0, len(rows), self._form.group_rows):
                self._write_row_group(device, series, rows[begin : begin + self._form.group_rows])
        whole = [
            (np.array([number]), np.array([sum(map(len, parts))]), concat_row_sets(parts))
            for number, parts in others.items()
        ]
        return super().write_multi_device_groups(names, series, whole, **options)

    def _statistics_writer(self, series: Sequence[SeriesKey], with_summaries: bool, density: float) -> Any:
        del density
        if self.version < layout.STATISTICS_VERSION:
            return _NoStatistics()
        return StatisticsWriter(series, _TotalsWriter() if with_summaries else None)

    def _page(self, count: int, codec: int = 0, data: bytes = b"") -> tuple[int, ...]:
        return self._out.append(data) if data else 0, len(data), crc32c(data), count, codec, CODEC_VERSION, 0

    def _write_cells(self, column: Column, pages: list[Any], bitmaps: list[Any]) -> None:
        cells = native(column.present()[1])
        bitmap = encode_bits(column.mask(), LEVEL) if 0 < len(cells) < len(column) else ()
        bitmaps.append(self._page(len(cells), *bitmap))
        encoded = encode_values(column.type, cells, LEVEL) if len(cells) else ()
        if encoded and isinstance(cells, TextColumn):
            self.text_pages.add(cells, encoded, pages)
        else:
            pages.append(self._page(len(cells), *encoded))

    def _write_row_group(self, device: str, series: Sequence[SeriesKey], rows: RowSet) -> None:
        form = self._form
        columns = [Column(DataType.INT64, rows.times)]
        columns += [
            (own or Column.nulls(key[1], len(rows))).dense() for key, own in zip(series, rows.columns, strict=True)
        ]
        records: list[tuple[list[Any], list[Any]]] = [([], []) for _ in columns]
        for begin in range(0, len(rows), form.page_rows):
            size_before = self.size
            for column, own in zip(columns, records, strict=True):
                self._write_cells(column[begin : begin + form.page_rows], *own)
            self.text_pages.write(self.size - size_before)
        starts = np.arange(0, len(rows), form.block_rows)
        block_times = rows.times[starts], rows.times[np.append(starts[1:], len(rows)) - 1]
        described = []
        for column, (pages, bitmaps) in zip(columns[1:], records[1:], strict=True):
            present = np.flatnonzero(column.mask())
            blocks = np.zeros(len(starts), BLOCK)
            span = (0, 0)
            if len(present):
                used, begins = np.unique(present // form.block_rows, return_index=True)
                values = None if column.type is DataType.TEXT else native(column.values[present])[None]
                blocks[used] = block_statistics(column.type, values, rows.times[present], begins)[0]
                span = rows.times[present[[0, -1]]]
            plain = np.array(pages + bitmaps, layout.PAGE).tobytes()
            plain += pack_blocks(column.type, blocks, *block_times, LEVEL)
            packed = lz4.block.compress(plain, store_size=False)
            location = self._out.append(packed), len(packed), len(plain), crc32c(packed)
            described.append((*location, column.type, 0, len(present), *span))
        head = layout.HEAD.pack(len(rows), len(series), form.page_rows, form.block_rows, 0, 0, 0, 0)
        head += _names(name for name, _ in series) + np.array(described, layout.COLUMN).tobytes()
        head += np.array(records[0][0], layout.PAGE).tobytes()
        head += b"".join(pack_nested(encode_values(DataType.INT64, times, LEVEL)) for times in block_times)
        number = self._device_numbers.setdefault(device, len(self._device_numbers))
        span = rows.times[[0, -1]].tolist()
        self._row_groups.append((number, len(head), crc32c(head), len(rows), self._out.append(head), *span))

    def _encode_index(self) -> bytes:
        names = _names(self._device_numbers)
        count = len(self._device_numbers)
        index = layout.INDEX.pack(count, len(self._row_groups), len(names) - 4 * count) + names
        index += np.array(self._row_groups, layout.GROUP).tobytes()
        return index if self.version == 2 else index + self._write_directory()
