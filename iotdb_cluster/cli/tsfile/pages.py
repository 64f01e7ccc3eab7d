"""Splits a chunk into pages, and decompresses, decodes and checks them."""

from __future__ import annotations

import lzma
from collections.abc import Callable
from typing import NamedTuple

import lz4.block
import numpy as np
import pyarrow as pa

from iotdb_cluster.cli.tsfile.binary import ByteCursor, TsFileError, corruption_error
from iotdb_cluster.cli.tsfile.encodings import decode_numbers, decode_values
from iotdb_cluster.cli.tsfile.index import BLOCK_BYTES_MAX, TsFile, TsFileChunk
from iotdb_cluster.cli.tsfile.statistics import TsFileStatistics, check_times, check_values, read_statistics
from iotdb_cluster.common.columns import Column, Int64Array, spread
from iotdb_cluster.common.value_types import Compressor, DataType, Encoding
from iotdb_cluster.rpc.decompression import inflate, unzstd

_FAR_DISTANCE = 16_384

PAGE_POINTS_MAX = 1 << 24
_FIRST_READ_BYTES = 1_024  # holds the header of a chunk, and all of a small one
_SEVERAL_PAGES, _ONE_PAGE = 1, 5


def unlzo(data: bytes, size: int) -> bytes:
    """Decompress an LZO1X stream to at most `size` bytes. Raise ValueError or `TsFileError` if it is invalid.

    Only the C++ and Python TsFile libraries write it. A stream alternates between literal bytes and matches, which
    repeat earlier output.
    """
    cursor, output = ByteCursor(data), bytearray()
    literals = cursor.byte() - 17 if data and data[0] > 17 else 0
    while True:
        if len(output) + literals > size:
            raise ValueError("the output is too long")
        output += cursor.take(literals)
        code = cursor.byte()
        if code < 16 and not literals:
            literals = 3 + _length(cursor, code, 15)
            continue
        length, distance, literals = _match(cursor, code, literals)
        if not distance:
            return bytes(output)
        if distance > len(output) or len(output) + length > size:
            raise ValueError("a match is outside the page")
        start = len(output) - distance
        output += (output[start : start + length] * (length // distance + 1))[:length]


def _match(cursor: ByteCursor, code: int, literals_before: int) -> tuple[int, int, int]:
    """Return the length and distance of a match, and the number of literals after it. Distance 0 ends the stream."""
    if code >= 64:
        return (code >> 5) + 1, (cursor.byte() << 3 | code >> 2 & 7) + 1, code & 3
    if code < 16:
        length, nearest = (2, 1) if literals_before < 4 else (3, 2_049)
        return length, (cursor.byte() << 2 | code >> 2) + nearest, code & 3
    length = 2 + _length(cursor, code, 31 if code >= 32 else 7)
    distance, literals = divmod(int.from_bytes(cursor.take(2), "little"), 4)
    if code >= 32:
        return length, distance + 1, literals
    distance |= (code & 8) << 11
    return length, distance + _FAR_DISTANCE if distance else 0, literals


def _length(cursor: ByteCursor, code: int, mask: int) -> int:
    """Read a length from the masked bits of the code or, if those are zero, from the following bytes."""
    if code & mask:
        return code & mask
    length = mask
    while not (byte := cursor.byte()):
        length += 255
    return length + byte


class TsFilePage(NamedTuple):
    """One page of a TsFile chunk, still compressed and encoded."""

    data: bytes
    size: int  # after decompression
    compressor: int
    encoding: int
    statistics: TsFileStatistics


def read_pages(file: TsFile, chunk: TsFileChunk) -> list[TsFilePage | None]:
    """Return the pages of a chunk that has points. A page of an aligned series that has only nulls is None."""
    cursor = ByteCursor(
        file.read(chunk.offset, min(_FIRST_READ_BYTES + 4 * len(chunk.name), file.data_end - chunk.offset))
    )
    layout, name, size = cursor.byte() ^ chunk.role, cursor.string(), cursor.unsigned()
    code, compressor, encoding = cursor.take(3)
    if layout not in (_SEVERAL_PAGES, _ONE_PAGE) or name != chunk.name or chunk.type not in (None, code):
        raise corruption_error("the header of a chunk does not match the index")
    start = cursor.offset
    cursor = ByteCursor(
        cursor.take(size) if start + size <= len(cursor.data) else file.read(chunk.offset + start, size)
    )
    pages: list[TsFilePage | None] = []
    while not cursor.at_end:
        if not (size := cursor.unsigned()):
            pages.append(None)
            continue
        stored = cursor.unsigned()
        statistics = chunk.statistics if layout == _ONE_PAGE else read_statistics(cursor, chunk.type)
        if size > BLOCK_BYTES_MAX or statistics.points > PAGE_POINTS_MAX:
            raise corruption_error(f"a page claims {statistics.points} points in {size} bytes")
        data = cursor.take(stored)
        pages.append(TsFilePage(data, size, compressor, encoding, statistics) if statistics.points else None)
    filled, chunk_statistics = [page.statistics for page in pages if page is not None], chunk.statistics
    if (
        sum(page.points for page in filled) != chunk_statistics.points
        or (filled[0].start, filled[-1].end) != chunk_statistics[1:3]
    ):
        raise corruption_error("the pages of a chunk do not match its statistics")
    return pages


def _unsnappy(data: bytes, size: int) -> bytes:
    if ByteCursor(data).unsigned() != size:
        raise ValueError("the sizes differ")
    return bytes(pa.decompress(data, size, "snappy", asbytes=True))


def _unxz(data: bytes, size: int) -> bytes:
    stream = lzma.LZMADecompressor(lzma.FORMAT_XZ, BLOCK_BYTES_MAX)
    page = stream.decompress(data, size + 1)
    if not stream.eof:
        raise ValueError("the stream is incomplete")
    return page


_DECOMPRESSORS: dict[int, Callable[[bytes, int], bytes]] = {
    Compressor.UNCOMPRESSED: lambda data, _: data,
    Compressor.SNAPPY: _unsnappy,
    Compressor.GZIP: inflate,
    Compressor.LZO: unlzo,
    Compressor.LZ4: lz4.block.decompress,
    Compressor.ZSTD: unzstd,
    Compressor.LZMA2: _unxz,
}


def _decompress(page: TsFilePage) -> ByteCursor:
    if page.compressor not in _DECOMPRESSORS:
        raise TsFileError(f"compressor {page.compressor} is not supported")
    try:
        data = _DECOMPRESSORS[page.compressor](page.data, page.size)
    except (ValueError, OSError, lz4.block.LZ4BlockError, lzma.LZMAError) as error:
        raise corruption_error(f"a page cannot be decompressed ({error})") from None
    if len(data) != page.size:
        raise corruption_error(f"a page has {len(data)} bytes instead of {page.size}")
    return ByteCursor(data)


def _decode_times(data: bytes, encoding: int, statistics: TsFileStatistics) -> Int64Array:
    times = decode_numbers(data, DataType.INT64, encoding, statistics.points)
    if (times[1:] <= times[:-1]).any():
        raise corruption_error("the timestamps of a page are not ascending")
    return times


def _decode_column(cursor: ByteCursor, page: TsFilePage, data_type: DataType) -> Column:
    with np.errstate(all="ignore"):  # infinities and NaN are valid values
        values, error = decode_values(cursor.rest(), data_type, page.encoding, page.statistics)
        check_values(page.statistics, values, error)
    return Column(data_type, values)


def decode_page(
    page: TsFilePage, data_type: DataType, known_times: dict[bytes, Int64Array]
) -> tuple[Int64Array, Column]:
    """Decode a page of a series that is not aligned. Pages with equal timestamps share an array in `known_times`."""
    cursor, statistics = _decompress(page), page.statistics
    encoded = cursor.take(cursor.unsigned())
    times = known_times.get(encoded)
    if times is None:
        # The file does not record the encoding of these timestamps, which is a setting of the server.
        is_plain = len(encoded) == 8 * statistics.points and ByteCursor(encoded).int64() == statistics.start
        encoding = (
            Encoding.PLAIN if is_plain and ByteCursor(encoded[-8:]).int64() == statistics.end else Encoding.TS_2DIFF
        )
        times = known_times[encoded] = _decode_times(encoded, encoding, statistics)
    check_times(statistics, times)
    return times, _decode_column(cursor, page, data_type)


def decode_time_page(page: TsFilePage) -> Int64Array:
    times = _decode_times(_decompress(page).rest(), page.encoding, page.statistics)
    check_times(page.statistics, times)
    return times


def decode_value_page(page: TsFilePage, data_type: DataType, times: Int64Array) -> Column:
    """Decode a page of an aligned series to a cell for each of these timestamps."""
    cursor = _decompress(page)
    if cursor.int32() != len(times):
        raise corruption_error("a page does not have as many rows as its time column")
    bitmap = np.frombuffer(cursor.take((len(times) + 7) // 8), np.uint8)
    valid = np.unpackbits(bitmap, count=len(times)).view(np.bool_)
    if valid.all():
        check_times(page.statistics, times)
        return _decode_column(cursor, page, data_type)
    rows = np.flatnonzero(valid)
    check_times(page.statistics, times[rows])
    return Column(data_type, spread(_decode_column(cursor, page, data_type).values, rows, len(times)), valid)
