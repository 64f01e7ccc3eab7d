"""Serializes a database's schema for checkpoints and slot moves. Equal schemas give equal bytes.

Envelope, big-endian: "TREE", u8 version, u32 CRC32C of the rest; then a packed message (`packing`). The two versions
are described in docs/design/schema.md. Version 2 lists each set once. Version 1 lists every series, and is only read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from sys import intern
from typing import Any, NamedTuple

import msgspec
import numpy as np
import zstandard

from iotdb_cluster.common import packing
from iotdb_cluster.common.cache import Memo
from iotdb_cluster.common.columns import Array
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.value_types import Compressor, DataType, Encoding
from iotdb_cluster.old_formats import schema_version_1
from iotdb_cluster.schema.device_index import StoredPage
from iotdb_cluster.schema.measurement_sets import LabelSet, MeasurementSet
from iotdb_cluster.schema.series_declaration import (
    Labels,
    Pairs,
    SeriesDeclaration,
    interned_declaration,
    interned_labels,
)

ZSTD_LEVEL = 3
DECODED_BYTES_PER_STEP = 1 << 20  # of paths, so that they need not all be strings at once

_ENVELOPE = packing.ChecksumEnvelope("a schema checkpoint", b"TREE", 1, 2)

type _Measurement = tuple[str, DataType, Encoding, Compressor, str | None, Pairs]
_SET = msgspec.json.Decoder(list[_Measurement])
_LABELS = msgspec.json.Decoder(list[tuple[Pairs, Pairs, list[str]]])


class DecodedSchema(NamedTuple):
    """A deserialized schema checkpoint.

    Device i has item `set_of[i]` of `sets` and item `labels_of[i]` of `labels`. These and `devices` can be
    iterated only once.
    """

    database: str
    devices: Iterable[str]  # sorted
    set_of: list[int]
    labels_of: list[int]
    sets: Iterator[Mapping[str, SeriesDeclaration]]
    labels: Iterator[Mapping[str, Labels]]


def encode_schema(database: str, pages: Sequence[StoredPage]) -> bytes:
    return _ENVELOPE.seal(_encode_v2(database, pages))


def decode_schema(data: bytes | memoryview) -> DecodedSchema:
    """Decode a schema checkpoint of any version. Raises CorruptData for a bad checksum or an unknown version."""
    version, content = _ENVELOPE.open(data)
    head, buffers = packing.unpack(content)
    return _decode_v2(head, buffers) if version == 2 else DecodedSchema(*schema_version_1.decode(head, buffers))


def _numbering() -> Memo[Any, int]:
    """Return a map that numbers its keys in the order of their first use."""
    numbers: Memo[Any, int] = Memo(lambda _: len(numbers))
    return numbers


def _set_line(measurements: MeasurementSet) -> bytes:
    return msgspec.json.encode(
        [(name, *declaration[:4], declaration.properties) for name, declaration in sorted(measurements.items.items())]
    )


def _labels_line(labels: LabelSet) -> bytes:
    names: dict[Labels, list[str]] = {}
    for name, pair in sorted(labels.items.items()):
        names.setdefault(pair, []).append(name)
    return msgspec.json.encode([(*pair, sharing) for pair, sharing in names.items()])


def _dictionary_encode[T](pages: Iterable[list[T]], line_of: Callable[[T], bytes]) -> tuple[bytes, bytes]:
    """Dictionary-encode a column with one item per device. Return the distinct lines and each device's index.

    The indexes are stored as four byte planes, which compress better.
    """
    lines = _numbering()
    number_of: Memo[T, int] = Memo(lambda shared: lines[line_of(shared)])

    def numbers_of(page: list[T]) -> Array:
        if page and page.count(page[0]) == len(page):
            return np.full(len(page), number_of[page[0]], "<u4")
        return np.array([number_of[shared] for shared in page], "<u4")

    numbers = np.concatenate(list(map(numbers_of, pages)), dtype="<u4")
    return b"\n".join(lines), numbers.view(np.uint8).reshape(-1, 4).T.tobytes()


def _path_lines(pages: Sequence[StoredPage]) -> Iterator[bytes]:
    """Yield the paths page by page, with a line feed between every two."""
    for page in pages:
        lines = page.lines().encode()
        yield lines[:-1] if page is pages[-1] else lines


def _encode_v2(database: str, pages: Sequence[StoredPage]) -> bytes:
    compressor = zstandard.ZstdCompressor(level=ZSTD_LEVEL)
    paths = compressor.compressobj(size=sum(map(len, _path_lines(pages))))  # a reader needs the size in the frame
    frames = [
        b"".join([*map(paths.compress, _path_lines(pages)), paths.flush()]),
        *map(compressor.compress, _dictionary_encode((page.sets for page in pages), _set_line)),
        *map(compressor.compress, _dictionary_encode((page.labels for page in pages), _labels_line)),
    ]
    return packing.pack({"storage_group": database}, frames)


def _split_paths(lines: bytes) -> Iterator[list[str]]:
    begin = 0
    while begin < len(lines):
        end = lines.find(b"\n", begin + DECODED_BYTES_PER_STEP)
        end = len(lines) if end < 0 else end
        yield lines[begin:end].decode().split("\n")
        begin = end + 1


def _decode_v2(head: Any, buffers: list[memoryview]) -> DecodedSchema:
    try:
        paths, sets, set_planes, labels, label_planes = map(zstandard.ZstdDecompressor().decompress, buffers)
    except zstandard.ZstdError as error:
        raise CorruptData(f"a schema checkpoint cannot be decompressed: {error}") from None
    set_of, labels_of = (
        np.frombuffer(np.frombuffer(planes, np.uint8).reshape(4, -1).T.tobytes(), "<u4").tolist()
        for planes in (set_planes, label_planes)
    )
    return DecodedSchema(
        head["storage_group"],
        chain.from_iterable(_split_paths(paths)),
        set_of,
        labels_of,
        (
            {
                intern(name): interned_declaration(data_type, encoding, compressor, alias, properties)
                for name, data_type, encoding, compressor, alias, properties in _SET.decode(line)
            }
            for line in sets.splitlines()
        ),
        map(_decode_labels, labels.splitlines()),
    )


def _decode_labels(line: bytes) -> dict[str, Labels]:
    labels: dict[str, Labels] = {}
    for tags, attributes, names in _LABELS.decode(line):
        labels |= dict.fromkeys(map(intern, names), interned_labels(tags, attributes))
    return labels
