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
from iotdb_cluster.storage.durable import disk_faults
from iotdb_cluster.storage.record_file import RecordFile, sound_records

logger = logging.getLogger(__name__)


class TwinRecords:
    """Two copies of a record file, with the interface of a single `RecordFile`."""

    def __init__(self, files: FileSystem, paths: tuple[str, str], header: bytes) -> None:
        self.paths = paths
        self._files = files
        self._both = [RecordFile(files, path, header) for path in paths]

    def existing(self) -> list[str]:
        """Return the paths of the copies that exist."""
        return [path for path in self.paths if self._files.exists(path)]

    def load(self, apply: Callable[[dict[str, Any]], None]) -> None:
        """Apply the records of the first intact copy. Raises SystemFault if there is none or the disk fails."""
        with disk_faults(self.paths[0]):
            there = self.existing()
        taken: list[dict[str, Any]] | None = None
        damage: SystemFault | None = None
        for file in self._both:
            found: list[dict[str, Any]] = []
            try:
                if file.path in there:
                    file.load(found.append)
            except SystemFault as error:
                damage = damage or error
                continue
            if taken is None and found:
                taken = found
            elif found != taken:
                file.close()  # it lacks a change, so both copies must be rewritten
        if taken is None:
            raise damage or SystemFault(f"{self.paths[0]}: is missing")
        if damage is not None:
            logger.warning("using the other copy: %s", damage)
        with sound_records(self.paths[0]):
            for record in taken:
                apply(record)

    @property
    def is_due(self) -> bool:
        """Whether the next change must rewrite both copies, because one is unusable or mostly obsolete."""
        return any(file.is_due for file in self._both)

    def append(self, record: bytes) -> None:
        """Append a record durably to both copies."""
        self._each(lambda file: file.append(record))

    def rewrite(self, checkpoint: bytes) -> None:
        """Durably replace both copies with a checkpoint."""
        self._each(lambda file: file.rewrite(checkpoint))

    def _each(self, change: Callable[[RecordFile], None]) -> None:
        try:
            for file in self._both:
                change(file)
        except SystemFault:
            self.close()  # only one copy may have the change, so both must be rewritten
            raise

    def close(self) -> None:
        for file in self._both:
            file.close()
