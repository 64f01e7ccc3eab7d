"""A node's only interface to time, randomness, files, sockets and threads.

A node accesses these only through the `World` that it is given, so the simulation can substitute its own. This module
has the protocols and their real implementation, `real_world`, which only `server` and `cli` create.
"""

from __future__ import annotations

import asyncio
import ctypes
import errno
import fcntl
import gc
import mmap
import os
import posixpath
import random
import resource
import socket
import ssl
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, field
from enum import Enum
from functools import cache, cached_property, partial
from typing import Any, Protocol

from crc32c import crc32c

from iotdb_cluster.common import limits
from iotdb_cluster.common.addresses import HostPort
from iotdb_cluster.common.cache import NoCaches, ProcessCaches
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.runtime import local_peers, names
from iotdb_cluster.runtime.cancellation import InlineWork, SharedWork, WorkSlots
from iotdb_cluster.runtime.channels import Channel, Endpoint, no_channel
from iotdb_cluster.runtime.messengers import Messenger, NoMessenger
from iotdb_cluster.runtime.origins import Origin, find_origin
from iotdb_cluster.runtime.outside_calls import OutsideThreads, call_outside
from iotdb_cluster.runtime.sockets import check_outgoing, unacknowledged_bytes
from iotdb_cluster.runtime.threads import Threads
from iotdb_cluster.runtime.tls import Tls, TlsServer

BACKLOG = 10_240  # connections that wait to be accepted; the kernel caps this at net.core.somaxconn
DIRECT_BYTES_MAX = limits.MIB  # of one read; the rest goes through the cache
_DIRECT = getattr(os, "O_DIRECT", 0)  # macOS lacks it
_ELAPSED = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)  # outside Linux, the fallback also runs during sleep
_GET_FLAGS, _SET_FLAGS, _NO_COPY = 0x80086601, 0x40086602, 0x00800000  # linux/fs.h: FS_IOC_*FLAGS, FS_NOCOW_FL


class Clock(Protocol):
    """A source of monotonic time and wall-clock time.

    `monotonic_ms` and `elapsed_ms` never go back and measure durations; `elapsed_ms` also advances while the machine
    sleeps. `wall_ms` and `wall_ns` return the Unix time that users see.
    """

    def monotonic_ms(self) -> float: ...
    def elapsed_ms(self) -> float: ...
    def wall_ms(self) -> int: ...
    def wall_ns(self) -> int: ...


class File(Protocol):
    """An open file. Methods raise OSError; `read` gives fewer bytes at the end of the file."""

    def read(self, offset: int, length: int) -> bytes: ...
    def write(self, offset: int, data: bytes | bytearray | memoryview) -> None: ...
    def sync(self) -> None: ...
    def size(self) -> int: ...
    def truncate(self, size: int) -> None: ...
    def close(self) -> None: ...
    def read_direct(self, offset: int, length: int) -> bytes:
        """Read without the system's cache where possible, which saves CPU time. No other thread may use the file."""
        ...


class FileSystem(Protocol):
    """A file system. A crash may lose or tear any data that has not been synced.

    A new, renamed or removed name is durable once its directory was synced.
    """

    def open(self, path: str, *, create: bool = False) -> File: ...
    def open_read_only(self, path: str) -> File: ...
    def exists(self, path: str) -> bool: ...
    def list(self, path: str) -> list[str]: ...
    def make_directories(self, path: str) -> None: ...
    def rename(self, source: str, target: str) -> None: ...
    def remove(self, path: str) -> None: ...
    def remove_tree(self, path: str) -> None: ...
    def sync_directory(self, path: str) -> None: ...
    def free_bytes(self, path: str) -> int: ...
    def lock(self, path: str) -> File: ...
    def link(self, source: str, target: str) -> None:
        """Give a file a second name, which must not exist yet. Raises OSError if hard links are not supported."""
        ...

    def device(self, path: str) -> int:
        """Return a number that is equal for paths on the same file system."""
        ...

    def drop_cache(self, path: str) -> None:
        """Evict a file's unmodified pages from the system's cache, if possible, so that reads reach the disk."""
        ...

    def overwrite_in_place(self, path: str) -> None:
        """Disable copy-on-write for new files in a directory, if possible, so that overwrites need no free space."""
        ...


class ListeningServer(Protocol):
    """A listening socket. `port` is the port that was actually bound."""

    @property
    def port(self) -> int: ...
    async def close(self) -> None: ...


class Network(Protocol):
    """A network of stream connections that are served by asyncio protocols. `listen` and `connect` raise OSError."""

    async def listen(
        self, host: str, port: int, factory: Callable[[], asyncio.BaseProtocol], tls: Tls | None = None
    ) -> ListeningServer:
        """Listen on a port. With `tls`, both TLS and plain connections are accepted; see `tls.is_encrypted`."""
        ...

    async def resolve(self, host: str) -> list[str]:
        """Return the IP addresses of a host, independently of any other lookup. Raises LookupFailed."""
        ...

    async def connect(
        self,
        host: str,
        port: int,
        factory: Callable[[], asyncio.BaseProtocol],
        timeout_ms: float,
        tls: ssl.SSLContext | None = None,
        server_name: str | None = None,
    ) -> tuple[asyncio.BaseTransport, asyncio.BaseProtocol]:
        """Connect to an IP address from `resolve`. With `tls`, `server_name` is the name that was resolved."""
        ...

    def uses_reserved_descriptor(self, transport: asyncio.BaseTransport) -> bool:
        """Return whether an accepted connection uses one of the last file descriptors, reserved for files and peers."""
        ...

    def find_origin(self, peer: HostPort, local: HostPort) -> Origin:
        """Return where an accepted connection comes from. Call it on a worker thread."""
        ...

    def is_own_address(self, host: str) -> bool:
        """Return whether the IP address of a client belongs to this machine."""
        ...

    def is_own_user(self, transport: asyncio.BaseTransport) -> bool:
        """Return whether the other end of a connection is a process of this machine, run by the node's user or root."""
        ...

    def has_unacknowledged_data(self, transport: asyncio.WriteTransport) -> bool:
        """Return whether some data that was written to an open connection may not have reached the other machine."""
        ...


class Pool(Enum):
    """The pools of worker threads, by purpose. Only ENGINE threads wait for another pool."""

    UPKEEP = "upkeep"  # background work: flushes, compaction, copies
    SHORT = "short"  # packing, decoding, small reads
    LONG = "long"  # queries and digests, which may take minutes and have interruption points
    ENGINE = "engine"  # table queries in DuckDB, which releases the GIL; they wait for their input from LONG
    FRAGMENT = "fragment"  # the parts of table queries that data groups run in DuckDB
    LOG = "log"  # the durable log's writes, one after another
    BACKUP = "backup"  # I/O of backups and restores, whose storage may stall
    OUTSIDE = "outside"  # reads of configuration files and certificates, which may be on any mount
    SYNC = "sync"  # syncs of received files, and other brief file access that must not queue behind flushes
    PASSWORD = "password"  # password hashing, which is deliberately slow


class Workers(Protocol):
    """Worker threads for work that would block the event loop for longer than `LOOP_BLOCKED_MS_MAX`."""

    has_threads: bool
    """False if work runs on the event loop, as in the simulation; then it must never wait for the loop."""

    async def run[T](self, work: Callable[..., T], *args: Any, pool: Pool = Pool.UPKEEP) -> T:
        """Run `work` on a thread of `pool` and return its result.

        A cancelled caller waits until running work has ended, because the work uses resources that the caller owns.
        Long work stops at its next interruption point (see `cancellation`), and queued work never starts.
        In the pools BACKUP and OUTSIDE, a `call_outside` that hangs is abandoned.
        """
        ...

    def inline[T](self, work: Callable[[], T]) -> T:
        """Run presumably small work on the event loop and return its result. Raises Abandoned if it takes too long."""
        ...

    def open_tasks(self) -> Mapping[str, int]:
        """Return the number of running and queued jobs, by pool name."""
        ...

    def close(self) -> None: ...


@dataclass(frozen=True)
class World:
    """The environment of a node, real or simulated: its clock, random numbers, files, network and threads."""

    clock: Clock
    random: random.Random
    files: FileSystem
    network: Network
    workers: Workers
    release_memory: Callable[[], None] = lambda: None
    """Return freed memory to the operating system. Takes milliseconds, and may be called on any thread."""
    resident_bytes: Callable[[], int] = lambda: 0
    """Return the resident memory of the process, without pages of files; 0 if it is unknown."""
    usable_bytes: int = 0
    """The memory limit of the control group or the machine; 0 if it is unknown."""
    caches: NoCaches = field(default_factory=NoCaches)
    """The caches of the process, if the node has the process to itself."""
    collect_garbage: Callable[[], object] = lambda: None
    """Free all unreachable reference cycles. No other thread runs meanwhile."""
    open_channel: Callable[[Endpoint], Channel] = no_channel
    """Return a channel from a link to its center. Raises ChannelError."""
    messenger: Messenger = field(default_factory=NoMessenger)
    """Sends messages to the receivers of alerts."""
    time_zone: str = "UTC"
    """The name or offset of the machine's time zone. A simulation does not depend on the machine that runs it."""
    cpu_seconds: Callable[[], float] = lambda: 0.0
    """Return the CPU time that all threads of the process have used."""


async def read_outside[T](workers: Workers, place: str, read: Callable[..., T], *args: Any) -> T:
    """Read files that are not the node's own, such as certificates, on a worker. Raises NoResponse if that hangs."""
    return await workers.run(call_outside, place, read, *args, pool=Pool.OUTSIDE)


def disk_is_full(error: BaseException | None) -> bool:
    """Return whether an error was caused by a full disk, in which case nothing is torn and the write may be retried."""
    while error is not None and not isinstance(error, OSError):
        error = error.__cause__
    return error is not None and error.errno in (errno.ENOSPC, errno.EDQUOT)


def is_file_damage(error: BaseException | None) -> bool:
    """Return whether an error shows that a file is corrupt, missing or on a bad sector, so that a retry fails too."""
    while error is not None and not isinstance(error, OSError | CorruptData):
        error = error.__cause__
    if isinstance(error, OSError):
        return error.errno in (errno.ENOENT, errno.ENOTDIR, errno.EIO, errno.EBADMSG)  # the last is a failed checksum
    return error is not None


# --- files that are written as a whole --------------------------------------------------------------------------------


def read_file(files: FileSystem, path: str) -> bytes:
    """Read a whole file. Raises OSError."""
    with closing(files.open(path)) as file:
        return file.read(0, file.size())


def file_checksum(file: File) -> int:
    """Compute the CRC32C of a whole file, reading it in chunks. Raises OSError."""
    crc = 0
    for offset in range(0, file.size(), limits.MIB):
        crc = crc32c(file.read(offset, limits.MIB), crc)
    return crc


def replace_file(files: FileSystem, path: str, data: bytes, temporary: str = "", *, sync_name: bool = True) -> None:
    """Replace a file atomically: even after a crash, it has either the old or the new content. Raises OSError.

    The data is first written to `temporary`, by default the path plus `.tmp`. Without `sync_name`, the caller must sync
    the directory, which it can do once for many files.
    """
    temporary = temporary or path + ".tmp"
    with closing(files.open(temporary, create=True)) as file:
        file.truncate(0)
        file.write(0, data)
        file.sync()
    files.rename(temporary, path)
    if sync_name:
        files.sync_directory(posixpath.dirname(path) or ".")


def make_durable_directories(files: FileSystem, path: str) -> None:
    """Create a directory and its missing parents, syncing each name in its parent. Raises OSError."""
    missing: list[str] = []
    ancestor = posixpath.normpath(path)
    while not files.exists(ancestor):
        missing.append(ancestor)
        ancestor = posixpath.dirname(ancestor) or "."
    # The deepest existing directory is synced too, because the process may have ended right after creating it. Its
    # ancestors were synced before it was created.
    for directory in (ancestor, *reversed(missing)):
        files.make_directories(directory)
        parent = posixpath.dirname(directory) or "."
        if parent != directory:
            files.sync_directory(parent)


# --- the real implementation ------------------------------------------------------------------------------------------


class _RealClock:
    def monotonic_ms(self) -> float:
        return time.monotonic() * 1000.0

    def elapsed_ms(self) -> float:
        return time.clock_gettime(_ELAPSED) * 1000.0

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def wall_ns(self) -> int:
        return time.time_ns()


class _RealFile:
    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    @cached_property
    def _aligned_buffer(self) -> memoryview:
        return memoryview(mmap.mmap(-1, DIRECT_BYTES_MAX))

    def read_direct(self, offset: int, length: int) -> bytes:
        buffer = self._aligned_buffer[:length]
        flags = fcntl.fcntl(self._descriptor, fcntl.F_GETFL)
        try:
            fcntl.fcntl(self._descriptor, fcntl.F_SETFL, flags | _DIRECT)
            size = os.preadv(self._descriptor, [buffer], offset)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            size = 0  # the file system has no direct I/O, or needs another alignment
        finally:
            fcntl.fcntl(self._descriptor, fcntl.F_SETFL, flags)
        return bytes(buffer[:size]) + self.read(offset + size, length - size)

    def read(self, offset: int, length: int) -> bytes:
        pieces: list[bytes] = []
        while length > 0:
            piece = os.pread(self._descriptor, length, offset)
            if not piece:
                break
            pieces.append(piece)
            offset += len(piece)
            length -= len(piece)
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    def write(self, offset: int, data: bytes | bytearray | memoryview) -> None:
        view = memoryview(data)
        while len(view):
            written = os.pwrite(self._descriptor, view, offset)
            offset += written
            view = view[written:]

    def sync(self) -> None:
        os.fdatasync(self._descriptor)

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def truncate(self, size: int) -> None:
        os.ftruncate(self._descriptor, size)

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class RealFileSystem:
    """The `FileSystem` of the operating system."""

    def open(self, path: str, *, create: bool = False) -> File:
        return _RealFile(os.open(path, os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0), 0o644))

    def open_read_only(self, path: str) -> File:
        return _RealFile(os.open(path, os.O_RDONLY | os.O_CLOEXEC))

    def exists(self, path: str) -> bool:
        return os.path.exists(path)

    def list(self, path: str) -> list[str]:
        """Return the sorted names in a directory, or an empty list if it does not exist."""
        try:
            return sorted(os.listdir(path))
        except FileNotFoundError:
            return []

    def make_directories(self, path: str) -> None:
        os.makedirs(path, exist_ok=True)

    def rename(self, source: str, target: str) -> None:
        os.replace(source, target)

    def link(self, source: str, target: str) -> None:
        os.link(source, target)

    def remove(self, path: str) -> None:
        os.remove(path)

    def remove_tree(self, path: str) -> None:
        for name in self.list(path):
            child = os.path.join(path, name)
            if os.path.isdir(child) and not os.path.islink(child):
                self.remove_tree(child)
            else:
                os.remove(child)
        os.rmdir(path)

    def sync_directory(self, path: str) -> None:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    def free_bytes(self, path: str) -> int:
        space = os.statvfs(path)
        return space.f_bavail * space.f_frsize

    def device(self, path: str) -> int:
        return os.stat(path).st_dev

    def overwrite_in_place(self, path: str) -> None:
        """Set the no-copy-on-write attribute (`chattr +C`) on a directory. On btrfs, its new files inherit it."""
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            flags = bytearray(8)
            fcntl.ioctl(descriptor, _GET_FLAGS, flags)
            new_flags = int.from_bytes(flags[:4], sys.byteorder) | _NO_COPY
            fcntl.ioctl(descriptor, _SET_FLAGS, new_flags.to_bytes(4, sys.byteorder) + bytes(4))
        except OSError:  # the file system has no such attribute
            return
        finally:
            os.close(descriptor)

    def drop_cache(self, path: str) -> None:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            if hasattr(os, "posix_fadvise"):  # macOS lacks it
                os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        finally:
            os.close(descriptor)

    def lock(self, path: str) -> File:
        """Lock a file until it is closed. Raises BlockingIOError if another process holds the lock."""
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(descriptor)
            raise
        return _RealFile(descriptor)


class _RealServer:
    def __init__(self, server: asyncio.Server) -> None:
        self._server = server

    @property
    def port(self) -> int:
        return int(self._server.sockets[0].getsockname()[1])

    async def close(self) -> None:
        self._server.close()


def resolve_listen_address(host: str, port: int) -> tuple[socket.AddressFamily, Any]:
    """Resolve a host to (address family, address) for listening, preferring IPv4. "" means all interfaces."""
    if host:
        host = min(names.resolve_blocking(host, names.OWN_NAME_AGE_S_MAX), key=lambda address: ":" in address)
    candidates = socket.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    family, *_, address = min(candidates, key=lambda candidate: candidate[0] != socket.AF_INET)
    return family, address


def listening_socket(host: str, port: int) -> socket.socket:
    """Create a listening socket whose connections inherit TCP keepalive. The host "" means all interfaces."""
    if not host and socket.has_dualstack_ipv6():
        listener = socket.create_server(("", port), family=socket.AF_INET6, backlog=BACKLOG, dualstack_ipv6=True)
    else:
        family, address = resolve_listen_address(host, port)
        listener = socket.create_server(address, family=family, backlog=BACKLOG)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    listener.setblocking(False)
    return listener


class _RealNetwork:
    def uses_reserved_descriptor(self, transport: asyncio.BaseTransport) -> bool:
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        # The system gives the lowest free number.
        descriptor: int = transport.get_extra_info("socket").fileno()
        return limit != resource.RLIM_INFINITY and descriptor >= limit * limits.CLIENT_DESCRIPTORS_SHARE

    def find_origin(self, peer: HostPort, local: HostPort) -> Origin:
        return find_origin(peer, local)

    def is_own_address(self, host: str) -> bool:
        return local_peers.is_own_address(host)

    def is_own_user(self, transport: asyncio.BaseTransport) -> bool:
        peer, local = transport.get_extra_info("peername"), transport.get_extra_info("sockname")
        return peer is not None and local is not None and local_peers.is_own_user(peer[:2], local[:2])

    def has_unacknowledged_data(self, transport: asyncio.WriteTransport) -> bool:
        if transport.is_closing():
            return False
        if transport.get_write_buffer_size():
            return True
        return unacknowledged_bytes(transport.get_extra_info("socket").fileno()) > 0

    async def listen(
        self, host: str, port: int, factory: Callable[[], asyncio.BaseProtocol], tls: Tls | None = None
    ) -> ListeningServer:
        loop = asyncio.get_running_loop()
        if host:  # `listening_socket` then finds the result, and does not block the loop
            await names.resolve(host, names.OWN_NAME_AGE_S_MAX / 2)
        listener = listening_socket(host, port)
        try:
            if tls is not None:
                return TlsServer(listener, factory, tls, listener.getsockname()[1])
            return _RealServer(await loop.create_server(factory, sock=listener, backlog=BACKLOG))
        except BaseException:
            listener.close()
            raise

    async def resolve(self, host: str) -> list[str]:
        return await names.resolve(host)

    async def connect(
        self,
        host: str,
        port: int,
        factory: Callable[[], asyncio.BaseProtocol],
        timeout_ms: float,
        tls: ssl.SSLContext | None = None,
        server_name: str | None = None,
    ) -> tuple[asyncio.BaseTransport, asyncio.BaseProtocol]:
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                transport, protocol = await loop.create_connection(
                    factory, host, port, ssl=tls, server_hostname=server_name
                )
        except TimeoutError:
            raise OSError(errno.ETIMEDOUT, f"no response from {host}:{port} within {timeout_ms:.0f} ms") from None
        try:
            check_outgoing(transport.get_extra_info("socket"))
        except OSError:
            transport.abort()
            raise
        return transport, protocol


class RealWorkers:
    """The worker thread pools of this process. Threads are started on demand."""

    has_threads = True

    def __init__(self) -> None:
        sizes = {
            Pool.SHORT: limits.SHORT_THREADS,
            Pool.LOG: 1,
            Pool.ENGINE: limits.ENGINE_THREADS,
            Pool.FRAGMENT: limits.FRAGMENT_THREADS,
            Pool.LONG: limits.LONG_THREADS_MAX,
            Pool.UPKEEP: limits.MAINTENANCE_THREADS,
            Pool.SYNC: limits.SYNC_THREADS,
            Pool.PASSWORD: limits.PASSWORD_THREADS,
        }
        outside_sizes = {Pool.BACKUP: limits.BACKUP_THREADS, Pool.OUTSIDE: limits.OUTSIDE_THREADS}
        self._outside = {pool: OutsideThreads(size, pool.value) for pool, size in outside_sizes.items()}
        self._pools = {**{pool: Threads(size, pool.value) for pool, size in sizes.items()}, **self._outside}
        self._first, self._long = WorkSlots(limits.LONG_THREADS_FIRST), WorkSlots(limits.LONG_THREADS_TURNS)

    async def run[T](self, work: Callable[..., T], *args: Any, pool: Pool = Pool.UPKEEP) -> T:
        if pool is Pool.BACKUP or pool is Pool.OUTSIDE:
            return await self._outside[pool].run_watched(partial(work, *args))
        if pool is not Pool.LONG:
            return await self._pools[pool].run(partial(work, *args))
        shared = SharedWork(self._first, self._long, limits.LONG_TURN_MS)
        return await self._pools[pool].run(partial(shared.run, work, *args), shared.abandon)

    def open_tasks(self) -> Mapping[str, int]:
        return {pool.value: threads.open for pool, threads in self._pools.items()}

    def inline[T](self, work: Callable[[], T]) -> T:
        return InlineWork(limits.INLINE_MS_MAX).run(work)

    def close(self) -> None:
        for threads in self._pools.values():
            threads.close()


def _release_memory() -> None:
    """Return freed heap memory to the system. glibc retains the gaps between live blocks, most of it after a flush."""
    with suppress(AttributeError):  # the C library is not glibc
        ctypes.CDLL(None).malloc_trim(0)


@cache
def _memory_statistics(_pid: int) -> int:
    """Open /proc/self/statm once per process, because each extra system call makes the loop wait for the GIL."""
    return os.open("/proc/self/statm", os.O_RDONLY)


def _resident_bytes() -> int:
    try:
        _, resident, shared, *_ = os.pread(_memory_statistics(os.getpid()), 256, 0).split()
    except OSError:  # /proc is not mounted, or no descriptor is free
        return 0
    return (int(resident) - int(shared)) * resource.getpagesize()


def real_world(usable_bytes: int = 0) -> World:
    """Create the `World` of this machine, with cryptographically secure random numbers."""
    parts = _RealClock(), random.SystemRandom(), RealFileSystem(), _RealNetwork(), RealWorkers()
    return World(
        *parts,
        _release_memory,
        _resident_bytes,
        usable_bytes,
        ProcessCaches(),
        gc.collect,
        cpu_seconds=time.process_time,
    )
