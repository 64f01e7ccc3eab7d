"""Manages the directories of a data replica: the live one, and the staging directory for snapshots.

Next to the replica's first directory `B` there may be `B.stage`, which collects the files of an incoming snapshot. Once
every file is verified and synced, it is renamed to `B.<index>` (20 digits). That directory is live as soon as the log
has the `InstallRecord` record of the index; nothing is moved then. Later checkpoints go to the live directory, and the
others are removed.
"""

from __future__ import annotations

import asyncio
import errno
import posixpath
import re
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from functools import partial
from typing import NamedTuple

import crc32c

from iotdb_cluster.common.errors import CorruptData, check
from iotdb_cluster.common.limits import COPY_UNSYNCED_BYTES
from iotdb_cluster.data.checkpoints import newest_index
from iotdb_cluster.runtime.tasks import cancel_and_wait
from iotdb_cluster.runtime.world import File, FileSystem, Pool, Workers, file_checksum, make_durable_directories

JOBS_PER_BATCH = 8  # jobs that a thread runs before it returns to the event loop

_PATH = re.compile(r"(?:units/(?:shared|[0-9]+\.-?[0-9]+\.[0-9]+)/)?[0-9a-z-]+(?:\.[a-z]+)?")
_PART = ".part"
_LINKS_UNSUPPORTED = (errno.EPERM, errno.EACCES, errno.ENOTSUP, errno.ENOSYS, errno.EMLINK, errno.EXDEV, errno.EINVAL)


async def run_syncs(workers: Workers, jobs: Iterable[Callable[[], None]], threads: int) -> None:
    """Run independent jobs on up to `threads` threads. None is still running when this returns or raises."""
    waiting = deque(jobs)
    batch_size = max(1, min(JOBS_PER_BATCH, len(waiting) // threads))

    async def run_batches() -> None:
        while waiting:
            batch = [waiting.popleft() for _ in range(min(batch_size, len(waiting)))]
            await workers.run(_run_all, batch, pool=Pool.SYNC)

    tasks = [asyncio.ensure_future(run_batches()) for _ in range(min(threads, len(waiting)))]
    try:
        await asyncio.gather(*tasks)
    finally:
        await cancel_and_wait(*tasks)


def _run_all(jobs: Iterable[Callable[[], None]]) -> None:
    for job in jobs:
        job()


class SnapshotFile(NamedTuple):
    """A file of a snapshot: its path in the group's directory, size in bytes, CRC32C of its bytes."""

    path: str
    size: int
    crc32c: int


class LocalFiles(NamedTuple):
    """The files of a snapshot that its receiver supplies: paths of verified, durable chunk files, and manifests."""

    links: Mapping[SnapshotFile, str]
    manifests: Mapping[SnapshotFile, bytes]


NO_LOCAL_FILES = LocalFiles({}, {})


def stage_directory(base: str) -> str:
    return f"{base}.stage"


def snapshot_directory(base: str, index: int) -> str:
    return f"{base}.{index:020d}"


def live_directory(files: FileSystem, base: str, compacted_index: int) -> str:
    """Return a replica's live directory, and remove the others. Runs on a worker, and may raise OSError.

    The replica's log begins after `compacted_index`. A snapshot beyond that index was never installed, and becomes the
    staging directory again. One at or below it was either installed or overtaken by the log. In the latter case, the
    directory that it should have replaced has the newer checkpoint.
    """
    parent, name = posixpath.split(base)
    candidates: list[tuple[int, int, str]] = []
    for other in files.list(parent):
        path = f"{parent}/{other}"
        suffix = other.removeprefix(f"{name}.")
        if other == name:
            candidates.append((newest_index(files, path), 0, path))
        elif suffix != other and suffix.isdigit():
            if int(suffix) <= compacted_index:
                candidates.append((newest_index(files, path), int(suffix), path))
            else:
                reopen_stage(files, base, path)
    checkpoint_index, _, live = max(candidates, default=(0, 0, base))
    is_usable = max(checkpoint_index, 1) >= compacted_index  # if not, another may be the one that lost its checkpoint
    for _, _, path in candidates:
        if path != live and is_usable:
            files.remove_tree(path)
    files.sync_directory(parent)
    return live


def reopen_stage(files: FileSystem, base: str, path: str) -> None:
    """Turn an uninstalled snapshot back into the staging directory, so the next transfer can reuse its files."""
    stage = stage_directory(base)
    if files.exists(stage):
        files.remove_tree(path)
    else:
        files.rename(path, stage)
    files.sync_directory(posixpath.dirname(base))


class SnapshotStage:
    """The staging directory in which a replica collects the files of an incoming snapshot.

    The methods block and may raise OSError. Call them on a worker, one at a time.

    Files arrive one after another, each in pieces in order, under a temporary name. Complete files with the right
    checksum are kept, also for a later snapshot that has the same file. Small files and directories are not synced at
    once: the caller can run the jobs of `file_syncs` and `directory_syncs` concurrently, and `finish` runs the rest.
    """

    def __init__(self, files: FileSystem, base: str) -> None:
        self.directory = stage_directory(base)
        self.can_link = True  # until the file system has refused a hard link
        self._files = files
        self._base = base
        self._expected: Sequence[SnapshotFile] = ()
        self._complete: set[SnapshotFile] = set()  # known to be verified
        self._unsynced_files: dict[SnapshotFile, None] = {}  # those of `_complete` that are not synced yet
        self._unsynced_directories: dict[str, None] = {}
        self.unsynced_bytes = 0  # of the files that were completed since the last call of `file_syncs`
        self._current: SnapshotFile | None = None  # the file that is being received
        self._part: File | None = None
        self._offset = 0
        self._crc = 0

    def begin(self, offered: Sequence[SnapshotFile], local: LocalFiles = NO_LOCAL_FILES) -> list[int]:
        """Prepare to receive the offered files. Return how many bytes of each need not be sent.

        Pass `local` to `add_local` next. Raises CorruptData if a path or size is invalid.
        """
        expected = list(dict.fromkeys([*offered, *local.links, *local.manifests]))
        for file in expected:
            if not _PATH.fullmatch(file.path) or file.size <= 0:
                raise CorruptData(f"a snapshot names the file {file.path!r} of {file.size} bytes")
        self._expected = expected
        # Linking a file again costs less than verifying the staged one.
        by_path = {file.path: file for file in expected if file not in local.links}
        if self._current is not None and self._current not in by_path.values():
            self._close_part()
        make_durable_directories(self._files, self.directory)
        for path in self._list_files():
            expected_file = by_path.get(path)
            if expected_file in self._complete:
                continue
            if expected_file is not None and self._is_intact(expected_file):
                self._complete.add(expected_file)
                self._unsynced_files[expected_file] = None  # the bytes may have come from the page cache only
            elif self._current is None or path != self._current.path + _PART:
                self._files.remove(f"{self.directory}/{path}")
        self._complete &= set(by_path.values())
        self._unsynced_files = {file: None for file in self._unsynced_files if file in self._complete}
        shards = sorted({posixpath.dirname(file.path) for file in expected} - {""})
        directories = ["units", *shards]
        self._unsynced_directories = dict.fromkeys(directories)
        for directory in directories:
            self._files.make_directories(f"{self.directory}/{directory}")
        self._remove_other_shards(expected)
        present = self._complete.union(local.links)
        return [file.size if file in present else self._offset if file == self._current else 0 for file in offered]

    def add_local(self, local: LocalFiles) -> None:
        """Stage the files that the replica supplies itself. Chunk files are hard links, and need no space."""
        for file, source in local.links.items():
            try:
                self._files.link(source, f"{self.directory}/{file.path}")
            except OSError as error:
                self.can_link = error.errno not in _LINKS_UNSUPPORTED
                raise
            self._complete.add(file)
        for file, content in local.manifests.items():
            if file == self._current:
                self._close_part()
            if file not in self._complete:
                with closing(self._files.open(f"{self.directory}/{file.path}", create=True)) as manifest:
                    manifest.write(0, content)
                self._complete.add(file)
                self._unsynced_files[file] = None

    @property
    def expected(self) -> Sequence[SnapshotFile]:
        """All files of the snapshot that is being staged."""
        return self._expected

    def _list_files(self) -> list[str]:
        """Return the relative paths of the staged files."""
        paths = [name for name in self._files.list(self.directory) if name != "units"]
        shards = f"{self.directory}/units"
        for shard in self._files.list(shards):
            paths.extend(f"units/{shard}/{name}" for name in self._files.list(f"{shards}/{shard}"))
        existing = set(paths)
        self._complete = {file for file in self._complete if file.path in existing}
        return paths

    def _remove_other_shards(self, expected: Sequence[SnapshotFile]) -> None:
        shards = f"{self.directory}/units"
        needed = {file.path.split("/")[1] for file in expected if "/" in file.path}
        for shard in self._files.list(shards):
            if shard not in needed:
                self._files.remove_tree(f"{shards}/{shard}")

    def _is_intact(self, expected: SnapshotFile) -> bool:
        with closing(self._files.open(f"{self.directory}/{expected.path}")) as file:
            return _matches(file, expected)

    def write(
        self, file_index: int, offset: int, data: bytes | memoryview, unsynced_max: int = COPY_UNSYNCED_BYTES
    ) -> None:
        """Write the next piece of a file, and sync after every `unsynced_max` bytes.

        Raises CorruptData if the piece is out of order or the checksum is wrong.
        """
        file = self._expected[file_index]
        if file in self._complete or offset + len(data) > file.size:
            raise CorruptData(f"{file.path}: the block at offset {offset} was not requested")
        if file != self._current or self._part is None:
            self._close_part()
            if offset == 0:
                self._current, self._part = file, self._files.open(f"{self.directory}/{file.path}{_PART}", create=True)
                self._part.truncate(0)
        if self._part is None or offset != self._offset:
            raise CorruptData(f"{file.path}: received a block for offset {offset}, but {self._offset} bytes are stored")
        self._part.write(offset, data)
        self._offset += len(data)
        self._crc = crc32c.crc32c(data, self._crc)
        if self._offset == file.size:
            if file.size >= unsynced_max:
                self._part.sync()
            self._finish_file(file, is_synced=file.size >= unsynced_max)
        elif self._offset // unsynced_max > offset // unsynced_max:
            self._part.sync()

    def _finish_file(self, file: SnapshotFile, is_synced: bool) -> None:
        if self._crc != file.crc32c:
            self._close_part()
            raise CorruptData(f"{file.path}: {file.size} bytes do not match the checksum {file.crc32c}")
        self._close_part()
        path = f"{self.directory}/{file.path}"
        self._files.rename(path + _PART, path)
        self._complete.add(file)
        if not is_synced:
            self._unsynced_files[file] = None
            self.unsynced_bytes += file.size

    def file_syncs(self) -> list[Callable[[], None]]:
        """Return a job for each complete file that is not synced. This does not block."""
        self.unsynced_bytes = 0
        return [partial(self._sync_file, file) for file in self._unsynced_files]

    def directory_syncs(self) -> list[Callable[[], None]]:
        """Return a job for each directory that is not synced, once all files are complete. This does not block."""
        if len(self._complete) < len(self._expected):
            return []
        return [partial(self._sync_directory, directory) for directory in self._unsynced_directories]

    def _sync_file(self, expected: SnapshotFile) -> None:
        path = f"{self.directory}/{expected.path}"
        try:
            with closing(self._files.open(path)) as file:
                file.sync()
                if not _matches(file, expected):  # the system can forget a write error while no one has the file open
                    raise CorruptData(f"{path} has changed since it was received")
        except OSError, CorruptData:  # a second sync could succeed without writing anything
            self._complete.discard(expected)
            self._files.remove(path)
            raise
        del self._unsynced_files[expected]

    def _sync_directory(self, directory: str) -> None:
        self._files.sync_directory(f"{self.directory}/{directory}")
        del self._unsynced_directories[directory]

    def _close_part(self) -> None:
        if self._part is not None:
            self._part.close()
        self._current = self._part = None
        self._offset = self._crc = 0

    def finish(self, index: int) -> str:
        """Durably rename the complete staging directory to that of snapshot `index`, and return the new path."""
        missing = [file.path for file in self._expected if file not in self._complete]
        if missing or not self._expected:
            raise CorruptData(f"{self.directory}: {len(missing)} files are missing, such as {missing[:3]}")
        check(self._current is None, "%s: a file is not complete", self.directory)
        for sync in (*self.file_syncs(), *self.directory_syncs()):
            sync()
        self._files.sync_directory(self.directory)
        target = snapshot_directory(self._base, index)
        if self._files.exists(target):
            self._files.remove_tree(target)
        self._files.rename(self.directory, target)
        self._files.sync_directory(posixpath.dirname(target))
        self._expected, self._complete = (), set()
        return target

    def abandon(self) -> None:
        """Delete everything that is staged."""
        self._close_part()
        self._expected, self._complete = (), set()
        self._unsynced_files.clear()
        if self._files.exists(self.directory):
            self._files.remove_tree(self.directory)


def _matches(file: File, expected: SnapshotFile) -> bool:
    """Return whether a file has the expected size and checksum."""
    return file.size() == expected.size and file_checksum(file) == expected.crc32c
