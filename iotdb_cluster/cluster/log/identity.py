"""A node's identity: its identifier, a random incarnation, and a count of its starts; and advice on lost state.

The log directory holds `identity` (big-endian: "ICID", u8 version (1), u8 flags, u16 promise in ms, u64 identifier, u64
incarnation, u64 start number, u32 CRC32C). Every data directory holds `incarnation` ("ICIN", u8 version (1), three zero
bytes, u64 incarnation, u32 CRC32C). Either all directories have the same incarnation or none has any. The first flag is
set while the data directories are being marked, so that a first start can resume after a crash.
"""

from __future__ import annotations

import logging
import posixpath
import random
import struct
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Final

from crc32c import crc32c

from iotdb_cluster.common.errors import CorruptData, SystemFault, check
from iotdb_cluster.runtime.world import FileSystem, make_durable_directories, read_file, replace_file

logger = logging.getLogger(__name__)

_PAGE: Final = "docs/recovery.md"


VERSION: Final = 1
SKIPPED_STARTS: Final = 1_000  # added to a start number that may have gone back, since request ids must not repeat
_NODE_FILE: Final = "identity"
_MARK_FILE: Final = "incarnation"
_NODE: Final = struct.Struct(">4sBBHQQQ")
_MARK: Final = struct.Struct(">4sBxxxQ")
_MARKING: Final = 1


class MissingDisk(SystemFault):
    """One of a node's directories is empty or belongs to another node, as when a disk is not mounted."""


def replacement_advice(node: int) -> str:
    """Return the advice to replace a node. `node` is 0 if its identifier is unknown."""
    return f"empty this node's directories and replace it: iotdb add --replace {node or 'NODE'}"


def lost_files_advice(node: int) -> str:
    """Return the advice for a node that lacks files, whether or not it has peers."""
    return (
        f"Put back the current files if you have them. Otherwise, if other nodes have the data, "
        f"{replacement_advice(node)}. Without other nodes, restore a backup into a new cluster ({_PAGE})"
    )


def outdated_advice(node: int) -> str:
    """Return the advice for a node whose directories are older than its peers know them to be."""
    return (
        f"It must not start from an older copy or a VM snapshot. Put back its current directories, or "
        f"{replacement_advice(node)}. If no other node has its data, see {_PAGE}"
    )


@contextmanager
def advising_on_lost_files(node: int) -> Iterator[None]:
    """Add the advice for lost files to the message of any CorruptData or MissingDisk that the block raises."""
    try:
        yield
    except MissingDisk as error:
        raise MissingDisk(f"{error}. {lost_files_advice(node)}") from error
    except CorruptData as error:
        raise CorruptData(f"{error}. {lost_files_advice(node)}") from error


@dataclass(frozen=True, slots=True)
class Identity:
    """The persistent identity of a node.

    `identifier` is 0 until the cluster has assigned one, `incarnation` is positive, and `start_number` counts from 1.
    `promise_ms` is the longest lease promise that the node ever gave to a leader (see `multiraft.reads`), because one
    may still be in force after a restart.
    """

    identifier: int
    incarnation: int
    start_number: int
    promise_ms: int = 0


def open_identity(
    files: FileSystem,
    log_directory: str,
    data_directories: Sequence[str],
    random: random.Random,
    promise_ms: int = 0,
    *,
    spare: Identity | None = None,
    skips_starts: bool = False,
) -> Identity:
    """Load the node's identity, or create it on the first start, and durably increment its start number.

    `promise_ms` is the longest lease promise that this process may give. `spare` is a copy that repairs a lost or
    outdated identity file. `skips_starts` says that the node may have had later starts than its directories know.
    Raises MissingDisk if the directories have different incarnations, CorruptData if a file is corrupt, and OSError.
    """
    make_durable_directories(files, log_directory)
    stored = _read_node(files, log_directory) if spare is None else _read_or_repair_node(files, log_directory, spare)
    marks = {directory: _read_or_repair_mark(files, directory, stored) for directory in data_directories}
    if stored is None:
        marked = sorted(directory for directory, mark in marks.items() if mark is not None)
        if marked:
            raise MissingDisk(
                f"{', '.join(marked)} belongs to a node, but the log directory {log_directory} has no identity"
            )
        identity, marking = Identity(0, random.getrandbits(63) | 1, 0), True
        _write_node(files, log_directory, identity, marking)
    else:
        identity, marking = stored
    for directory, mark in marks.items():
        if mark is not None and mark != identity.incarnation:
            raise MissingDisk(
                f"{directory} belongs to incarnation {mark:x} of a node, but the log directory {log_directory} "
                f"belongs to incarnation {identity.incarnation:x}: these directories were mixed up"
            )
        if mark is None and not marking:
            raise MissingDisk(
                f"{directory} lacks the identity marker of this node (incarnation {identity.incarnation:x}) that the "
                f"log directory {log_directory} has: a disk is missing or was swapped"
            )
    if marking:
        for directory in marks:  # even if already marked: an earlier start may have ended before syncing the name
            _write_mark(files, directory, identity.incarnation)
    promise_ms = max(identity.promise_ms, promise_ms)
    if skips_starts and identity.identifier:
        identity = replace(identity, start_number=identity.start_number + SKIPPED_STARTS)
    identity = replace(identity, start_number=identity.start_number + 1, promise_ms=promise_ms)
    _write_node(files, log_directory, identity, False)
    return identity


def read_identity(files: FileSystem, log_directory: str) -> Identity | None:
    """Return the identity stored in a log directory, or None. Changes nothing on disk.

    Raises CorruptData, OSError.
    """
    stored = _read_node(files, log_directory)
    return None if stored is None else stored[0]


def set_identifier(files: FileSystem, log_directory: str, identity: Identity, identifier: int) -> Identity:
    """Durably store the node's identifier, which never changes afterwards."""
    check(identifier > 0, "invalid node id %d", identifier)
    check(
        identity.identifier in (0, identifier),
        "cannot change the node id from %d to %d",
        identity.identifier,
        identifier,
    )
    identity = replace(identity, identifier=identifier)
    _write_node(files, log_directory, identity, False)
    return identity


def _read_fields(files: FileSystem, path: str, layout: struct.Struct, magic: bytes) -> tuple[int, ...] | None:
    """Verify an identity or marker file and return its fields after the version, or None if it does not exist.

    Raises CorruptData or OSError.
    """
    if not files.exists(path):
        return None
    data = read_file(files, path)
    if len(data) != layout.size + 4 or int.from_bytes(data[-4:], "big") != crc32c(data[:-4]):
        raise CorruptData(f"{path} offset 0: the node's identity is corrupt")
    stored_magic, version, *numbers = layout.unpack(data[:-4])
    if stored_magic != magic or version != VERSION:
        raise CorruptData(f"{path} offset 0: unsupported node identity version {version} (supported: {VERSION})")
    return tuple(numbers)


def _read_node(files: FileSystem, directory: str) -> tuple[Identity, bool] | None:
    """Read the identity file. Return (identity, whether data directories are still being marked), or None."""
    numbers = _read_fields(files, posixpath.join(directory, _NODE_FILE), _NODE, b"ICID")
    if numbers is None:
        return None
    flags, promise_ms, identifier, incarnation, start_number = numbers
    return Identity(identifier, incarnation, start_number, promise_ms), bool(flags & _MARKING)


def _read_or_repair_node(files: FileSystem, directory: str, spare: Identity) -> tuple[Identity, bool]:
    """Read the identity file like `_read_node`, but use the spare copy if the file is lost or older."""
    try:
        stored = _read_node(files, directory)
    except CorruptData as error:
        logger.warning("%s", error)
        stored = None
    if stored is not None and (
        stored[0].incarnation != spare.incarnation or stored[0].start_number > spare.start_number
    ):
        return stored
    if stored == (spare, False):
        return stored
    logger.warning("%s is lost or out of date: using its spare copy", posixpath.join(directory, _NODE_FILE))
    return replace(spare, start_number=spare.start_number + SKIPPED_STARTS), False


def _read_or_repair_mark(files: FileSystem, directory: str, stored: tuple[Identity, bool] | None) -> int | None:
    """Read a data directory's marker. Write a lost one again if the directory has replicas, unlike a missing disk."""
    if stored is None or not any(name.startswith("group-") for name in files.list(directory)):
        return _read_mark(files, directory)
    try:
        mark = _read_mark(files, directory)
    except CorruptData as error:
        logger.warning("%s", error)
        mark = None
    if mark is None:
        logger.warning("%s is lost: writing it again", posixpath.join(directory, _MARK_FILE))
        mark = stored[0].incarnation
        _write_mark(files, directory, mark)
    return mark


def _write_node(files: FileSystem, directory: str, identity: Identity, marking: bool) -> None:
    flags = _MARKING if marking else 0
    numbers = identity.promise_ms, identity.identifier, identity.incarnation, identity.start_number
    data = _NODE.pack(b"ICID", VERSION, flags, *numbers)
    replace_file(files, posixpath.join(directory, _NODE_FILE), data + crc32c(data).to_bytes(4, "big"))


def _read_mark(files: FileSystem, directory: str) -> int | None:
    numbers = _read_fields(files, posixpath.join(directory, _MARK_FILE), _MARK, b"ICIN")
    return None if numbers is None else numbers[0]


def _write_mark(files: FileSystem, directory: str, incarnation: int) -> None:
    make_durable_directories(files, directory)
    data = _MARK.pack(b"ICIN", VERSION, incarnation)
    replace_file(files, posixpath.join(directory, _MARK_FILE), data + crc32c(data).to_bytes(4, "big"))
