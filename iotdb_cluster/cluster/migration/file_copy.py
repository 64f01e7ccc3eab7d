"""Copies files between nodes: the source pins them, and the receiver fetches them in pieces.

Repairs and slot moves open a *copy* of some shards, and backups of a whole group, each through its own call. The
response has the id of the copy and lists each file's shard index (0 for a whole group), name, size and CRC32C. This
module implements the steps that they have in common: fetching pieces, ending a copy and releasing abandoned copies.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import crc32c
from msgspec.structs import replace

from iotdb_cluster.cluster.migration.bandwidth import Bandwidth
from iotdb_cluster.cluster.multiraft import Channel
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import COPY_END, COPY_PIECE, EndOfCopy, Listing, Piece
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.limits import (
    COPY_PIECES_IN_FLIGHT,
    COPY_SYNCS_IN_FLIGHT,
    COPY_UNSYNCED_BYTES,
    COPY_UNSYNCED_BYTES_BUSY,
    SNAPSHOT_PIECE_BYTES,
)
from iotdb_cluster.common.packing import pack, unpack
from iotdb_cluster.data.copies import CopiedFile
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.runtime.tasks import cancelled, shielded
from iotdb_cluster.runtime.world import File, World
from iotdb_cluster.storage import PinnedUnit, UnitId

logger = logging.getLogger(__name__)

END_MS = 2_000
COPY_IDLE_MS_MAX = 60_000  # a copy of which no piece was fetched for this long is released
SWEEP_MS = 300


class BrokenFile(CorruptData):
    """A received file does not match the checksum in the source's listing."""

    def __init__(self, place: int, name: str, message: str) -> None:
        super().__init__(message)
        self.place, self.name = place, name


class ListedFile(NamedTuple):
    """A file in the source's listing of a copy. `shard_index` is the position of its shard in the copy, or 0."""

    place: int
    name: str
    size: int
    crc32c: int


def listed_files(listing: Listing) -> list[ListedFile]:
    return [ListedFile(*file) for file in listing.files]


# --- the source -------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class _Shared:
    """A set of pinned files that another node is fetching, by shard index and name. See `CopyServer.share`."""

    files: dict[tuple[int, str], CopiedFile]
    release: Callable[[], None]
    verify: Callable[[int, str], None] | None
    idle_ms_max: float
    used_ms: float

    def file(self, piece: Piece) -> CopiedFile:
        found = self.files.get((piece.place, piece.file))
        if found is None:
            raise CallerError(Status.ILLEGAL_PARAMETER, f"the copy has no file {piece.file!r}")
        return found


class SharedCopies:
    """Serves pinned files to the nodes that are copying them."""

    def __init__(self, node: NodeContext, bandwidth: Bandwidth) -> None:
        self._world = node.world
        self._bandwidth = bandwidth
        self._shared: dict[int, _Shared] = {}
        self._next = 1
        node.calls.serve(COPY_PIECE, self._piece)
        node.calls.serve(COPY_END, self._end)

    def share(
        self,
        files: Sequence[tuple[int, CopiedFile]],
        release: Callable[[], None],
        verify: Callable[[int, str], None] | None = None,
        idle_ms_max: float = COPY_IDLE_MS_MAX,
    ) -> Listing:
        """Offer pinned files, given as (shard index, file), to another node. Return the listing to send to it.

        The files are released when that node ends the copy, or has fetched nothing for `idle_ms_max`. If it reports a
        file that did not match the listing, `verify(shard_index, name)` runs on a worker.
        """
        number, self._next = self._next, self._next + 1
        by_name = {(place, one.path): one for place, one in files}
        self._shared[number] = _Shared(by_name, release, verify, idle_ms_max, self._world.clock.monotonic_ms())
        return Listing(copy=number, files=[(place, one.path, one.size, one.crc32c) for place, one in files])

    def share_units(self, data: DataGroup, units: Sequence[tuple[UnitId, PinnedUnit]]) -> Listing:
        """Offer pinned shards to another node. Return the listing, which has their manifests as buffers.

        A shard that turns out to be corrupt is marked for repair.
        """

        def release() -> None:
            for _, pinned in units:
                pinned.release()

        files = [
            (place, CopiedFile(one.name, one.bytes, one.crc32c, source=one.path))
            for place, (_, pinned) in enumerate(units)
            for one in pinned.files
        ]
        listing = self.share(files, release, lambda place, name: data.store.verify_file(units[place][0], name))
        return replace(listing, buffers=[pinned.manifest for _, pinned in units])

    async def run(self) -> None:
        """Release abandoned copies, whose pinned files would otherwise fill the disk, until cancelled."""
        while True:
            await asyncio.sleep(SWEEP_MS / 1000)
            self._bandwidth.sample()
            now = self._world.clock.monotonic_ms()
            for number, shared in list(self._shared.items()):
                if now - shared.used_ms > shared.idle_ms_max:
                    logger.info("copy %d of %d files was abandoned and has been released", number, len(shared.files))
                    self._release(number)

    def _find(self, copy: int) -> _Shared:
        shared = self._shared.get(copy)
        if shared is None:
            raise CallerError(Status.PARTITION_NOT_READY, "the copy was released: start again")
        shared.used_ms = self._world.clock.monotonic_ms()
        return shared

    async def _piece(self, asked: Piece, _: Deadline) -> bytes:
        file = self._find(asked.copy).file(asked)
        length = min(asked.length, SNAPSHOT_PIECE_BYTES)
        if not asked.urgent:
            await self._bandwidth.pace(length)
        self._find(asked.copy)  # the copy may have been released in the meantime
        return await self._world.workers.run(self._read, file, asked.offset, length)

    def _read(self, file: CopiedFile, offset: int, length: int) -> bytes:
        return pack(None, [file.read(self._world.files, offset, length)])

    async def _end(self, asked: EndOfCopy, _: Deadline) -> None:
        shared = self._find(asked.copy)
        self._release(asked.copy)
        if asked.damaged and shared.verify is not None:
            place, name = asked.damaged
            await self._world.workers.run(shared.verify, int(place), str(name))

    def _release(self, number: int) -> None:
        self._shared.pop(number).release()

    def close(self) -> None:
        for number in list(self._shared):
            self._release(number)


# --- the fetching node ------------------------------------------------------------------------------------------------


class _Target:
    """A file being received, under a temporary name until it is complete and durable. Its methods block."""

    def __init__(self, world: World, wanted: ListedFile, path: str) -> None:
        self.wanted = wanted
        self._files = world.files
        self._path = path
        self._file: File | None = None
        self._crc = 0
        self._unsynced = 0

    def write(self, offset: int, data: memoryview, unsynced_max: int) -> None:
        """Write the next received piece of the file.

        At most `unsynced_max` bytes are left for the final sync: a large sync would delay the logs on the same disk.
        """
        if self._file is None:
            self._file = self._files.open(f"{self._path}.part", create=True)
            self._file.truncate(0)
        self._file.write(offset, data)
        self._crc = crc32c.crc32c(data, self._crc)
        self._unsynced += len(data)
        if self._unsynced >= unsynced_max:
            self._file.sync()
            self._unsynced = 0

    def finish(self) -> None:
        """Sync the complete file and give it its final name. Raises ChecksumMismatch if it is corrupt."""
        if self._file is None:
            return
        if self._crc != self.wanted.crc32c:
            raise BrokenFile(self.wanted.place, self.wanted.name, f"{self.wanted.name} does not match its checksum")
        self._file.sync()
        self.close()
        self._files.rename(f"{self._path}.part", self._path)

    def close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.close()


class _Piece(NamedTuple):
    target: _Target
    offset: int
    length: int


class Fetcher:
    """Fetches files from other nodes, a few pieces at a time, within this node's bandwidth limit."""

    def __init__(self, node: NodeContext, bandwidth: Bandwidth) -> None:
        self._node = node
        self._bandwidth = bandwidth

    def sample(self) -> None:
        """Sample the client load for the bandwidth limit. Call this several times a second, even when idle."""
        self._bandwidth.sample()

    async def fetch(
        self,
        node: int,
        copy: int,
        wanted: Sequence[tuple[ListedFile, str]],
        fetched: Callable[[int], None] | None = None,
        *,
        urgent: bool = False,
    ) -> None:
        """Fetch each listed file from `node` into its local path. The caller must sync the directories.

        `on_progress(bytes)` is called as pieces arrive. An `urgent` copy ignores the bandwidth limit, because clients
        or an operator are waiting for it. Raises CallerError, ChecksumMismatch, CorruptData or OSError. Incomplete
        files are left as `<path>.part`.
        """
        flying: deque[tuple[_Piece, asyncio.Task[memoryview]]] = deque()
        ending: deque[asyncio.Future[None]] = deque()
        loop = asyncio.get_running_loop()
        targets = [_Target(self._node.world, file, path) for file, path in wanted]
        try:
            for piece in self._pieces(targets, urgent):
                if len(flying) >= (1 if self._bandwidth.busy else COPY_PIECES_IN_FLIGHT):
                    await self._take(node, *flying.popleft(), fetched, ending)
                if not urgent:
                    await self._bandwidth.pace(piece.length)
                flying.append((piece, loop.create_task(self._ask(node, copy, piece, urgent))))
            while flying:
                await self._take(node, *flying.popleft(), fetched, ending)
            while ending:
                await shielded(ending[0])
                ending.popleft()
        finally:
            if ending:  # the workers must not interfere with a later attempt on the same files
                await asyncio.wait(ending)
                for one in ending:
                    one.exception()  # marks it as retrieved; the caller gets only the first failure
            await cancelled(*(task for _, task in flying))
            for target in targets:
                target.close()

    def _pieces(self, targets: Sequence[_Target], urgent: bool) -> Iterator[_Piece]:
        for target in targets:
            offset = 0
            while offset < target.wanted.size:
                most = SNAPSHOT_PIECE_BYTES if urgent else self._bandwidth.piece_bytes
                length = min(most, target.wanted.size - offset)
                yield _Piece(target, offset, length)
                offset += length

    async def _ask(self, node: int, copy: int, piece: _Piece, urgent: bool) -> memoryview:
        wanted = piece.target.wanted
        question = Piece(copy, wanted.place, wanted.name, piece.offset, piece.length, urgent)
        return await self._node.ask(node, COPY_PIECE, question, self._bandwidth.piece_timeout_ms, Channel.SNAPSHOT)

    async def _take(
        self,
        node: int,
        piece: _Piece,
        answer: asyncio.Task[memoryview],
        fetched: Callable[[int], None] | None,
        ending: deque[asyncio.Future[None]],
    ) -> None:
        """Wait for a requested piece and write it. After a file's last piece, start syncing the file."""
        _, buffers = unpack(await answer)
        data, name = buffers[0], piece.target.wanted.name
        if len(data) != piece.length:
            raise CorruptData(f"node {node}: {name} has {len(data)} bytes at {piece.offset}, not {piece.length}")
        unsynced = COPY_UNSYNCED_BYTES_BUSY if self._bandwidth.busy else COPY_UNSYNCED_BYTES
        await self._node.world.workers.run(piece.target.write, piece.offset, data, unsynced)
        if fetched is not None:
            fetched(piece.length)
        if piece.offset + piece.length == piece.target.wanted.size:
            ending.append(asyncio.ensure_future(self._node.world.workers.run(piece.target.finish)))
            while len(ending) > (0 if self._bandwidth.busy else COPY_SYNCS_IN_FLIGHT):
                await shielded(ending[0])
                ending.popleft()

    async def end(self, node: int, copy: int, broken: BrokenFile | None = None) -> None:
        """Notify the source that the copy can be released, and report any file that failed its checksum."""
        damaged = () if broken is None else (broken.place, broken.name)
        try:
            await self._node.ask(node, COPY_END, EndOfCopy(copy, damaged), END_MS, Channel.SNAPSHOT)
        except CallerError:  # the source releases the copy by itself after a while
            return
