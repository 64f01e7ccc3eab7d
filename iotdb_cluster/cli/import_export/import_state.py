"""Saves the position of an import next to its input, so that the same command can resume it."""

from __future__ import annotations

import hashlib
import json
import os
from dataclasses import asdict, dataclass, field
from pathlib import Path

from iotdb_cluster.cli.import_export.files.batch import ValueCounts


@dataclass(slots=True)
class ImportProgress:
    """The saved progress of one input. All batches before the position `parts` are stored or rejected."""

    parts: int = 0
    rows: int = 0  # rows that were stored completely
    refused: int = 0  # rows with a rejected value
    counts: ValueCounts = field(default_factory=ValueCounts)
    done: bool = False
    refused_lines: int = 0  # a row can span several lines, and a line can have several rows
    load: str = ""  # the text of the record that undoes the import, if it has one

    def add(self, position: int, rows: int, refused: int, counts: ValueCounts) -> None:
        """Add the counts of a finished batch, and advance the resume position past it."""
        self.parts, self.counts = position + 1, self.counts + counts
        self.rows, self.refused = self.rows + rows, self.refused + refused


class ResumeFile:
    """A resume file. Its progress is ignored if it was saved with another `key`."""

    def __init__(self, path: Path, key: str) -> None:
        self._path = path
        self._key = hashlib.sha256(os.fsencode(key)).hexdigest()
        saved = self._read()
        self.is_resumed = saved is not None
        self.progress = saved or ImportProgress()

    def _read(self) -> ImportProgress | None:
        if not self._path.exists():
            return None
        try:
            stored = json.loads(self._path.read_text())
            if stored["key"] != self._key:
                return None
            return ImportProgress(**stored["progress"] | {"counts": ValueCounts(**stored["progress"]["counts"])})
        except ValueError, KeyError, TypeError:  # not a resume file, or truncated by a power failure
            return None

    def start_over(self) -> None:
        self.is_resumed = False
        self.progress = ImportProgress()

    def save(self) -> None:
        temporary_path = self._path.with_name(self._path.name + ".new")
        temporary_path.write_text(json.dumps({"key": self._key, "progress": asdict(self.progress)}))
        os.replace(temporary_path, self._path)

    def remove(self) -> None:
        self._path.unlink(missing_ok=True)


def state_path(source: Path, directory: Path | None) -> Path:
    """Return the path of a source's resume file: next to the source, or in `directory` if given."""
    if directory is None:
        return source.with_name(f".{source.name}.import-state")
    directory.mkdir(parents=True, exist_ok=True)
    return directory / f"{hashlib.sha256(str(source.resolve()).encode()).hexdigest()[:8]}-{source.name}.import-state"
