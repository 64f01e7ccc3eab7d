"""Decompresses LZO1X, which only the C++ and Python TsFile libraries write.

A stream alternates between literal bytes and matches, which repeat earlier output.
"""

from __future__ import annotations

from iotdb_cluster.cli.tsfile.binary import ByteCursor

_FAR_DISTANCE = 16_384


def unlzo(data: bytes, size: int) -> bytes:
    """Decompress an LZO1X stream to at most `size` bytes. Raise ValueError or `TsFileError` if it is invalid."""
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
