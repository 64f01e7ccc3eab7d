"""Writes the rejected rows of an import to `FILE.failed`, and their reasons to `FILE.failed.reasons`."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import IO

from iotdb_cluster.cli.import_export.files import InputSource, RefusedRecord

REASONS_SHOWN_MAX = 20


class RejectedRowWriter:
    """Writes an input's rejected rows to a file that can be corrected and imported, and their reasons to another.

    `first_reasons` keeps the first few reasons of this run for the summary.
    """

    def __init__(self, source: InputSource, header: str, *, append: bool) -> None:
        source_folder = () if source.stdin else (source.path.parent,)
        folders = (*source_folder, Path(), Path(tempfile.gettempdir()))
        folder = next((folder for folder in folders if os.access(folder, os.W_OK)), folders[-1])
        self.path = folder / f"{source.file_name}.failed"
        self.reasons_path = folder / f"{source.file_name}.failed.reasons"
        self.first_reasons: list[str] = []
        self._header = header
        self._context = ""
        self._mode = "a" if append else "w"
        self._files: tuple[IO[str], IO[str]] | None = None

    def add(self, refused: list[RefusedRecord]) -> None:
        if not refused:
            return
        if self._files is None:
            self._files = (
                self.path.open(self._mode, newline="", encoding="utf-8"),
                self.reasons_path.open(self._mode, encoding="utf-8"),
            )
            if self._header and not self._files[0].tell():
                self._files[0].write(self._header + "\n")
        for refusal in refused:
            if refusal.context != self._context:
                self._context = refusal.context
                self._files[0].write(refusal.context)
            self._files[0].write(refusal.record + "\n")
        self._files[1].writelines(refusal.reason + "\n" for refusal in refused)
        for file in self._files:
            file.flush()  # before the saved position moves past these rows
        self.first_reasons += [refusal.reason for refusal in refused[: REASONS_SHOWN_MAX - len(self.first_reasons)]]

    def close(self) -> None:
        for file in self._files or ():
            file.close()
