"""Converts the column-encoded, compressed tablets of 2.0+ Java clients to plain tablets or packed rows.

The times and the values are each one compressed block, followed by its uncompressed length as an i32. The values are
the columns one after another, then the null bitmaps of a plain tablet.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from itertools import chain

import lz4.block

from iotdb_cluster.common.blocks import RowBlock, Shape
from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import (
    DECODE_INLINE_BYTES_MAX,
    EXPANDED_TABLET_BYTES,
    EXPANDED_TABLET_RATIO,
    FRAME_BYTES_MAX,
    LARGE_TABLET_BYTES,
    RPC_PLANS_MAX,
    TABLET_COLUMNS_MAX,
    TABLET_ROWS_MAX,
)
from iotdb_cluster.common.value_types import ClientType, Compressor, DataType, Encoding
from iotdb_cluster.rpc.codec.wire import Buffer, Extent
from iotdb_cluster.rpc.decompression import inflate, unzstd
from iotdb_cluster.rpc.ingest.tablet_rows import blank_row, finished_rows, is_worth_packing
from iotdb_cluster.rpc.ingest.tsfile_columns import DecodedTablet, decode_columns, is_compiled
from iotdb_cluster.runtime.cancellation import InlineAwareLock
from iotdb_cluster.runtime.offload import UNBOUNDED_COST

_U32 = struct.Struct(">I").unpack_from
_KINDS = {int(kind): kind.stored_type for kind in ClientType}
_ENCODINGS = {  # supported in addition to PLAIN
    DataType.BOOLEAN: (Encoding.RLE,),
    DataType.INT32: (Encoding.RLE, Encoding.TS_2DIFF, Encoding.GORILLA),
    DataType.INT64: (Encoding.RLE, Encoding.TS_2DIFF, Encoding.GORILLA),
    DataType.FLOAT: (Encoding.GORILLA,),
    DataType.DOUBLE: (Encoding.GORILLA,),
}
_DECOMPRESSORS: dict[int, Callable[[memoryview, int], bytes]] = {
    Compressor.LZ4: lz4.block.decompress,
    Compressor.GZIP: inflate,
    Compressor.ZSTD: unzstd,
}
_large_tablet_lock = InlineAwareLock()  # decoding takes four times a tablet's size


def _invalid_tablet(message: str) -> CallerError:
    return CallerError(Status.ILLEGAL_PARAMETER, message)


def _declared_size(frame: Buffer, extent: Extent, compressor: int) -> int:
    """Return the size that the block at this extent claims to have after decompression."""
    start, stop = extent
    if compressor not in _DECOMPRESSORS:
        return stop - start
    if stop - start < 4:
        raise _invalid_tablet("a compressed tablet is too short to contain its length")
    return int(_U32(frame, stop - 4)[0])


def _decompress(frame: Buffer, extent: Extent, compressor: int) -> bytes:
    """Decompress the block at `extent`, and verify its declared length."""
    start, stop = extent
    if compressor == Compressor.UNCOMPRESSED:
        return bytes(frame[start:stop])
    expand = _DECOMPRESSORS.get(compressor)
    if expand is None:
        raise _invalid_tablet(
            f"tablets compressed with method {compressor} are not supported: use LZ4, the client's default"
        )
    length = _declared_size(frame, extent, compressor)
    try:
        block = expand(memoryview(frame)[start : stop - 4], length)
    except (lz4.block.LZ4BlockError, MemoryError, ValueError) as error:
        raise _invalid_tablet(f"cannot decompress the tablet: {error}") from None
    if len(block) > length:
        raise _invalid_tablet(f"a compressed tablet has more than the {length} bytes that it declares")
    if len(block) < length:
        raise _invalid_tablet(f"a compressed tablet has {len(block)} bytes, but declares {length}")
    return block


@cached("tablet_layouts", RPC_PLANS_MAX)
def _layout(codes: tuple[int, ...], encodings: bytes) -> tuple[bytes, int]:
    """Return the (width, encoding) bytes of the time column and each value column, and the size of a row.

    Raises CallerError for an unsupported type or encoding.
    """
    if len(encodings) != len(codes) + 1:
        raise _invalid_tablet(
            f"a compressed tablet has {len(encodings)} encodings for its timestamps and {len(codes)} columns"
        )
    unknown = [code for code in codes if code not in _KINDS]
    if unknown:
        raise _invalid_tablet(f"unknown data type {unknown[0]}")
    kinds = [DataType.INT64, *(_KINDS[code] for code in codes)]
    for kind, code in zip(kinds, encodings, strict=True):
        if code != Encoding.PLAIN and code not in _ENCODINGS.get(kind, ()):
            name = next((encoding.name for encoding in Encoding if encoding == code), f"encoding {code}")
            raise _invalid_tablet(
                f"compressed {kind.name} values in {name} are not supported: use the client's default"
            )
    widths = [kind.width for kind in kinds]
    return bytes(chain.from_iterable(zip(widths, encodings, strict=True))), sum(width or 8 for width in widths)


def unpacking_cost(frame: Buffer, codes: Sequence[int], values: Extent, times: Extent, rows: int) -> float:
    """Return the cost of unpacking a tablet, which is unbounded until the decoder has been compiled."""
    claimed = _U32(frame, values[1] - 4)[0] + _U32(frame, times[1] - 4)[0]
    return (claimed + 8 * rows * len(codes)) / DECODE_INLINE_BYTES_MAX if is_compiled() else UNBOUNDED_COST


def unpack_tablet(
    frame: Buffer, codes: tuple[int, ...], values: Extent, times: Extent, rows: int, encodings: bytes, compressor: int
) -> tuple[bytes, Extent, Extent]:
    """Unpack a tablet and return (buffer, extent of values, extent of times). Raises CallerError if it is invalid."""
    plain = _decode(b"", frame, codes, values, times, rows, encodings, compressor).cells
    return plain, (8 * rows, len(plain)), (0, 8 * rows)


def unpack_rows(
    device: str,
    shape: Shape,
    frame: Buffer,
    codes: tuple[int, ...],
    values: Extent,
    times: Extent,
    rows: int,
    encodings: bytes,
    compressor: int,
) -> RowBlock | None:
    """Unpack a tablet into packed rows, or return None if it should be read by column. Raises CallerError."""
    if not is_worth_packing(shape, rows, _declared_size(frame, values, compressor)):
        return None
    cells, strings, bitmaps = _decode(blank_row(shape), frame, codes, values, times, rows, encodings, compressor)
    return finished_rows(RowBlock(device, shape, cells, strings), bitmaps)


def _decode(
    row: bytes,
    frame: Buffer,
    codes: tuple[int, ...],
    values: Extent,
    times: Extent,
    rows: int,
    encodings: bytes,
    compressor: int,
) -> DecodedTablet:
    """Decompress and decode a tablet: into packed rows with the type bytes of `row` or, if that is empty, columns."""
    if not 0 < rows <= TABLET_ROWS_MAX or len(codes) > TABLET_COLUMNS_MAX:
        raise _invalid_tablet(f"invalid compressed tablet size: {rows} rows and {len(codes)} columns")
    columns, width = _layout(codes, encodings)
    received = values[1] - values[0] + times[1] - times[0]
    limit = min(max(EXPANDED_TABLET_BYTES, EXPANDED_TABLET_RATIO * received), FRAME_BYTES_MAX)
    expanded = max(rows * width, _declared_size(frame, values, compressor) + _declared_size(frame, times, compressor))
    if expanded > limit:
        raise _invalid_tablet(
            f"cannot decompress the tablet: it declares {expanded} bytes, which exceeds the limit of {limit}; send "
            "fewer rows per tablet, or disable compression in the client"
        )
    with _large_tablet_lock if expanded > LARGE_TABLET_BYTES else nullcontext():
        packed = _decompress(frame, values, compressor)
        size = (rows + 1) * width + len(packed)  # the last term covers strings and bitmaps
        return decode_columns(rows, columns, _decompress(frame, times, compressor), packed, size, row)
