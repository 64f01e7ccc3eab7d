"""The device names of a request, prepared once for lookups in any number of files and memtables.

Two lists are matched by the sorted 64-bit hashes of their names. The names of each pair are then compared, so that a
collision cannot confuse two devices.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from hashlib import sha256
from itertools import count, repeat
from typing import NamedTuple

import msgspec
import numpy as np
from crc32c import crc32c

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import Array, Int64Array
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruption_point

NAMES_PER_STEP = tunable(2_048, tiny_pages=2)  # names handled by one call that holds the interpreter lock
SHARED_TEXT_BYTES_MIN = tunable(8 * KIB, tests=(16,))  # a shorter list is decoded for each request
SHARED_BYTES_MAX = 72 * MIB  # enough for about 400,000 devices
SHARED_NAME_BYTES = 90  # a string, its reference and its index entry, without the characters

_NAMES_DECODER = msgspec.json.Decoder(list[str])
_shared_lists: Cache[tuple[int, int], tuple[bytes, NameList]] = Cache(
    "request_devices", bytes_max=SHARED_BYTES_MAX, grows=True
)


def _steps(count: int) -> Iterator[slice]:
    for begin in range(0, count, NAMES_PER_STEP):
        interruption_point()
        yield slice(begin, begin + NAMES_PER_STEP)


class NameIndex(NamedTuple):
    """A list of distinct names as an array, and their sorted hashes: `hashes[i]` is that of `names[positions[i]]`."""

    names: Array
    hashes: Int64Array
    positions: Int64Array
    has_collisions: bool

    @classmethod
    def of(cls, names: Sequence[str]) -> NameIndex:
        strings = np.empty(len(names), object)
        hashes = np.empty(len(names), np.int64)
        for step in _steps(len(names)):
            batch = names[step]
            strings[step] = np.fromiter(batch, object, len(batch))
            hashes[step] = np.fromiter(map(hash, batch), np.int64, len(batch))
        positions = hashes.argsort()
        hashes = hashes[positions]
        return cls(strings, hashes, positions, bool((hashes[1:] == hashes[:-1]).any()))

    def common(self, other: NameIndex) -> tuple[Int64Array, Int64Array]:
        """Return the positions, in this list and in the other, of the names that both have."""
        if len(self.names) > len(other.names):
            in_other, in_self = other.common(self)
            return in_self, in_other
        if other.has_collisions:
            by_name = dict(zip(other.names, count()))
            partners = np.fromiter(map(by_name.get, self.names, repeat(-1)), np.int64, len(self.names))
        else:
            indexes = other.hashes.searchsorted(self.hashes)
            (found,) = (other.hashes.take(indexes, mode="clip") == self.hashes).nonzero()
            partners = np.full(len(self.names), -1)
            partners[self.positions[found]] = other.positions[indexes[found]]
        (in_self,) = (partners >= 0).nonzero()  # comparing in the order of the list causes fewer cache misses
        in_other = partners[in_self]
        is_equal = np.empty(len(in_self), np.bool_)
        for step in _steps(len(in_self)):
            is_equal[step] = self.names[in_self[step]] == other.names[in_other[step]]
        return in_self[is_equal], in_other[is_equal]


class NameList(list[str]):
    """A list of distinct device names that remembers what lookups derive from it. Never modify it. Thread-safe.

    A list that requests share has a `cache_key`, under which the results of its lookups may be cached.
    """

    cache_key: object | None = None
    _index: NameIndex | None = None
    _bounds: tuple[str, str] | None = None
    _digest: bytes | None = None

    @classmethod
    def of(cls, names: Sequence[str]) -> NameList:
        return names if isinstance(names, NameList) else cls(names)

    def name_index(self) -> NameIndex:
        if self._index is None:
            self._index = NameIndex.of(self)
        return self._index

    def bounds(self) -> tuple[str, str]:
        """Return the lowest and the highest name of a list that is not empty."""
        if self._bounds is None:
            runs = (sorted(self[step]) for step in _steps(len(self)))  # they are usually sorted already
            ends = [name for run in runs for name in (run[0], run[-1])]
            self._bounds = min(ends), max(ends)
        return self._bounds

    def digest(self) -> bytes:
        """Return a cryptographic hash of the names and their order."""
        if self._digest is None:
            digest = sha256()
            for step in _steps(len(self)):
                digest.update(msgspec.json.encode(self[step]))
            self._digest = digest.digest()
        return self._digest

    def find_among(self, names: Iterable[str]) -> tuple[Int64Array, Int64Array]:
        """Return the positions, in this list and among some distinct names, of the names that both have."""
        return self.name_index().common(NameIndex.of(list(names)))


def name_range(names: list[str], begin: int, end: int) -> list[str]:
    """Return `names[begin:end]`, but the list itself if that is all of it, so that a `NameList` keeps its lookups."""
    return names if begin == 0 and end >= len(names) else names[begin:end]


def decode_names(text: bytes) -> list[str]:
    """Decode a JSON array of distinct names. Requests with the same long array share one `NameList`.

    Raises msgspec.DecodeError.
    """
    if len(text) < SHARED_TEXT_BYTES_MIN:
        return _NAMES_DECODER.decode(text)
    key = len(text), crc32c(text)
    if (cached := _shared_lists.get(key)) is not None and cached[0] == text:
        return cached[1]
    names = NameList(_NAMES_DECODER.decode(text))
    names.cache_key = object()
    _shared_lists.put(key, (text, names), 2 * len(text) + SHARED_NAME_BYTES * len(names))
    return names
