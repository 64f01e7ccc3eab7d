"""Small checksummed JSON files that record how far a node had come, so that a later start can detect a loss.

A node needs none of them to serve its data. A file that is missing or corrupt detects nothing, and is written again.
"""

from __future__ import annotations

import logging
import posixpath
from typing import Final

import msgspec

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.packing import ChecksumEnvelope
from iotdb_cluster.common.positions import LogPosition
from iotdb_cluster.runtime.world import FileSystem, disk_is_full, read_file, replace_file

logger = logging.getLogger(__name__)

_ENVELOPE: Final = ChecksumEnvelope("the file", b"ICEV", 1)


class EvidenceFile[ContentT]:
    """A file that holds one value of the type `kind`, and is replaced atomically."""

    def __init__(self, files: FileSystem, directory: str, name: str, kind: type[ContentT]) -> None:
        self.path = posixpath.join(directory, name)
        self._files = files
        self._kind = kind
        self._lacks_space = False

    def read(self) -> ContentT | None:
        """Return the stored value, or None if the file is missing or corrupt. Raises OSError."""
        if not self._files.exists(self.path):
            return None
        try:
            return msgspec.json.decode(_ENVELOPE.open(read_file(self._files, self.path))[1], type=self._kind)
        except (CorruptData, msgspec.MsgspecError) as error:
            logger.warning("%s is corrupt and will be written again: %s", self.path, error)
            return None

    def write(self, content: ContentT) -> bool:
        """Durably store a value. Return False if the disk is full, which keeps the old value. Raises OSError."""
        try:
            replace_file(self._files, self.path, _ENVELOPE.seal(msgspec.json.encode(content)))
        except OSError as error:
            if not disk_is_full(error):
                raise
            if not self._lacks_space:
                logger.warning("%s stays out of date until the disk has space: %s", self.path, error)
            self._lacks_space = True
        else:
            self._lacks_space = False
        return not self._lacks_space


def peers_file(files: FileSystem, system_directory: str) -> EvidenceFile[dict[int, LogPosition]]:
    """Return the file with the latest position at which a node has seen each peer, by the peer's id."""
    return EvidenceFile(files, system_directory, "peers", dict[int, LogPosition])
