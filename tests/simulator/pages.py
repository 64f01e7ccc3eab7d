"""The pages of one simulated file: the readable content, the durable content, and the unsynced writes in between."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, Literal

PAGE_BYTES: Final = 4096
PIECES_PER_PAGE_MAX: Final = 64  # a page with more unsynced writes loses its intermediate states
_ZERO: Final = bytes(PAGE_BYTES)

# Which unsynced writes a power cut keeps: none, all, those up to some write, or any prefix for each page.
Persisted = Literal["none", "all", "until", "any"]
PERSISTED: Final[Sequence[Persisted]] = ("none", "none", "all", "until", "until", "any", "any", "any")


@dataclass(slots=True)
class _PageWrite:
    """The part of a write that falls in one page. If `data` is None, it is a truncation that zeroes from `start`."""

    number: int
    start: int
    data: bytes | None


def _patch_page(page: bytes, start: int, data: bytes | None) -> bytes:
    if data is None:
        return page[:start] + bytes(PAGE_BYTES - start)
    if len(data) == PAGE_BYTES:
        return data
    return page[:start] + data + page[start + len(data) :]


@dataclass(slots=True, eq=False)
class Inode:
    """The content of a simulated file. Writes are numbered across the whole disk."""

    live: dict[int, bytes] = field(default_factory=dict)
    durable: dict[int, bytes] = field(default_factory=dict)
    pieces: dict[int, list[_PageWrite]] = field(default_factory=dict)  # since the last sync, by page
    size: int = 0
    durable_size: int = 0
    sizes: list[tuple[int, int]] = field(default_factory=list)  # (write number, size) since the last sync
    links: int = 1  # the number of its names

    def read(self, offset: int, length: int) -> bytes:
        end = min(offset + length, self.size)
        if offset >= end:
            return b""
        first, last = offset // PAGE_BYTES, (end - 1) // PAGE_BYTES
        start = offset - first * PAGE_BYTES
        if first == last:
            return self.live.get(first, _ZERO)[start : start + end - offset]
        joined = b"".join([self.live.get(number, _ZERO) for number in range(first, last + 1)])
        return joined[start : start + end - offset]

    def write(self, number: int, offset: int, view: memoryview) -> None:
        position = 0
        while position < len(view):
            page, start = divmod(offset + position, PAGE_BYTES)
            length = min(PAGE_BYTES - start, len(view) - position)
            self._add_piece(number, page, start, bytes(view[position : position + length]))
            position += length
        if len(view) and offset + len(view) > self.size:
            self.size = offset + len(view)
            self.sizes.append((number, self.size))

    def _add_piece(self, number: int, page: int, start: int, data: bytes | None) -> None:
        patched = _patch_page(self.live.get(page, _ZERO), start, data)
        self.live[page] = patched
        pieces = self.pieces.setdefault(page, [])
        pieces.append(_PageWrite(number, start, data))
        if len(pieces) > PIECES_PER_PAGE_MAX:
            pieces[:] = [_PageWrite(number, 0, patched)]

    def truncate(self, number: int, size: int) -> None:
        first, start = divmod(size, PAGE_BYTES)
        for page in sorted(set(self.live) | set(self.durable)):
            if page == first and start:
                self._add_piece(number, page, start, None)
            elif page >= first:
                self._add_piece(number, page, 0, None)
                del self.live[page]
        self.size = size
        self.sizes.append((number, size))

    def sync(self) -> None:
        for page in self.pieces:
            self._make_durable(page)
        self.durable_size = self.size
        self._mark_clean()

    def fail_sync(self, rng: random.Random) -> None:
        """Simulate a failed fsync: only some pages become durable, but all are marked clean, so a retry skips them."""
        for page in sorted(self.pieces):
            if rng.random() < 0.5:
                self._make_durable(page)
        self._mark_clean()

    def _make_durable(self, page: int) -> None:
        content = self.live.get(page)
        if content is None:
            self.durable.pop(page, None)
        else:
            self.durable[page] = content
            self.durable_size = max(self.durable_size, min(self.size, (page + 1) * PAGE_BYTES))

    def _mark_clean(self) -> None:
        self.pieces.clear()
        self.sizes.clear()

    def apply_power_cut(self, rng: random.Random, persisted: Persisted, until: int, newest: int) -> None:
        """Apply a power cut to the file. `newest` is the number of the disk's last write, which may be torn."""
        size = self.durable_size
        for number, new_size in self.sizes:
            if (
                persisted == "all"
                or (persisted == "until" and number <= until)
                or (persisted == "any" and rng.random() < 0.6)
            ):
                size = new_size
        for page in sorted(self.pieces):
            pieces = self.pieces[page]
            kept = _surviving_count(pieces, rng, persisted, until)
            content = self.durable.get(page, _ZERO)
            for piece in pieces[:kept]:
                content = _patch_page(content, piece.start, piece.data)
            torn = pieces[kept] if kept < len(pieces) and persisted != "none" else None
            if torn is not None and torn.data is not None and torn.number in (until + 1, newest):
                content = _patch_page(content, torn.start, torn.data[: rng.randint(0, len(torn.data))])
            self.durable[page] = content
        self.durable = {page: content for page, content in self.durable.items() if page * PAGE_BYTES < size}
        tail, start = divmod(size, PAGE_BYTES)
        if start and tail in self.durable:
            self.durable[tail] = _patch_page(self.durable[tail], start, None)
        self.live = dict(self.durable)
        self.size = self.durable_size = size
        self._mark_clean()

    def flip(self, offset: int, bit: int) -> None:
        number, position = divmod(offset, PAGE_BYTES)
        for pages in (self.live, self.durable):
            page = bytearray(pages.get(number, _ZERO))
            page[position] ^= 1 << bit
            pages[number] = bytes(page)


def _surviving_count(pieces: list[_PageWrite], rng: random.Random, persisted: Persisted, until: int) -> int:
    """Return how many of a page's unsynced writes survive a power cut."""
    if persisted == "none":
        return 0
    if persisted == "all":
        return len(pieces)
    if persisted == "until":
        return sum(piece.number <= until for piece in pieces)
    return rng.choice((0, len(pieces), rng.randint(0, len(pieces))))
