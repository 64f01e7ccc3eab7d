"""Holds the encoded batches of a response until they are sent: in memory if they are small, else on disk."""

from __future__ import annotations

import asyncio
from array import array
from collections import deque
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate

from iotdb_cluster.common.limits import KIB, MIB, WEB_RESPONSE_BYTES_MAX, WEB_SPOOL_MEMORY_BYTES
from iotdb_cluster.rpc.port_limits import PROGRESS_BYTES
from iotdb_cluster.runtime.offload import DEFAULT_EXECUTOR, UNBOUNDED_COST, run_by_cost
from iotdb_cluster.server.http.rest.queries import result_too_large
from iotdb_cluster.server.http.rest.responses import Outline
from iotdb_cluster.server.http.spool_files import SpoolFile, SpoolSpace
from iotdb_cluster.server.http.transfers import Transfer, TransferBudget

CHUNK_BYTES = 256 * KIB  # read from a file at a time
INLINE_PIECES_MAX = 2_000  # more are joined on a worker thread


@dataclass(slots=True)
class SpoolBlock:
    """The encoded JSON sections of one batch, held in `data` or else in `file` at `position`."""

    offsets: Sequence[int]
    data: bytes
    file: SpoolFile | None = None
    position: int = 0

    @classmethod
    def of(cls, sections: Sequence[bytes]) -> SpoolBlock:
        return cls(array("q", accumulate(map(len, sections), initial=0)), b"".join(sections))

    @property
    def size(self) -> int:
        return self.offsets[-1]

    @property
    def memory_bytes(self) -> int:
        return len(self.data) + 8 * len(self.offsets)

    def read(self, section: int) -> Iterator[bytes]:
        end = self.offsets[section + 1]
        for start in range(self.offsets[section], end, CHUNK_BYTES):
            size = min(CHUNK_BYTES, end - start)
            yield self.file.read(self.position + start, size) if self.file else self.data[start : start + size]


def pieces_of(outline: Outline, blocks: Sequence[SpoolBlock]) -> Iterator[bytes]:
    for item in outline:
        if isinstance(item, bytes):
            yield item
        else:
            for block in blocks:
                yield from block.read(item)


def _next_chunk(pieces: Iterable[bytes], size_min: int) -> bytes:
    chunk, size = [], 0
    for piece in pieces:
        chunk.append(piece)
        if (size := size + len(piece)) >= size_min:
            break
    return b"".join(chunk)


class Spool:
    """A queue of a response's unsent blocks, in memory or on disk. The memory counts against a budget."""

    def __init__(self, budget: TransferBudget, transfer: Transfer, space: SpoolSpace) -> None:
        self._budget, self._transfer, self._space = budget, transfer, space
        self.blocks = deque[SpoolBlock]()
        self._file: SpoolFile | None = None
        self._memory_bytes = 0

    @property
    def holds_scarce_space(self) -> bool:
        return self._space.is_scarce and any(block.file for block in self.blocks)

    async def append(self, block: SpoolBlock) -> None:
        """Store a block. Without disk space it waits for memory, so that a node with a full disk can be read."""
        needed, cause = self._memory_bytes + block.memory_bytes, "it has too many columns"
        if self._file or needed > WEB_SPOOL_MEMORY_BYTES or not self._budget.fits(self._transfer, needed):
            moving = [block] if self._file else [*self.blocks, block]
            file = self._file = self._file or SpoolFile(self._space, self._transfer.client)
            try:
                for moved in moving:
                    moved.position = await asyncio.to_thread(file.append, moved.data)
                    moved.file, moved.data = file, b""
                    needed -= moved.size
            except OSError as error:
                cause = error.strerror or str(error)
        if needed > WEB_RESPONSE_BYTES_MAX:
            raise result_too_large(
                f"the response exceeds {WEB_RESPONSE_BYTES_MAX // MIB} MiB and cannot be buffered on disk ({cause}): "
                "select fewer rows or columns"
            )
        await self.charge(needed - self._memory_bytes)
        self.blocks.append(block)

    async def charge(self, size: int) -> None:
        """Change the amount of memory that the response holds."""
        self._memory_bytes += size
        await self._budget.reserve(self._transfer, self._memory_bytes)

    async def drop_first(self) -> None:
        await self.charge(-self.blocks.popleft().memory_bytes)
        if not any(block.file for block in self.blocks):
            self.close_file()

    async def chunks(self, outline: Outline, blocks: Sequence[SpoolBlock]) -> AsyncIterator[bytes]:
        """Yield a response's bytes in chunks, filling its outline with the sections of these blocks."""
        pieces = pieces_of(outline, blocks)
        on_disk = any(block.file for block in blocks)
        cost = UNBOUNDED_COST if on_disk else len(outline) * len(blocks) / INLINE_PIECES_MAX
        read = partial(_next_chunk, pieces, CHUNK_BYTES if on_disk else PROGRESS_BYTES)
        while chunk := await run_by_cost(DEFAULT_EXECUTOR, cost, read):
            yield chunk

    def close_file(self) -> None:
        if self._file is not None:
            asyncio.get_running_loop().run_in_executor(None, self._file.close)  # freeing a large file takes time
            self._file = None
