"""A record file that is kept twice, for what many units depend on: if one is damaged, the other serves.

The second gets each change once the first has it. So the second says the same or what was true one change earlier, of
which nobody was told that it is durable.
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
    """The files `paths`, used as one `RecordFile`."""

    def __init__(self, files: FileSystem, paths: tuple[str, str], header: bytes) -> None:
        self.paths = paths
        self._files = files
        self._both = [RecordFile(files, path, header) for path in paths]

    def existing(self) -> list[str]:
        """Those of the paths that there are."""
        return [path for path in self.paths if self._files.exists(path)]

    def load(self, apply: Callable[[dict[str, Any]], None]) -> None:
        """Apply the records of the first file that is whole. SystemFault where neither is, or the disk fails."""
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
                file.close()  # it lacks a change: both are due
        if taken is None:
            raise damage or SystemFault(f"{self.paths[0]}: is missing")
        if damage is not None:
            logger.warning("using the other copy: %s", damage)
        with sound_records(self.paths[0]):
            for record in taken:
                apply(record)

    @property
    def is_due(self) -> bool:
        """See `RecordFile.is_due`."""
        return any(file.is_due for file in self._both)

    def append(self, record: bytes) -> None:
        """See `RecordFile.append`."""
        self._each(lambda file: file.append(record))

    def rewrite(self, checkpoint: bytes) -> None:
        """See `RecordFile.rewrite`."""
        self._each(lambda file: file.rewrite(checkpoint))

    def _each(self, change: Callable[[RecordFile], None]) -> None:
        try:
            for file in self._both:
                change(file)
        except SystemFault:
            self.close()  # one may have the change: both are made anew
            raise

    def close(self) -> None:
        for file in self._both:
            file.close()
