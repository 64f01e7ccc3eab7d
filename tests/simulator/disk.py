"""A disk in memory that loses what was not synced.

File data is kept in pages of 4 KiB. A page has the content that reads see, the content that survives a power cut, and
the writes since its last sync, in order. A power cut leaves each page in any state between the two contents.

A change of a directory entry is durable once the directory is synced. A power cut keeps any subset of the other
changes, but never one without an earlier change that it depends on. A directory is itself an entry of its parent.

Mutating calls are counted, and the power can be cut at a given one. Calls can be made to fail, and the disk can fill
up.
"""

from __future__ import annotations

import errno
import os
import posixpath
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Literal

from iotdb_cluster.common.errors import check
from iotdb_cluster.runtime.world import File
from tests.simulator.loop import NODE_RUN
from tests.simulator.pages import PAGE_BYTES, PERSISTED, Inode

DiskOperation = Literal[
    "read",
    "write",
    "sync",
    "truncate",
    "open",
    "rename",
    "link",
    "remove",
    "make_directories",
    "sync_directory",
    "lock",
]


class PowerCut(BaseException):
    """Raised by disk calls after a power cut. It is not an `Exception`, so that the program cannot handle it."""


@dataclass(slots=True, eq=False)
class _Directory:
    live: dict[str, Inode | _Directory] = field(default_factory=dict)
    durable: dict[str, Inode | _Directory] = field(default_factory=dict)


@dataclass(slots=True, eq=False)
class _NameChange:
    """An atomic change of directory entries: a power cut keeps all of it or none."""

    changes: tuple[tuple[_Directory, str, Inode | _Directory | None], ...]

    def touches(self, other: _NameChange) -> bool:
        entries = {(id(directory), name) for directory, name, _ in self.changes}
        return any((id(directory), name) in entries for directory, name, _ in other.changes)

    def apply_durably(self) -> None:
        for directory, name, node in self.changes:
            if node is None:
                directory.durable.pop(name, None)
            else:
                directory.durable[name] = node


@dataclass(slots=True)
class FaultRule:
    """An injected fault: after `skip` calls of `operation` on paths that contain `path`, the next `times` fail."""

    operation: DiskOperation
    path: str = ""
    error: int = errno.EIO
    times: int = 1
    skip: int = 0


class SimulatedDisk:
    """An in-memory `world.FileSystem` with fault injection. Relative paths start at the root.

    `random` decides what is torn by an injected fault or at `cut_at`. `capacity` is in bytes (None: unlimited).
    `directories` exist durably from the start.
    """

    def __init__(
        self,
        random: Random | None = None,
        *,
        capacity: int | None = None,
        directories: tuple[str, ...] = (),
        trace: Callable[..., None] | None = None,
    ) -> None:
        self.random = random if random is not None else Random(0)
        self.capacity = capacity
        self.copy_on_write = False  # overwriting needs free pages, as on btrfs
        self.calls = 0  # mutating calls so far
        self.reads = 0
        self.open_files = 0
        self.cut_at: int | None = None  # the value of `calls` at which the power is cut
        self.before_change: Callable[[int], None] | None = None  # called with the number of each mutating call
        self.cut_power = True  # if False, `cut_at` kills only the process, and writes stay readable
        self.generation = 0  # counts power cuts and process crashes
        self.powered = True
        self.rules: list[FaultRule] = []
        self.damaged_paths: set[str] = set()  # had a flipped bit, an injected error, or a change from outside a node
        self.on_cut: Callable[[], None] | None = None  # called after the cut at `cut_at`
        self.fault: Callable[[DiskOperation, str], int | None] | None = None  # returns an errno if a call should fail
        self._trace = trace
        self._stops_at_sync = False
        self._root = _Directory()
        self._changes: list[_NameChange] = []
        self._writes = 0
        self._used_pages = 0
        self._locks: dict[str, _SimulatedFile] = {}
        for directory in directories:
            self.make_directories(directory)
        self._commit(self._changes)
        self.calls = 0

    # --- world.FileSystem ---------------------------------------------------------------------------------------------
    def open_read_only(self, path: str) -> File:
        return self.open(path)

    def open(self, path: str, *, create: bool = False) -> File:
        path = _normalize(path)
        directory, name = self._parent(path)
        node = directory.live.get(name)
        if isinstance(node, _Directory):
            raise _os_error(errno.EISDIR, path)
        if node is None:
            if not create:
                raise _os_error(errno.ENOENT, path)
            created = Inode()
            self._mutate("open", path, lambda: self._apply_name_change(_NameChange(((directory, name, created),))))
            node = created
        else:
            self._check_read("open", path)
        return _SimulatedFile(self, node, path)

    def exists(self, path: str) -> bool:
        self._check_read("open", path)
        return self._find(_normalize(path)) is not None

    def list(self, path: str) -> list[str]:
        self._check_read("open", path)
        node = self._find(_normalize(path))
        if node is None:
            return []
        if not isinstance(node, _Directory):
            raise _os_error(errno.ENOTDIR, path)
        return sorted(node.live)

    def make_directories(self, path: str) -> None:
        path = _normalize(path)
        directory = self._root
        for name in path.split("/")[1:] if path != "/" else ():
            node = directory.live.get(name)
            if node is None:
                created = _Directory()
                change = _NameChange(((directory, name, created),))
                self._mutate("make_directories", path, partial(self._apply_name_change, change))
                node = created
            if not isinstance(node, _Directory):
                raise _os_error(errno.EEXIST, path)
            directory = node

    def rename(self, source: str, target: str) -> None:
        source, target = _normalize(source), _normalize(target)
        from_directory, from_name = self._parent(source)
        to_directory, to_name = self._parent(target)
        node = from_directory.live.get(from_name)
        if node is None:
            raise _os_error(errno.ENOENT, source)
        existing = to_directory.live.get(to_name)
        if isinstance(existing, _Directory) and existing is not node:
            if not isinstance(node, _Directory):
                raise _os_error(errno.EISDIR, target)
            if existing.live:
                raise _os_error(errno.ENOTEMPTY, target)
        if (from_directory, from_name) == (to_directory, to_name):
            return
        change = _NameChange(((from_directory, from_name, None), (to_directory, to_name, node)))
        self._mutate("rename", source, lambda: self._apply_name_change(change))

    def link(self, source: str, target: str) -> None:
        node = self._find(_normalize(source))
        directory, name = self._parent(_normalize(target))
        if not isinstance(node, Inode):
            raise _os_error(errno.ENOENT if node is None else errno.EPERM, source)
        if name in directory.live:
            raise _os_error(errno.EEXIST, target)

        def add_name() -> None:
            node.links += 1
            self._apply_name_change(_NameChange(((directory, name, node),)))

        self._mutate("link", target, add_name)

    def remove(self, path: str) -> None:
        path = _normalize(path)
        directory, name = self._parent(path)
        node = directory.live.get(name)
        if node is None:
            raise _os_error(errno.ENOENT, path)
        if isinstance(node, _Directory):
            raise _os_error(errno.EISDIR, path)
        self._mutate("remove", path, lambda: self._apply_name_change(_NameChange(((directory, name, None),))))

    def remove_tree(self, path: str) -> None:
        path = _normalize(path)
        node = self._directory(path)
        for name in sorted(node.live):
            child_path = posixpath.join(path, name)
            if isinstance(node.live[name], _Directory):
                self.remove_tree(child_path)
            else:
                self.remove(child_path)
        directory, name = self._parent(path)
        self._mutate("remove", path, lambda: self._apply_name_change(_NameChange(((directory, name, None),))))

    def sync_directory(self, path: str) -> None:
        path = _normalize(path)
        node = self._directory(path)
        self._mutate("sync_directory", path, lambda: self._sync_directory(node))

    @property
    def used_bytes(self) -> int:
        """The size of all allocated pages, in bytes."""
        return self._used_pages * PAGE_BYTES

    def overwrite_in_place(self, path: str) -> None:
        """Do nothing: only `copy_on_write` decides how this disk overwrites pages."""

    def drop_cache(self, path: str) -> None:
        """Do nothing: a flipped bit is visible to reads at once."""

    def device(self, path: str) -> int:
        """Return the same number for every path: a node has one disk."""
        del path
        return 0

    def free_bytes(self, path: str) -> int:
        self._check_read("open", path)
        if self.capacity is None:
            return 1 << 60
        return max(0, self.capacity - self._used_pages * PAGE_BYTES)

    def lock(self, path: str) -> File:
        path = _normalize(path)
        if path in self._locks:
            raise _os_error(errno.EWOULDBLOCK, path)
        file = self.open(path, create=True)
        check(isinstance(file, _SimulatedFile), "file %s is not a simulated file", file)
        self._locks[path] = file  # type: ignore[assignment]
        return file

    # --- faults -------------------------------------------------------------------------------------------------------
    def inject(
        self, operation: DiskOperation, path: str = "", error: int = errno.EIO, times: int = 1, skip: int = 0
    ) -> None:
        """Make calls fail as `FaultRule` describes. A write or sync that fails may have done part of its work."""
        self.rules.append(FaultRule(operation, path, error, times, skip))

    def power_cut(self, random: Random | None = None) -> None:
        """Simulate a power cut, which keeps a random part of the unsynced data. The disk is usable again at once.

        Files opened before are dead: their calls raise `PowerCut`.
        """
        rng = self.random if random is None else random
        self._trace_event("power cut")
        self._cut_names(rng)
        persisted = rng.choice(PERSISTED)
        until = (
            rng.randint(max(0, self._writes - 20), self._writes) if rng.random() < 0.5 else rng.randint(0, self._writes)
        )
        links_by_inode = Counter(self._inodes(self._root))
        for inode, links in links_by_inode.items():
            inode.links = links
            inode.apply_power_cut(rng, persisted, until, self._writes)
        self._used_pages = sum(len(inode.live) for inode in links_by_inode)
        self._invalidate_handles()

    def power_on(self) -> None:
        """Make the disk usable again after the cut at `cut_at`."""
        self.powered = True

    def process_crash(self) -> None:
        """Simulate a process crash: open files become invalid, and written data stays readable but unsynced."""
        self._trace_event("process crash")
        self._invalidate_handles()

    def run_until_sync(self, work: Callable[[], object]) -> None:
        """Run `work` of a process that is about to crash. Its first sync and all later calls have no effect."""
        self.cut_at = None
        self._stops_at_sync = True
        with suppress(PowerCut, Exception):  # the process does not live to see the outcome
            work()
        self._stops_at_sync = False
        self.powered = True

    def mount(self) -> DiskMount:
        """Return a view of this disk whose calls raise `PowerCut` after the next power cut or process crash."""
        return DiskMount(self)

    def flip(self, path: str, offset: int, bit: int = 0) -> None:
        """Flip one bit of a file, in both its readable and its durable content."""
        inode = self._find(_normalize(path))
        check(isinstance(inode, Inode) and 0 <= offset < inode.size, "%s has no byte %d", path, offset)
        if isinstance(inode, Inode):
            inode.flip(offset, bit)
            self.damaged_paths.add(path)

    def files(self, path: str) -> Iterator[tuple[str, int]]:
        """Yield (path, size) of all files below a directory, bypassing fault injection."""
        node = self._find(_normalize(path))
        if isinstance(node, _Directory):
            for name in sorted(node.live):
                child_path = posixpath.join(_normalize(path), name)
                child = node.live[name]
                if isinstance(child, _Directory):
                    yield from self.files(child_path)
                else:
                    yield child_path, child.size

    def peek(self, path: str, offset: int, length: int) -> bytes:
        """Read bytes of a file, bypassing fault injection."""
        inode = self._find(_normalize(path))
        check(isinstance(inode, Inode), "%s is not a file", path)
        return inode.read(offset, length) if isinstance(inode, Inode) else b""

    # --- internals: directory entries ---------------------------------------------------------------------------------
    def _find(self, path: str) -> Inode | _Directory | None:
        node: Inode | _Directory | None = self._root
        if path == "/":
            return node
        for name in path.split("/")[1:]:
            if not isinstance(node, _Directory):
                return None
            node = node.live.get(name)
        return node

    def _directory(self, path: str) -> _Directory:
        node = self._find(path)
        if not isinstance(node, _Directory):
            raise _os_error(errno.ENOENT if node is None else errno.ENOTDIR, path)
        return node

    def _parent(self, path: str) -> tuple[_Directory, str]:
        head, name = posixpath.split(path)
        directory = self._find(head)
        if not name or directory is None:
            raise _os_error(errno.ENOENT, path)
        if not isinstance(directory, _Directory):
            raise _os_error(errno.ENOTDIR, path)
        return directory, name

    def _apply_name_change(self, change: _NameChange) -> None:
        self._changes.append(change)
        moved = [node for _, _, node in change.changes if node is not None]
        for directory, name, node in change.changes:
            old = directory.live.get(name)
            if isinstance(old, Inode) and old not in moved:
                old.links -= 1
                if not old.links:
                    self._used_pages -= len(old.live)
            if node is None:
                directory.live.pop(name, None)
            else:
                directory.live[name] = node

    def _sync_directory(self, directory: _Directory) -> None:
        """Make a directory's pending changes durable, together with the earlier changes that they depend on."""
        changes = [change for change in self._changes if any(parent is directory for parent, _, _ in change.changes)]
        self._commit(changes)

    def _commit(self, changes: Sequence[_NameChange]) -> None:
        chosen: set[int] = {id(change) for change in changes}
        for index in range(len(self._changes) - 1, -1, -1):
            change = self._changes[index]
            if id(change) in chosen:
                chosen.update(id(older) for older in self._changes[:index] if older.touches(change))
        for change in self._changes:
            if id(change) in chosen:
                change.apply_durably()
        self._changes = [change for change in self._changes if id(change) not in chosen]

    def _cut_names(self, rng: Random) -> None:
        """Keep a random, dependency-closed subset of the pending directory changes, and discard the rest."""
        share = rng.choice((0.0, 0.5, 1.0))
        kept: list[_NameChange] = []
        dropped: list[_NameChange] = []
        for change in self._changes:
            if rng.random() < share and not any(older.touches(change) for older in dropped):
                kept.append(change)
            else:
                dropped.append(change)
        for change in kept:
            change.apply_durably()
        self._changes = []
        directories = [self._root]
        while directories:
            directory = directories.pop()
            directory.live = dict(directory.durable)
            directories.extend(node for node in directory.live.values() if isinstance(node, _Directory))

    def _inodes(self, directory: _Directory) -> Iterator[Inode]:
        for name in sorted(directory.live):
            node = directory.live[name]
            if isinstance(node, _Directory):
                yield from self._inodes(node)
            else:
                yield node

    # --- internals: file data -----------------------------------------------------------------------------------------
    def read_data(self, inode: Inode, path: str, offset: int, length: int) -> bytes:
        self._check_read("read", path)
        self.reads += 1
        return inode.read(offset, length)

    def write_data(self, inode: Inode, path: str, offset: int, data: bytes | bytearray | memoryview) -> None:
        view = memoryview(data).cast("B")

        def torn() -> None:
            self._store(inode, offset, view[: self.random.randint(0, len(view))])

        self._mutate("write", path, lambda: self._write_within_capacity(inode, path, offset, view), torn)

    def _write_within_capacity(self, inode: Inode, path: str, offset: int, view: memoryview) -> None:
        if self.capacity is not None and inode.links:
            free = self.capacity // PAGE_BYTES - self._used_pages
            number = offset // PAGE_BYTES
            while number * PAGE_BYTES < offset + len(view):
                if number not in inode.live or self.copy_on_write:
                    free -= 1
                if free < 0:
                    self._store(inode, offset, view[: max(0, number * PAGE_BYTES - offset)])
                    raise _os_error(errno.ENOSPC, path)
                number += 1
        self._store(inode, offset, view)

    def _store(self, inode: Inode, offset: int, view: memoryview) -> None:
        self._writes += 1
        before = len(inode.live)
        inode.write(self._writes, offset, view)
        if inode.links:
            self._used_pages += len(inode.live) - before

    def truncate_data(self, inode: Inode, path: str, size: int) -> None:
        self._mutate("truncate", path, lambda: self._truncate(inode, size))

    def _truncate(self, inode: Inode, size: int) -> None:
        self._writes += 1
        before = len(inode.live)
        inode.truncate(self._writes, size)
        if inode.links:
            self._used_pages += len(inode.live) - before

    def sync_data(self, inode: Inode, path: str) -> None:
        self._mutate("sync", path, inode.sync, lambda: inode.fail_sync(self.random))

    # --- internals: counting and failing calls ------------------------------------------------------------------------
    def _invalidate_handles(self) -> None:
        self.generation += 1
        self.open_files = 0
        self._locks.clear()

    def release_lock(self, file: _SimulatedFile) -> None:
        if self._locks.get(file.path) is file:
            del self._locks[file.path]

    def _trace_event(self, *event: object) -> None:
        if self._trace is not None:
            self._trace("disk", *event)

    def _injected_errno(self, operation: DiskOperation, path: str) -> int | None:
        for rule in self.rules:
            if rule.operation == operation and rule.path in path and rule.times > 0:
                if rule.skip > 0:
                    rule.skip -= 1
                    continue
                rule.times -= 1
                return rule.error
        return self.fault(operation, path) if self.fault is not None else None

    def _check_read(self, operation: DiskOperation, path: str) -> None:
        """Raise if a read-only call must fail, because the power is off or a fault is injected."""
        if not self.powered:
            raise PowerCut
        number = self._injected_errno(operation, path)
        if number is not None:
            self._trace_event(operation, path, "fails", number)
            self.damaged_paths.add(path)
            raise _os_error(number, path)

    def _mutate(
        self,
        operation: DiskOperation,
        path: str,
        work: Callable[[], None],
        partial_work: Callable[[], None] | None = None,
    ) -> None:
        """Count and run a mutating call. If a fault interrupts it, `partial_work` does a part of its work."""
        if self._stops_at_sync and operation in ("sync", "sync_directory"):
            self.powered = False
        if not self.powered:
            raise PowerCut
        if NODE_RUN.get() is None:
            self.damaged_paths.add(path)
        self.calls += 1
        self._trace_event(operation, path, self.calls)
        if self.before_change is not None:
            self.before_change(self.calls)
        if self.cut_at is not None and self.calls >= self.cut_at:
            # The interrupted call may have done none, some or all of its work.
            done = self.random.choice(("none", "part", "all"))
            if done == "all":
                work()
            elif done == "part" and partial_work is not None:
                partial_work()
            self.cut_at = None
            self.powered = False
            if self.cut_power:
                self.power_cut()
            else:
                self.process_crash()
            if self.on_cut is not None:
                self.on_cut()
            raise PowerCut
        number = self._injected_errno(operation, path)
        if number is not None:
            self._trace_event(operation, path, "fails", number)
            self.damaged_paths.add(path)
            if partial_work is not None:
                partial_work()
            raise _os_error(number, path)
        work()


def _os_error(number: int, path: str) -> OSError:
    """Return the error for an errno. `OSError` itself chooses the subclass, such as FileNotFoundError."""
    return OSError(number, os.strerror(number), path)


def _normalize(path: str) -> str:
    normal = posixpath.normpath("/" + path)
    return normal[1:] if normal.startswith("//") else normal


class _SimulatedFile:
    """An open file of a `SimulatedDisk`; implements `world.File`."""

    __slots__ = ("_closed", "_disk", "_generation", "_inode", "path")

    def __init__(self, disk: SimulatedDisk, inode: Inode, path: str) -> None:
        self._disk = disk
        self._inode = inode
        self._generation = disk.generation
        self._closed = False
        self.path = path
        disk.open_files += 1

    def _check_open(self) -> None:
        if self._generation != self._disk.generation or not self._disk.powered:
            raise PowerCut
        if self._closed:
            raise _os_error(errno.EBADF, self.path)

    def read(self, offset: int, length: int) -> bytes:
        self._check_open()
        return self._disk.read_data(self._inode, self.path, offset, length)

    def read_direct(self, offset: int, length: int) -> bytes:
        return self.read(offset, length)

    def write(self, offset: int, data: bytes | bytearray | memoryview) -> None:
        self._check_open()
        self._disk.write_data(self._inode, self.path, offset, data)

    def sync(self) -> None:
        self._check_open()
        self._disk.sync_data(self._inode, self.path)

    def size(self) -> int:
        self._check_open()
        return self._inode.size

    def truncate(self, size: int) -> None:
        self._check_open()
        self._disk.truncate_data(self._inode, self.path, size)

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            if self._generation == self._disk.generation:
                self._disk.open_files -= 1
                self._disk.release_lock(self)


class DiskMount:
    """A disk as one run of a program sees it: once that run has crashed, all of its calls raise `PowerCut`."""

    def __init__(self, disk: SimulatedDisk) -> None:
        self._disk = disk
        self._generation = disk.generation

    def _live_disk(self) -> SimulatedDisk:
        if self._generation != self._disk.generation:
            raise PowerCut
        return self._disk

    def open_read_only(self, path: str) -> File:
        return self.open(path)

    def open(self, path: str, *, create: bool = False) -> File:
        return self._live_disk().open(path, create=create)

    def exists(self, path: str) -> bool:
        return self._live_disk().exists(path)

    def list(self, path: str) -> list[str]:
        return self._live_disk().list(path)

    def make_directories(self, path: str) -> None:
        self._live_disk().make_directories(path)

    def rename(self, source: str, target: str) -> None:
        self._live_disk().rename(source, target)

    def link(self, source: str, target: str) -> None:
        self._live_disk().link(source, target)

    def remove(self, path: str) -> None:
        self._live_disk().remove(path)

    def remove_tree(self, path: str) -> None:
        self._live_disk().remove_tree(path)

    def sync_directory(self, path: str) -> None:
        self._live_disk().sync_directory(path)

    def free_bytes(self, path: str) -> int:
        return self._live_disk().free_bytes(path)

    def device(self, path: str) -> int:
        return self._live_disk().device(path)

    def overwrite_in_place(self, path: str) -> None:
        self._live_disk().overwrite_in_place(path)

    def drop_cache(self, path: str) -> None:
        self._live_disk().drop_cache(path)

    def lock(self, path: str) -> File:
        return self._live_disk().lock(path)
