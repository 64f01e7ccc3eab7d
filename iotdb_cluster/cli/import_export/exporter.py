"""Writes the pages of a result to a file, which gets its final name only when it is complete."""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from typing import IO, Any, cast

from iotdb_cluster.cli.client.connection import ResultPage
from iotdb_cluster.cli.import_export.files.writers import (
    COMPRESSED_SUFFIXES,
    ExportField,
    ExportStyle,
    create_writer,
    wrap_compressor,
)
from iotdb_cluster.cli.private_files import open_derived
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.tables.catalog import Category

_FORMATS_BY_SUFFIX = {".csv": "csv", ".jsonl": "jsonl", ".ndjson": "jsonl", ".json": "jsonl", ".parquet": "parquet"}
_NEUTRAL_SUFFIXES = ("", ".txt", ".dat", ".tmp")


def output_format(requested: str | None, output: Path | None, warn: Callable[[WarningText], None]) -> str:
    """Return the requested format, else that of the file extension, else CSV. Warn of a misleading name."""
    if requested or output is None:
        return requested or "csv"
    suffixes = [suffix for suffix in map(str.lower, output.suffixes) if suffix not in COMPRESSED_SUFFIXES] or [""]
    last = suffixes[-1]
    known = [_FORMATS_BY_SUFFIX[suffix] for suffix in suffixes if suffix in _FORMATS_BY_SUFFIX]
    file_format = known[-1] if known else "csv"
    if last not in (*_FORMATS_BY_SUFFIX, *_NEUTRAL_SUFFIXES):
        text = f"{last} names no format that export writes, so {output} is {file_format.upper()}"
        warn(WarningText(f"{text}; --format selects another."))
    return file_format


@contextmanager
def _open_output(output: Path | None) -> Iterator[IO[bytes]]:
    """Open standard output, or a temporary file that is renamed to `output` when it is complete."""
    if output is None:
        yield sys.stdout.buffer
        sys.stdout.buffer.flush()
        return
    temporary_path = output.with_name(output.name + ".part")
    try:
        # A file that is replaced must not become readable by more users.
        with open(open_derived(temporary_path, output) if output.is_file() else temporary_path, "wb") as file:
            yield file
        os.replace(temporary_path, output)
    finally:
        temporary_path.unlink(missing_ok=True)


class _DetachableFile(io.RawIOBase):
    """A file object that forwards writes to `target`, and discards them once `target` is set to None."""

    def __init__(self, target: IO[bytes]) -> None:
        self.target: IO[bytes] | None = target

    def writable(self) -> bool:
        return True

    def write(self, data: Any, /) -> int:
        return len(data) if self.target is None else self.target.write(data)


def write_pages(
    pages: Iterator[ResultPage],
    output: Path | None,
    file_format: str,
    style: ExportStyle,
    categories: Mapping[str, Category] | None = None,
) -> tuple[int, int]:
    """Write pages, of which the first gives only the header. Return the numbers of rows and of escaped formulas."""
    rows = 0
    fields = [
        ExportField(
            column.name, column.client_type, column.is_time, (categories or {}).get(column.name.lower(), Category.FIELD)
        )
        for column in next(pages).columns
    ]
    with _open_output(output) as file:
        target = wrap_compressor(file, output.name if output is not None else "")
        compressor = nullcontext() if target is file else closing(target)
        sink = _DetachableFile(target)
        with compressor, closing(create_writer(file_format, cast(IO[bytes], sink), fields, style)) as writer:
            try:
                for page in pages:
                    writer.write([column.cells for column in page.columns])
                    rows += page.rows
            except BaseException:
                sink.target = None  # a Parquet footer would make the rows in a pipe look complete
                raise
    return rows, writer.escaped
