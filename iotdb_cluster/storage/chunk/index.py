"""The index at the end of a chunk file, which locates its groups and its device directory."""

from __future__ import annotations

from typing import NamedTuple

import lz4.block
from crc32c import crc32c

from iotdb_cluster.common.columns import Array
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.runtime.world import FileSystem, file_checksum
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.chunk.directory import DirectoryIndex
from iotdb_cluster.storage.chunk.pages import FieldReader, PageReader
from iotdb_cluster.storage.disk.durable import open_listed_file
from iotdb_cluster.storage.types import FileInfo

# A small file is verified as a whole, because an old or foreign one with its name can easily have its size too.
VERIFIED_FILE_BYTES_MAX = 16 * 1024


class FileIndex(NamedTuple):
    """The parsed index of a chunk file, which locates its row groups and multi-device groups."""

    version: int
    row_groups: dict[str, list[int]]  # by device, in the order of time
    groups: Array  # GROUP records
    multi_device_groups: list[layout.MultiDeviceRecord]
    directory: tuple[int, ...]  # location of the device directory, if there are multi-device groups
    directory_index: DirectoryIndex | None = None  # in that case, from version 5 on


def encode_file_end(index: bytes, offset: int, version: int) -> bytes:
    """Return the compressed index and the trailer of a file in which they begin at `offset`."""
    packed: bytes = lz4.block.compress(index, store_size=False)
    trailer = layout.TRAILER.pack(offset, len(packed), len(index), crc32c(packed), version, layout.END_MAGIC)
    return packed + trailer + crc32c(trailer).to_bytes(4, "little")


def load_index(files: FileSystem, info: FileInfo, pages: PageReader) -> FileIndex:
    """Read and verify a chunk file's header, trailer and index. Raises CorruptData."""
    path, length = info.path, layout.TRAILER.size + 4
    with open_listed_file(files, path) as file:
        info.check_size(file.size())
        header = file.read(0, layout.HEADER.size)
        trailer = file.read(max(0, info.bytes - length), length)
        is_foreign = info.bytes <= VERIFIED_FILE_BYTES_MAX and file_checksum(file) != info.crc32c

    # The checksum of the whole file is reported last, because the other checks name a more specific cause.
    supported = " or ".join(map(str, layout.VERSIONS))
    if header not in [layout.HEADER.pack(layout.MAGIC, version) for version in layout.VERSIONS]:
        raise CorruptData(f"{path}: not a chunk file of version {supported}: it begins with {header.hex()}")
    if len(trailer) != length or crc32c(trailer[:-4]) != int.from_bytes(trailer[-4:], "little"):
        raise CorruptData(f"{path}: the trailer does not match its checksum")
    offset, packed_bytes, size, crc, version, magic = layout.TRAILER.unpack(trailer[:-4])
    if magic != layout.END_MAGIC or header != layout.HEADER.pack(layout.MAGIC, version):
        raise CorruptData(f"{path}: the trailer has version {version}, but the file begins with {header.hex()}")
    if is_foreign:
        raise CorruptData(f"{path}: does not match its checksum in the manifest")

    # The trailer is intact, so its location and checksum of the index can be trusted.
    fields = FieldReader.of_lz4(pages.read(offset, packed_bytes, crc, "the index"), size, path)
    device_count, group_count, _ = layout.INDEX.unpack(fields.take(layout.INDEX.size))
    names = fields.names(device_count)
    groups = fields.array(layout.GROUP, group_count)
    row_groups: dict[str, list[int]] = {name: [] for name in names}
    for number, device in enumerate(groups["device"].tolist()):
        row_groups[names[device]].append(number)

    # Each version only appends to the index, so that of an older file ends earlier.
    if version < layout.MULTI_DEVICE_VERSION:
        return FileIndex(version, row_groups, groups, [], ())
    record_count, *directory = layout.DIRECTORY.unpack(fields.take(layout.DIRECTORY.size))
    records = list(
        map(
            layout.MultiDeviceRecord._make,
            layout.MULTI_DEVICE_RECORD.iter_unpack(fields.take(record_count * layout.MULTI_DEVICE_RECORD.size)),
        )
    )
    has_blocks = version >= layout.SUMMARIES_VERSION and record_count > 0
    directory_index = DirectoryIndex(fields, records, directory[0], path) if has_blocks else None
    return FileIndex(version, row_groups, groups, records, tuple(directory), directory_index)
