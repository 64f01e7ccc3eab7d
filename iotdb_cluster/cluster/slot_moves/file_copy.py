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
from contextlib import closing
from dataclasses import dataclass
from typing import NamedTuple

import crc32c
from msgspec.structs import replace

from iotdb_cluster.cluster.multiraft import Channel
from iotdb_cluster.cluster.replicas import (
    Bandwidth,
    NodeContext,
    SpaceClaim,
    SuspectSource,
    read_source,
    run_syncs,
    verify_source,
)
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import COPY_END, COPY_PIECE, EndOfCopy, FileListing, FileRangeRequest
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.limits import (
    COPY_CALLS_IN_FLIGHT,
    COPY_FILE_BYTES_MIN,
    COPY_PIECES_IN_FLIGHT,
    SNAPSHOT_PIECE_BYTES,
)
from iotdb_cluster.common.packing import pack, unpack
from iotdb_cluster.data.copies import CopiedFile
from iotdb_cluster.runtime.maintenance import MaintenanceJob
from iotdb_cluster.runtime.tasks import cancel_and_wait, shielded
from iotdb_cluster.runtime.world import File, Pool, World
from iotdb_cluster.storage import PinnedShard, ShardId

logger = logging.getLogger(__name__)

END_TIMEOUT_MS = 2_000
COPY_IDLE_MS_MAX = 60_000  # a copy of which no piece was fetched for this long is released
SWEEP_MS = 300


class ChecksumMismatch(CorruptData):
    """A received file does not match the size or checksum in the source's listing."""

    def __init__(self, shard_index: int, name: str, message: str) -> None:
        super().__init__(message)
        self.shard_index, self.name = shard_index, name


class ListedFile(NamedTuple):
    """A file in the source's listing of a copy. `shard_index` is the position of its shard in the copy, or 0."""

    shard_index: int
    name: str
    size: int
    crc32c: int


def listed_files(listing: FileListing) -> list[ListedFile]:
    return [ListedFile(*file) for file in listing.files]


# --- the source -------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class _OpenCopy:
    """A set of pinned files that another node is fetching. See `CopyServer.share_unlisted`."""

    find_file: Callable[[int, str], CopiedFile | None]
    release: Callable[[], None]
    idle_ms_max: float
    used_ms: float


class CopyServer:
    """Serves pinned files to the nodes that are copying them."""

    def __init__(self, node: NodeContext, bandwidth: Bandwidth) -> None:
        self._node = node
        self._world = node.world
        self._bandwidth = bandwidth
        self._copies: dict[int, _OpenCopy] = {}
        # Start at a random number, so that a request for a copy of the previous process cannot refer to a new one.
        self._next_id = 1 + node.world.random.getrandbits(62)
        node.runner.add(MaintenanceJob("abandoned_copies", self._release_abandoned, SWEEP_MS, share=0.1))
        node.calls.serve(COPY_PIECE, self._handle_piece)
        node.calls.serve(COPY_END, self._handle_end)

    def share(
        self,
        files: Sequence[tuple[int, CopiedFile]],
        release: Callable[[], None],
        idle_ms_max: float = COPY_IDLE_MS_MAX,
    ) -> FileListing:
        """Offer pinned files, given as (shard index, file), to another node. Return the listing to send to it.

        The files are released when that node ends the copy, or has fetched nothing for `idle_ms_max`. If it reports a
        file that did not match the listing, or a file cannot be read, `verify_source` checks it.
        """
        by_name = {(shard_index, file.path): file for shard_index, file in files}
        copy_id = self.share_unlisted(lambda shard_index, name: by_name.get((shard_index, name)), release, idle_ms_max)
        return FileListing(
            copy=copy_id, files=[(shard_index, file.path, file.size, file.crc32c) for shard_index, file in files]
        )

    def share_unlisted(
        self, find_file: Callable[[int, str], CopiedFile | None], release: Callable[[], None], idle_ms_max: float
    ) -> int:
        """Offer pinned files like `share`, and return the copy's id. `find_file(index, name)` runs on a worker."""
        copy_id, self._next_id = self._next_id, self._next_id + 1
        self._copies[copy_id] = _OpenCopy(find_file, release, idle_ms_max, self._world.clock.monotonic_ms())
        return copy_id

    def renew(self, copy_id: int) -> None:
        """Record that a copy is in use. Raises CallerError if it has been released."""
        self._find(copy_id)

    def share_shards(self, shards: Sequence[tuple[ShardId, PinnedShard]]) -> FileListing:
        """Offer pinned shards to another node. Return the listing, which has their manifests as buffers."""

        def release() -> None:
            for _, pinned in shards:
                pinned.release()

        files = [
            (shard_index, CopiedFile(file.name, file.bytes, file.crc32c, source=file.path))
            for shard_index, (_, pinned) in enumerate(shards)
            for file in pinned.files
        ]
        listing = self.share(files, release)
        return replace(listing, buffers=[pinned.manifest for _, pinned in shards])

    async def _release_abandoned(self) -> None:
        """Release abandoned copies, whose pinned files would otherwise fill the disk."""
        now = self._world.clock.monotonic_ms()
        for copy_id, open_copy in list(self._copies.items()):
            if now - open_copy.used_ms > open_copy.idle_ms_max:
                logger.info("copy %d was abandoned and has been released", copy_id)
                self._release(copy_id)

    def _find(self, copy: int) -> _OpenCopy:
        open_copy = self._copies.get(copy)
        if open_copy is None:
            raise CallerError(Status.PARTITION_NOT_READY, "the copy was released: start again")
        open_copy.used_ms = self._world.clock.monotonic_ms()
        return open_copy

    async def _handle_piece(self, request: FileRangeRequest, _: Deadline) -> bytes:
        open_copy = self._find(request.copy)
        length = min(request.length, SNAPSHOT_PIECE_BYTES)
        if not request.urgent:
            await self._bandwidth.sending.wait(max(length, COPY_FILE_BYTES_MIN), self._bandwidth.bytes_per_s)
        self._find(request.copy)  # the copy may have been released in the meantime
        try:
            return await self._world.workers.run(self._read, open_copy, request, length)
        except SuspectSource as error:
            await verify_source(self._node, error.path)
            raise CallerError(error.code, f"node {self._node.id}: {error.message}") from None

    def _read(self, open_copy: _OpenCopy, request: FileRangeRequest, length: int) -> bytes:
        if (file := open_copy.find_file(request.directory_index, request.file)) is None:
            raise CallerError(Status.ILLEGAL_PARAMETER, f"the copy has no file {request.file!r}")
        return pack(None, [read_source(self._world.files, file, request.offset, length)])

    async def _handle_end(self, request: EndOfCopy, _: Deadline) -> None:
        open_copy = self._find(request.copy)
        del self._copies[request.copy]
        file = None
        try:
            if request.corrupt:
                shard_index, name = request.corrupt
                file = await self._world.workers.run(open_copy.find_file, int(shard_index), str(name), pool=Pool.SHORT)
        finally:
            open_copy.release()
        if file is not None:
            await verify_source(self._node, file.source)

    def _release(self, copy_id: int) -> None:
        self._copies.pop(copy_id).release()

    def close(self) -> None:
        for copy_id in list(self._copies):
            self._release(copy_id)


# --- the fetching node ------------------------------------------------------------------------------------------------


class _IncomingFile:
    """A file being received, under a temporary name until it is complete and durable. Its methods block."""

    def __init__(self, world: World, listed: ListedFile, path: str, claim: SpaceClaim) -> None:
        self.listed = listed
        self._claim = claim
        self._files = world.files
        self._path = path
        self._file: File | None = None
        self._crc = 0
        self.unsynced_bytes = 0

    def remove_leftover(self) -> None:
        """Free the space of an earlier attempt to receive this file."""
        if self._files.exists(f"{self._path}.part"):
            self._files.remove(f"{self._path}.part")

    def write(self, offset: int, data: memoryview, unsynced_max: int) -> None:
        """Write the next received piece of the file.

        At most `unsynced_max` bytes are left for the final sync: a large sync would delay the logs on the same disk.
        """
        self._claim.check(len(data))
        if self._file is None:
            self._file = self._files.open(f"{self._path}.part", create=True)
            self._file.truncate(0)
        self._file.write(offset, data)
        self._claim.consume(len(data))
        self._crc = crc32c.crc32c(data, self._crc)
        self.unsynced_bytes += len(data)
        if self.unsynced_bytes >= unsynced_max:
            self._file.sync()
            self.unsynced_bytes = 0

    def finish(self) -> None:
        """Sync the complete file and give it its final name. Raises ChecksumMismatch if it is corrupt."""
        if self._file is None:
            return
        if self._crc != self.listed.crc32c:
            raise ChecksumMismatch(
                self.listed.shard_index, self.listed.name, f"{self.listed.name} does not match its checksum"
            )
        self._file.sync()
        self.close()
        self._files.rename(f"{self._path}.part", self._path)

    def close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.close()


class _Piece(NamedTuple):
    target: _IncomingFile
    offset: int
    length: int


class FileFetcher:
    """Fetches files from other nodes, within this node's bandwidth limit. The data in flight is limited in bytes."""

    def __init__(self, node: NodeContext, bandwidth: Bandwidth) -> None:
        self._node = node
        self._bandwidth = bandwidth

    async def fetch(
        self,
        node: int,
        copy: int,
        files: Sequence[tuple[ListedFile, str]],
        on_progress: Callable[[int], None] | None = None,
        *,
        urgent: bool = False,
    ) -> None:
        """Fetch each listed file from `node` into its local path. The caller must sync the directories.

        `on_progress(bytes)` is called as pieces arrive. An `urgent` copy ignores the bandwidth limit, because clients
        or an operator are waiting for it. Raises CallerError, such as NoRoom, CorruptData or OSError. A file that does
        not match the listing is reported to `node`, which ends the copy. Incomplete files are left as `<path>.part`.
        """
        world = self._node.world
        with closing(self._node.copy_space.claim()) as claim:
            targets = [_IncomingFile(world, file, path, claim) for file, path in files]

            def prepare() -> None:
                for target in targets:
                    target.remove_leftover()
                claim.require(file.size for file, _ in files)

            if targets:
                await world.workers.run(prepare)
            try:
                await self._fetch_pieces(node, copy, targets, on_progress, urgent)
            except ChecksumMismatch as error:
                await self.end(node, copy, error)
                raise

    async def _fetch_pieces(
        self,
        node: int,
        copy: int,
        targets: Sequence[_IncomingFile],
        on_progress: Callable[[int], None] | None,
        urgent: bool,
    ) -> None:
        in_flight: deque[tuple[_Piece, asyncio.Task[memoryview]]] = deque()
        syncs: deque[tuple[int, asyncio.Future[None]]] = deque()  # the unsynced bytes and the sync of each file
        loop = asyncio.get_running_loop()
        try:
            for piece in self._pieces(targets, urgent):
                # Pieces that have arrived are stored at once, or a paced copy would show no progress until its end.
                while in_flight and (
                    in_flight[0][1].done() or not self._has_room([*(sent for sent, _ in in_flight), piece], urgent)
                ):
                    await self._store_piece(node, *in_flight.popleft(), on_progress, syncs)
                if not urgent:
                    await self._bandwidth.receiving.wait(
                        max(piece.length, COPY_FILE_BYTES_MIN), self._bandwidth.bytes_per_s
                    )
                in_flight.append((piece, loop.create_task(self._request_piece(node, copy, piece, urgent))))
            while in_flight:
                await self._store_piece(node, *in_flight.popleft(), on_progress, syncs)
            while syncs:
                await shielded(syncs[0][1])
                syncs.popleft()
        finally:
            if syncs:  # the workers must not interfere with a later attempt on the same files
                await asyncio.wait([sync for _, sync in syncs])
                for _, sync in syncs:
                    sync.exception()  # marks it as retrieved; the caller gets only the first failure
            await cancel_and_wait(*(task for _, task in in_flight))
            for target in targets:
                target.close()

    def _piece_bytes(self, urgent: bool) -> int:
        return SNAPSHOT_PIECE_BYTES if urgent else self._bandwidth.piece_bytes

    def _has_room(self, pieces: Sequence[_Piece], urgent: bool) -> bool:
        """Return whether these pieces may be in flight together."""
        bytes_max = COPY_PIECES_IN_FLIGHT // (2 if self._bandwidth.busy else 1) * self._piece_bytes(urgent)
        return len(pieces) <= COPY_CALLS_IN_FLIGHT and sum(piece.length for piece in pieces) <= bytes_max

    def _pieces(self, targets: Sequence[_IncomingFile], urgent: bool) -> Iterator[_Piece]:
        for target in targets:
            offset = 0
            while offset < target.listed.size:
                length = min(self._piece_bytes(urgent), target.listed.size - offset)
                yield _Piece(target, offset, length)
                offset += length

    async def _request_piece(self, node: int, copy: int, piece: _Piece, urgent: bool) -> memoryview:
        listed = piece.target.listed
        request = FileRangeRequest(copy, listed.shard_index, listed.name, piece.offset, piece.length, urgent)
        return await self._node.send(node, COPY_PIECE, request, self._bandwidth.piece_timeout_ms, Channel.SNAPSHOT)

    async def _store_piece(
        self,
        node: int,
        piece: _Piece,
        response: asyncio.Task[memoryview],
        on_progress: Callable[[int], None] | None,
        syncs: deque[tuple[int, asyncio.Future[None]]],
    ) -> None:
        """Wait for a requested piece and write it. After a file's last piece, start syncing the file."""
        _, buffers = unpack(await response)
        data, name = buffers[0], piece.target.listed.name
        if len(data) != piece.length:
            text = f"node {node}: {name} has {len(data)} bytes at {piece.offset}, not {piece.length}"
            raise ChecksumMismatch(piece.target.listed.shard_index, name, text)
        await self._node.world.workers.run(piece.target.write, piece.offset, data, self._bandwidth.unsynced_bytes_max)
        if on_progress is not None:
            on_progress(piece.length)
        if piece.offset + piece.length == piece.target.listed.size:
            sync = asyncio.ensure_future(self._node.world.workers.run(piece.target.finish, pool=Pool.SYNC))
            syncs.append((piece.target.unsynced_bytes, sync))
            while len(syncs) > self._bandwidth.syncs_max or (
                sum(size for size, _ in syncs) > self._bandwidth.unsynced_bytes_max
            ):
                await shielded(syncs[0][1])
                syncs.popleft()

    async def run_syncs(self, jobs: Sequence[Callable[[], None]]) -> None:
        """Run jobs that make fetched files durable, as many at a time as the clients' load allows."""
        await run_syncs(self._node.world.workers, jobs, self._bandwidth.syncs_max)

    async def end(self, node: int, copy: int, mismatch: ChecksumMismatch | None = None) -> None:
        """Notify the source that the copy can be released, and report any file that failed its checksum."""
        corrupt = () if mismatch is None else (mismatch.shard_index, mismatch.name)
        try:
            await self._node.send(node, COPY_END, EndOfCopy(copy, corrupt), END_TIMEOUT_MS, Channel.SNAPSHOT)
        except CallerError:  # the source releases the copy by itself after a while
            return
