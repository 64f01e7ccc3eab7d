"""The locations of repositories, and the object stores behind them."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from typing import Any, NamedTuple, Protocol

from iotdb_cluster.backup.capture import PIECE_BYTES
from iotdb_cluster.backup.mounts import backup_files
from iotdb_cluster.backup.outside import outside_store
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.runtime.world import World, make_durable_directories, replace_file

FORMAT_FILE = "format"
OBJECTS = "objects"
OBJECT_NAME = re.compile(r"[0-9a-f]{64}-([0-9]+)(\.[0-9a-f]+\.tmp)?")  # the SHA-256, and the generation
LOCATION_CHARS_MAX = 800  # an S3 key has at most 1,024 bytes
OUTAGE_S_MAX = 480  # per request of a job
_SUBFOLDER = re.compile(r"[0-9a-f]{2}")
_S3_LOCATION = re.compile(r"s3://([\w.-]{3,255})(?:/([^?#@]*))?", re.ASCII)


class ObjectStore(Protocol):
    """Named objects in folders. A change is atomic, durable and visible to all readers when its method returns.

    All methods block and raise OSError. Only `get` fails for a missing object, with FileNotFoundError.
    `listing` yields each object's name, its size, and whether it is archived, so that it cannot be read at once.
    In the folder `OBJECTS`, a name may begin with a subfolder.
    """

    def get(self, folder: str, name: str) -> bytes: ...
    def put(self, folder: str, name: str, data: bytes) -> None: ...
    def durable_size(self, folder: str, name: str) -> int | None: ...
    def names(self, folder: str) -> Iterator[str]: ...
    def listing(self, folder: str) -> Iterator[tuple[str, int, bool]]: ...
    def delete(self, folder: str, name: str) -> None: ...


class RetryPolicy(NamedTuple):
    """How long a request waits for a remote store that is unavailable, and a function that receives the reason."""

    seconds: float = OUTAGE_S_MAX
    on_outage: Callable[[str], None] = lambda _: None


def parse_location(text: str) -> str:
    """Return the canonical form of a repository's location. The error omits the text, which may contain a secret."""
    if text.isprintable() and len(text) <= LOCATION_CHARS_MAX:
        if text.startswith("/") and text.strip("/"):
            return posixpath.normpath(text)
        if match := _S3_LOCATION.fullmatch(text):
            return "/".join([f"s3://{match[1]}", *filter(None, (match[2] or "").split("/"))])
    raise CallerError(
        Status.ILLEGAL_PARAMETER,
        "a repository is the absolute path of a directory on the node, or s3://bucket/prefix without credentials",
    )


def redact_location(text: str) -> str:
    """Return a location for the log. An invalid URL may contain credentials, so it is replaced."""
    return "(invalid URL)" if "://" in text and not _S3_LOCATION.fullmatch(text) else text


def is_shared(location: str) -> bool:
    """Return whether a location means the same store on every node. A directory may exist on one node only."""
    return location.startswith("s3://")


def open_store(world: World, location: str, retries: RetryPolicy) -> ObjectStore:
    """Open the store at a canonical location. Blocks. Its calls are abandoned if they hang."""
    return outside_store(partial(_open_store, world, location, retries), location, partial(_slow_bytes, location))


def _slow_bytes(location: str, method: str, *arguments: Any) -> int:
    """Return how much a call may have to transfer over a slow connection."""
    if not is_shared(location):
        return 0
    if method == "put":
        return len(arguments[-1])
    return PIECE_BYTES if method == "get" and arguments[0] == OBJECTS else 0


def _open_store(world: World, location: str, retries: RetryPolicy) -> ObjectStore:
    if not is_shared(location):
        return DirectoryStore(world, location)
    from iotdb_cluster.runtime.s3 import S3Store  # the library takes time and memory that most nodes can save

    bucket, _, prefix = location.removeprefix("s3://").partition("/")
    return S3Store(bucket, prefix, retries.seconds, retries.on_outage)


class DirectoryStore:
    """An `ObjectStore` in a directory. An interrupted `put` leaves a file `<name>.<random>.tmp`, which is listed.

    A volume that is unmounted looks like an empty directory. Once the store has seen its `FORMAT_FILE`, it therefore
    looks for that again before it reports anything as missing or written.
    """

    def __init__(self, world: World, directory: str) -> None:
        self._files = backup_files(world.files)
        self._random = world.random
        self._directory = directory
        self._has_format = False

    def _check_mounted(self) -> None:
        if self._has_format and not self._files.exists(self._path("", FORMAT_FILE)):
            raise OSError(f"the repository {self._directory} has disappeared: check that its volume is mounted")

    def _path(self, folder: str, name: str) -> str:
        return posixpath.join(self._directory, folder, name)

    def get(self, folder: str, name: str) -> bytes:
        try:
            with closing(self._files.open_read_only(self._path(folder, name))) as file:
                self._has_format |= (folder, name) == ("", FORMAT_FILE)
                return file.read(0, file.size())
        except FileNotFoundError:
            self._check_mounted()
            raise

    def put(self, folder: str, name: str, data: bytes) -> None:
        path, temporary = self._path(folder, name), f"{name}.{self._random.getrandbits(64):x}.tmp"
        self._check_mounted()
        make_durable_directories(self._files, posixpath.dirname(path))
        try:
            replace_file(self._files, path, data, self._path(folder, temporary))
        except OSError:
            self.delete(folder, temporary)  # on a full disk, a prune needs this space for its lock
            raise
        self._has_format |= (folder, name) == ("", FORMAT_FILE)
        self._check_mounted()

    def durable_size(self, folder: str, name: str) -> int | None:
        path = self._path(folder, name)
        try:
            with closing(self._files.open_read_only(path)) as file:
                self._files.sync_directory(posixpath.dirname(path))  # its writer may have died right after the rename
                return file.size()
        except FileNotFoundError:
            self._check_mounted()
            return None

    def _list(self, path: str) -> list[str]:
        if not (names := self._files.list(path)):
            self._check_mounted()
        return names

    def names(self, folder: str) -> Iterator[str]:
        path = f"{self._directory}/{folder}"
        for name in self._list(path):
            if folder != OBJECTS or OBJECT_NAME.fullmatch(name):
                yield name
            elif _SUBFOLDER.fullmatch(name):  # file servers add files and directories of their own
                yield from (f"{name}/{each}" for each in self._list(f"{path}/{name}") if each.startswith(name))

    def listing(self, folder: str) -> Iterator[tuple[str, int, bool]]:
        # Every backup lists all objects, so this loop avoids context managers and repeated lookups.
        prefix = self._path(folder, "")
        open_read_only = self._files.open_read_only
        for name in self.names(folder):
            try:
                file = open_read_only(prefix + name)
            except FileNotFoundError:  # a prune has deleted it
                self._check_mounted()
                continue
            try:
                size = file.size()
            finally:
                file.close()
            yield name, size, False

    def delete(self, folder: str, name: str) -> None:
        path = self._path(folder, name)
        try:
            self._files.remove(path)
            self._files.sync_directory(posixpath.dirname(path))
        except FileNotFoundError:
            self._check_mounted()
