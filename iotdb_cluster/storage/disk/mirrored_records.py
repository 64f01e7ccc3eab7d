"""A record file with two copies, for state that many shards depend on. If one is corrupt, the other is used.

Each change is written to the first copy and then to the second. So the second lacks at most the last change, which has
not been reported as durable.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from iotdb_cluster.common.errors import SystemFault
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage.disk.durable import disk_faults
from iotdb_cluster.storage.disk.record_file import RecordDecoder, RecordFile, parsing_records

logger = logging.getLogger(__name__)


class MirroredRecordFile:
    """Two copies of a record file, with the interface of a single `RecordFile`."""

    def __init__(self, files: FileSystem, paths: tuple[str, str], header: bytes) -> None:
        self.paths = paths
        self._files = files
        self._copies = [RecordFile(files, path, header) for path in paths]

    def existing(self) -> list[str]:
        """Return the paths of the copies that exist."""
        return [path for path in self.paths if self._files.exists(path)]

    def load(self, apply: Callable[[dict[str, Any]], None], decode: RecordDecoder) -> None:
        """Apply the records of the more complete copy. Raises SystemFault if there is none or the disk fails."""
        with disk_faults(self.paths[0]):
            existing = self.existing()
        contents: list[list[dict[str, Any]]] = []
        failure: SystemFault | None = None
        for file in self._copies:
            loaded: list[dict[str, Any]] = []
            try:
                if file.path in existing:
                    file.load(loaded.append, decode)
            except SystemFault as error:
                failure = failure or error
                loaded = []
            contents.append(loaded)
        first, second = contents
        records = second if first == second[: len(first)] else first  # the first may have lost its end
        if not records:
            raise failure or SystemFault(f"{self.paths[0]}: is missing")
        if first != second:
            self.close()  # one copy lacks a change, so both must be rewritten
        if failure is not None:
            logger.warning("using the other copy: %s", failure)
        with parsing_records(self.paths[0]):
            for record in records:
                apply(record)

    @property
    def needs_rewrite(self) -> bool:
        """Whether the next change must rewrite both copies, because one is unusable or mostly obsolete."""
        return any(file.needs_rewrite for file in self._copies)

    def append(self, record: bytes) -> None:
        """Append a record durably to both copies."""
        self._change_both(lambda file: file.append(record))

    def rewrite(self, checkpoint: bytes) -> None:
        """Durably replace both copies with a checkpoint."""
        self._change_both(lambda file: file.rewrite(checkpoint))

    def verify(self) -> int:
        """Verify both copies on disk, and return their total size. Raises CorruptData or SystemFault."""
        return sum(file.verify() for file in self._copies)

    def _change_both(self, change: Callable[[RecordFile], None]) -> None:
        try:
            for file in self._copies:
                change(file)
        except SystemFault:
            self.close()  # only one copy may have the change, so both must be rewritten
            raise

    def close(self) -> None:
        for file in self._copies:
            file.close()
