"""The interface that each import format implements, and the input file that it receives."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from enum import IntEnum, auto
from functools import cached_property

from iotdb_cluster.cli.import_export.files.input_table import InputTable
from iotdb_cluster.cli.import_export.files.options import Options
from iotdb_cluster.cli.import_export.files.sources import (
    SAMPLE_BYTES,
    InputSource,
    TextCoding,
    TextReader,
    detect_coding,
)


@dataclass(frozen=True)
class InputFile:
    """An input file for a format to detect and open. `coding` and `sample` raise `DataFileError` for binary data."""

    source: InputSource
    options: Options
    backslashes: bool = False  # a first pass found quotes that are escaped with a backslash

    def starts_with(self, signature: bytes) -> bool:
        with self.source.path.open("rb") as file:
            return file.read(len(signature)) == signature

    @cached_property
    def coding(self) -> TextCoding:
        return detect_coding(self.source.path, self.options)

    @cached_property
    def sample(self) -> str:
        """The start of the decompressed text."""
        with closing(TextReader(self.source.path, TextCoding(self.coding.encoding))) as reader:
            return reader.read(SAMPLE_BYTES).decode("utf-8", "ignore")


class DetectionStage(IntEnum):
    """The order in which formats are tried."""

    BINARY = auto()  # recognized by a signature, before any attempt to decode text
    UNSUPPORTED = auto()
    TEXT = auto()
    CSV_VARIANT = auto()
    FALLBACK = auto()


@dataclass(frozen=True, slots=True)
class ImportFormat:
    """An import format. Files are recognized by content; `suffixes` only select the files of a folder."""

    stage: DetectionStage
    suffixes: tuple[str, ...]
    detect: Callable[[InputFile], bool]
    open: Callable[[InputFile], InputTable]  # raises DataFileError if the file contains no table
