"""The little-endian headers and records of a chunk file. See docs/design/chunk-file.md for their order."""

from __future__ import annotations

import struct
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.tunables import tunable

ROW_GROUPS_VERSION = 2  # no longer written
MULTI_DEVICE_VERSION = 3  # adds multi-device groups
STATISTICS_VERSION = 4  # adds statistics to multi-device groups, and the LINES codec
SUMMARIES_VERSION = 5  # adds summaries, and divides the device directory into blocks
VERSIONS = (ROW_GROUPS_VERSION, MULTI_DEVICE_VERSION, STATISTICS_VERSION, SUMMARIES_VERSION)
# At most; a reader of one device decodes a whole page.
MULTI_DEVICE_PAGE_ROWS = tunable(8_192, tiny_pages=5, small_groups=8, statistics=24)
MAGIC = b"ITSCHUNK"
END_MAGIC = b"KNUHCSTI"

# The start of a file: magic, version and padding.
HEADER = struct.Struct("<8sHxxxxxx")

# The location and encoding of a page. A page without values has length 0. A filter of its strings may follow it.
PAGE = np.dtype(
    [
        ("offset", "<u8"),
        ("length", "<u4"),
        ("crc", "<u4"),
        ("count", "<u4"),
        ("codec", "u1"),
        ("version", "u1"),
        ("filter_words", "<u2"),
    ]
)

# The head of a row group: rows, columns, rows per page, rows per statistics block (a divisor of the former), and the
# positions (epoch, index) of its first and last write.
HEAD = struct.Struct("<IIIIQQQQ")

# A column of a row group: the offset, stored length, uncompressed length and CRC32C of its description; its type; and
# the count and first and last time of its values.
COLUMN = np.dtype(
    [
        ("offset", "<u8"),
        ("length", "<u4"),
        ("raw", "<u4"),
        ("crc", "<u4"),
        ("kind", "u1"),
        ("spare", "u1", 3),
        ("count", "<u8"),
        ("first_time", "<i8"),
        ("last_time", "<i8"),
    ]
)

# A row group in the file's index: its device, the location of its head, its row count and its time range.
GROUP = np.dtype(
    [
        ("device", "<u4"),
        ("length", "<u4"),
        ("crc", "<u4"),
        ("rows", "<u4"),
        ("offset", "<u8"),
        ("first_time", "<i8"),
        ("last_time", "<i8"),
    ]
)

# The start of the index: the numbers of devices and row groups, and the size of the names.
INDEX = struct.Struct("<III")

# Follows the row groups in the index from version 3 on: the number of multi-device groups, and the offset, length and
# CRC32C of the device directory.
DIRECTORY = struct.Struct("<IQII")

# A block of a directory from version 5 on: its offset in the directory, length, CRC32C, uncompressed length and codec.
DIRECTORY_BLOCK = struct.Struct("<IIIIB")

# The names of such a directory: the SHA-256 of their blocks, their number, and the names per block.
DIRECTORY_NAMES = struct.Struct("<32sII")

# A group in it: the numbers of its first and last device, and whether all its devices have equally many rows.
DIRECTORY_GROUP = struct.Struct("<II?")

# An array of integers in it: their number, and the integers per block.
DIRECTORY_INTEGERS = struct.Struct("<II")


class MultiDeviceRecord(NamedTuple):
    """The index entry of a multi-device group: the location and checksum of its head, its size and time range."""

    offset: int
    length: int
    raw: int
    crc: int
    devices: int
    rows: int
    first_time: int
    last_time: int


MULTI_DEVICE_RECORD = struct.Struct("<QIIIIQqq")

# The head of a multi-device group: the numbers of columns and pages.
MULTI_DEVICE_HEAD = struct.Struct("<II")

# What follows the page bounds in the head of a multi-device group. Releases up to 0.6 wrote device totals.
HAS_ONLY_BOUNDS, HAS_TOTALS, HAS_SUMMARIES = 0, 1, 2

# the location and CRC32C of device totals
SECTION = np.dtype([("offset", "<u8"), ("length", "<u4"), ("crc", "<u4")])

# The end of a file: the offset, length, uncompressed length and CRC32C of the index, the version, padding and magic.
# The trailer's own CRC32C (u32) follows.
TRAILER = struct.Struct("<QIIIHxx8s")
