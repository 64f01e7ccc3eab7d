"""The file in which a node keeps the progress of its scrubbing across restarts."""

from __future__ import annotations

import logging
from typing import NamedTuple

import msgspec

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.packing import ChecksumEnvelope
from iotdb_cluster.runtime.world import FileSystem, make_durable_directories, read_file, replace_file

logger = logging.getLogger(__name__)

FILE_NAME = "scrub"
_ENVELOPE = ChecksumEnvelope("the progress of scrubbing", b"SCRUB", 1)


class ScrubItem(NamedTuple):
    """Files that are verified together: a shard or, without a database, a group's own metadata. Passes sort them."""

    group: int
    database_id: int = -1
    shard_key: int = 0


LOG_ITEM = ScrubItem(-1)


class ScrubProgress(msgspec.Struct, frozen=True):
    """The state of a node's scrubbing. Times are Unix times, and 0 means never.

    `last_item` is the last one that the running pass has verified, or None between passes. `unrepaired` has a reason
    for each item that is still damaged.
    """

    created_ms: int
    began_ms: int = 0
    completed_ms: int = 0
    last_item: ScrubItem | None = None
    unrepaired: tuple[tuple[ScrubItem, str], ...] = ()
    last_repair: str = ""
    last_repair_ms: int = 0


def load_progress(files: FileSystem, directory: str) -> ScrubProgress | None:
    """Return the stored progress, or None if there is none or it is unreadable, which only costs an extra pass."""
    path = f"{directory}/{FILE_NAME}"
    try:
        return msgspec.json.decode(_ENVELOPE.open(read_file(files, path), path)[1], type=ScrubProgress)
    except FileNotFoundError:
        return None
    except (OSError, CorruptData, msgspec.DecodeError) as error:
        logger.warning("scrubbing restarts from the beginning: %s", error)
        return None


def store_progress(files: FileSystem, directory: str, progress: ScrubProgress) -> None:
    """Store the progress. A failure, as on a full disk, is only logged: a restart then repeats some work."""
    try:
        make_durable_directories(files, directory)
        replace_file(files, f"{directory}/{FILE_NAME}", _ENVELOPE.seal(msgspec.json.encode(progress)))
    except OSError as error:
        logger.warning("cannot store the progress of scrubbing: %s", error)
