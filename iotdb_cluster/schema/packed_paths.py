"""A list of paths in one string. A path takes 5 bytes there besides its characters, and about 65 in a plain list."""

from __future__ import annotations

from array import array
from itertools import accumulate

import numpy as np


class PackedPaths:
    """A list of paths, each followed by a line feed in `text`. Reading a path creates its string."""

    __slots__ = ("_starts", "text")

    def __init__(self, text: str, starts: array[int]) -> None:
        self.text = text
        self._starts = starts  # of each path, and the length of the text

    @classmethod
    def of(cls, paths: list[str]) -> PackedPaths:
        return cls("\n".join([*paths, ""]), array("I", accumulate([len(path) + 1 for path in paths], initial=0)))

    def copy(self) -> PackedPaths:
        return PackedPaths(self.text, self._starts[:])

    def __len__(self) -> int:
        return len(self._starts) - 1

    def __getitem__(self, index: int) -> str:
        """Return the path at an index that is not negative."""
        return self.text[self._starts[index] : self._starts[index + 1] - 1]

    def unpack(self, start: int, stop: int | None) -> list[str]:
        """Return a range of the paths as a plain list."""
        start, stop, _ = slice(start, stop).indices(len(self))
        return self.text[self._starts[start] : self._starts[stop] - 1].split("\n") if start < stop else []

    def insert(self, index: int, path: str) -> None:
        offset = self._starts[index]
        self.text = f"{self.text[:offset]}{path}\n{self.text[offset:]}"
        self._starts.insert(index, offset)
        np.frombuffer(self._starts, np.uintc)[index + 1 :] += len(path) + 1

    def __delitem__(self, index: int) -> None:
        offset = self._starts[index]
        end = self._starts.pop(index + 1)
        self.text = self.text[:offset] + self.text[end:]
        np.frombuffer(self._starts, np.uintc)[index + 1 :] -= end - offset
