"""Long lists of device names in compressed blocks. A name takes about 8 bytes there, and over 100 as a string."""

from __future__ import annotations

from abc import abstractmethod
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate, chain, pairwise
from typing import NamedTuple, overload

import lz4.block
import msgspec
import numpy as np

from iotdb_cluster.common.columns import Array, Int64Array
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruptible

BLOCK_NAMES = tunable(512, tests=(4,))
BLOCK_OVERHEAD_BYTES = 250
_DECODER = msgspec.json.Decoder(list[str])


class _Block(NamedTuple):
    length: int
    data: bytes  # a JSON array, compressed with LZ4


class BlockedNames(Sequence[str]):
    """An immutable list of names that are decoded in blocks when they are read. Slices are plain lists. Thread-safe."""

    def __init__(self, starts: Sequence[int]) -> None:
        """Block i has the names `starts[i]:starts[i + 1]`."""
        self._starts = starts
        self._recent: tuple[int, list[str]] = -1, []

    @abstractmethod
    def _decode(self, number: int) -> list[str]:
        """Return the names of a block."""

    def __len__(self) -> int:
        return self._starts[-1]

    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(map(self._unpack, range(len(self._starts) - 1)))

    @overload
    def __getitem__(self, index: int) -> str: ...

    @overload
    def __getitem__(self, index: slice) -> list[str]: ...

    def __getitem__(self, index: int | slice) -> str | list[str]:
        if isinstance(index, slice):
            return self.at(np.arange(*index.indices(len(self))))
        position = range(len(self))[index]
        number = bisect_right(self._starts, position) - 1
        return self._unpack(number)[position - self._starts[number]]

    def at(self, positions: Array) -> list[str]:
        """Return the names at these positions, which is fastest if they ascend."""
        numbers = np.searchsorted(self._starts, positions, "right") - 1
        begins = np.flatnonzero(np.diff(numbers, prepend=-1)).tolist()
        names: list[str] = []
        for begin, end in interruptible(pairwise([*begins, len(numbers)])):
            number = numbers.item(begin)
            offsets = positions[begin:end] - self._starts[number]
            block = self._unpack(number)
            is_whole = len(offsets) == len(block) and (offsets[1:] > offsets[:-1]).all()
            names += block if is_whole else map(block.__getitem__, offsets.tolist())
        return names

    def _unpack(self, number: int) -> list[str]:
        recent_number, names = self._recent
        if number != recent_number:
            names = self._decode(number)
            self._recent = number, names
        return names


class PackedNames(BlockedNames):
    """A list of names whose blocks are compressed in memory."""

    def __init__(self, blocks: Sequence[_Block]) -> None:
        super().__init__([0, *accumulate(block.length for block in blocks)])
        self._blocks = blocks

    @classmethod
    def of(cls, *lists: Sequence[str]) -> PackedNames:
        """Concatenate lists of names, packing those that are not packed yet."""
        blocks: list[_Block] = []
        for names in lists:
            if isinstance(names, PackedNames):
                blocks += names._blocks
                continue
            for begin in interruptible(range(0, len(names), BLOCK_NAMES)):
                part = names[begin : begin + BLOCK_NAMES]
                blocks.append(_Block(len(part), lz4.block.compress(msgspec.json.encode(part))))
        return cls(blocks)

    @property
    def nbytes(self) -> int:
        return sum(len(block.data) + BLOCK_OVERHEAD_BYTES for block in self._blocks)

    def _decode(self, number: int) -> list[str]:
        return _DECODER.decode(lz4.block.decompress(self._blocks[number].data))


class PackedSubset(Sequence[str]):
    """The names at some positions of a packed list. Slices are plain lists."""

    def __init__(self, names: PackedNames, positions: Int64Array) -> None:
        self.names = names
        self.positions = positions

    def __len__(self) -> int:
        return len(self.positions)

    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(self[begin : begin + BLOCK_NAMES] for begin in range(0, len(self), BLOCK_NAMES))

    @overload
    def __getitem__(self, index: int) -> str: ...

    @overload
    def __getitem__(self, index: slice) -> list[str]: ...

    def __getitem__(self, index: int | slice) -> str | list[str]:
        if isinstance(index, slice):
            return self.names.at(self.positions[index])
        return self.names[self.positions.item(index)]


def names_at(names: Sequence[str], positions: Array) -> list[str]:
    """Return the names at these positions as a plain list."""
    if isinstance(names, PackedSubset):
        return names.names.at(names.positions[positions])
    return names.at(positions) if isinstance(names, BlockedNames) else list(map(names.__getitem__, positions.tolist()))


def subset_of(names: Sequence[str], positions: Array) -> Sequence[str]:
    """Return the names at these positions, without unpacking them."""
    if isinstance(names, PackedSubset):
        return PackedSubset(names.names, names.positions[positions])
    return PackedSubset(names, positions) if isinstance(names, PackedNames) else names_at(names, positions)
