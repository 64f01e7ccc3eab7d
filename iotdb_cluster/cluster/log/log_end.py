"""The file `end` in the log directory: a batch that the log is known to have had.

The segments alone cannot show that the newest of them was deleted or replaced by an older version.
"""

from __future__ import annotations

from typing import Final

import msgspec

from iotdb_cluster.cluster.log.evidence_file import EvidenceFile
from iotdb_cluster.runtime.world import FileSystem

END_FILE: Final = "end"


class RecordedEnd(msgspec.Struct, frozen=True):
    """The number of a synced batch of the log."""

    sequence: int


def end_file(files: FileSystem, directory: str) -> EvidenceFile[RecordedEnd]:
    """Return the file that records the end of the log in a directory."""
    return EvidenceFile(files, directory, END_FILE, RecordedEnd)


def describe_lost_end(location: str, last: int, recorded: int) -> str:
    """Return the error message for a log that ends at batch `last`, although it has had batch `recorded`."""
    text = (
        f"{location}: the log ends at batch {last}, but it had reached batch {recorded}: a segment was deleted, is "
        "corrupt, or was replaced by an older version"
    )
    return f"{text}; if its data has no other copy, --accept-loss starts with what is left" if last else text
