"""Version 1 of a schema checkpoint, which lists every series."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from sys import intern
from typing import Any

import msgspec
import numpy as np

from iotdb_cluster.common.cache import Memo
from iotdb_cluster.common.value_types import Compressor, DataType, Encoding
from iotdb_cluster.schema.series_declaration import (
    Labels,
    Pairs,
    SeriesDeclaration,
    interned_declaration,
    interned_labels,
)

_PLAIN_DECLARATION = msgspec.json.Decoder(tuple[DataType, Encoding, Compressor])
_FULL_DECLARATION = msgspec.json.Decoder(tuple[DataType, Encoding, Compressor, str | None, Pairs, Pairs, Pairs])


def _parse_declaration(text: str) -> tuple[SeriesDeclaration, Labels | None]:
    if not text.endswith("]]"):
        return interned_declaration(*_PLAIN_DECLARATION.decode(text), None, ()), None
    kind, encoding, compressor, alias, tags, attributes, properties = _FULL_DECLARATION.decode(text)
    labels = interned_labels(tags, attributes) if tags or attributes else None
    return interned_declaration(kind, encoding, compressor, alias, properties), labels


def decode(
    head: Any, buffers: list[memoryview]
) -> tuple[str, list[str], list[int], list[int], Iterator[dict[str, Any]], Iterator[dict[str, Any]]]:
    """Return the fields of a `DecodedSchema`."""
    names, declarations = list(map(intern, head["names"])), list(map(_parse_declaration, head.pop("facts")))
    name_buffer, declaration_buffer = bytes(buffers[1]), bytes(buffers[2])
    offsets = [0, *(np.cumsum(np.frombuffer(buffers[0], "<u4"), dtype=np.int64) * 4).tolist()]
    distinct: Memo[tuple[bytes, bytes], int] = Memo(lambda _: len(distinct))
    numbers = [distinct[name_buffer[start:stop], declaration_buffer[start:stop]] for start, stop in pairwise(offsets)]
    number_of = dict(zip(head["devices"], numbers, strict=True))
    devices = sorted(number_of)

    def maps(part: int) -> Iterator[dict[str, Any]]:
        for name_numbers, declaration_numbers in distinct:
            pairs = zip(
                *(np.frombuffer(data, "<u4").tolist() for data in (name_numbers, declaration_numbers)), strict=True
            )
            yield {
                names[name]: declarations[declaration][part]
                for name, declaration in pairs
                if declarations[declaration][part]
            }

    numbers = [number_of[device] for device in devices]
    return head["storage_group"], devices, numbers, numbers, maps(0), maps(1)
