"""The device names of a request, prepared once for lookups in any number of files and memtables."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from hashlib import sha256

import msgspec
from crc32c import crc32c

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.storage.rows.name_text import NameIndex, to_lines

NAMES_PER_STEP = tunable(2_048, tiny_pages=2)  # names handled by one call that holds the interpreter lock
SHARED_TEXT_BYTES_MIN = tunable(8 * KIB, tests=(16,))  # a shorter list is decoded for each request
SHARED_BYTES_MAX = 80 * MIB  # enough for about 400,000 devices
SHARED_TEXT_COPIES = 4  # of its characters: in the request, the strings, the lines and the index
SHARED_NAME_BYTES = 100  # a string, its reference and its index entry, without the characters

_NAMES_DECODER = msgspec.json.Decoder(list[str])
_shared_lists: Cache[tuple[int, int], tuple[bytes, NameList]] = Cache(
    "request_devices", bytes_max=SHARED_BYTES_MAX, grows=True
)


def _steps(count: int) -> Iterator[slice]:
    for begin in range(0, count, NAMES_PER_STEP):
        interruption_point()
        yield slice(begin, begin + NAMES_PER_STEP)


class NameList(list[str]):
    """A list of distinct device names that remembers what lookups derive from it. Never modify it. Thread-safe.

    A list that requests share has a `cache_key`, under which the results of its lookups may be cached.
    """

    cache_key: object | None = None
    _lines: bytes | None = None
    _index: NameIndex | None = None
    _bounds: tuple[str, str] | None = None
    _digest: bytes | None = None

    @classmethod
    def of(cls, names: Sequence[str]) -> NameList:
        return names if isinstance(names, NameList) else cls(names)

    def lines(self) -> bytes:
        """Return the names in the encoding of `to_lines`."""
        if self._lines is None:
            self._lines = b"".join([to_lines(self[step]) for step in _steps(len(self))])
        return self._lines

    @property
    def is_indexed(self) -> bool:
        return self._index is not None

    def name_index(self) -> NameIndex:
        if self._index is None:
            self._index = NameIndex(self.lines())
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
            self._digest = sha256(self.lines()).digest()
        return self._digest

    def find_among(self, names: Iterable[str]) -> tuple[Int64Array, Int64Array]:
        """Return the positions, in this list and among some distinct names, of the names that both have."""
        positions = self.name_index().positions_of(NameList(names).lines())
        (found,) = (positions >= 0).nonzero()
        return positions[found], found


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
    _shared_lists.put(key, (text, names), SHARED_TEXT_COPIES * len(text) + SHARED_NAME_BYTES * len(names))
    return names
