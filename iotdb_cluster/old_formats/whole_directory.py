"""The device directory of versions 3 and 4, which can only be decoded whole. A reader converts it to blocks."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from hashlib import sha256

import msgspec
import numpy as np

from iotdb_cluster.common.columns import offsets_of
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.runtime.cancellation import Abandoned, is_inline
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.chunk.directory import DirectoryIndex, encode_directory
from iotdb_cluster.storage.chunk.directory_blocks import ENTRY_BYTES
from iotdb_cluster.storage.chunk.file_names import INLINE_DEVICES_MAX, encode_names
from iotdb_cluster.storage.chunk.pages import FieldReader, PageReader
from iotdb_cluster.storage.codecs.compression import decode_bytes


def convert_whole_directory(
    pages: PageReader, location: Sequence[int], records: Sequence[layout.MultiDeviceRecord]
) -> tuple[DirectoryIndex, int]:
    """Read the directory at (offset, length, CRC32C). Return it with its size in memory, or raise CorruptData."""
    sizes = [record.devices for record in records]
    if sum(sizes) > INLINE_DEVICES_MAX and is_inline():
        raise Abandoned
    offset, length, crc = location
    fields = FieldReader(pages.read(offset, length, crc, "the device directory"), pages.path)
    names = _convert_names(fields, pages)
    devices, counts = fields.integers(sum(sizes)), fields.integers(sum(sizes))
    if min(sizes) < 1 or int(devices.min()) < 0 or int(devices.max()) >= len(devices) or int(counts.min()) < 1:
        raise CorruptData(f"{pages.path}: the device directory refers to devices or rows that do not exist")
    if np.add.reduceat(counts, offsets_of(np.array(sizes))[:-1]).tolist() != [record.rows for record in records]:
        raise CorruptData(f"{pages.path}: the device directory does not match the rows of the groups")
    section, index = encode_directory(names, devices, counts, sizes)
    directory = DirectoryIndex(FieldReader(index, pages.path), records, section, pages.path)
    return directory, len(section) + len(index) + ENTRY_BYTES * (2 + len(sizes))


def _convert_names(fields: FieldReader, pages: PageReader) -> tuple[bytes, bytes]:
    """Return the result of `encode_names` for the stored names. Files with the same names share it."""
    (text_bytes,) = struct.unpack("<Q", fields.take(8))
    codec, version, packed = fields.nested()

    def convert() -> tuple[tuple[bytes, bytes], int]:
        try:
            names = msgspec.json.decode(decode_bytes(codec, version, packed, text_bytes), type=list[str])
        except msgspec.DecodeError as error:
            raise CorruptData(f"{pages.path}: the device names cannot be decoded: {error}") from error
        section, record = encode_names(names)
        return (section, record), len(section) + ENTRY_BYTES

    return pages.cache.get(("converted names", sha256(packed).digest()), convert)
