"""Finds the format modules of this package, and opens a file with the first format that recognizes it."""

from __future__ import annotations

import csv
import sys
from functools import cache
from importlib import import_module
from pkgutil import iter_modules

from iotdb_cluster.cli.import_export.files import formats
from iotdb_cluster.cli.import_export.files.formats.base import ImportFormat, InputFile
from iotdb_cluster.cli.import_export.files.input_table import InputTable


@cache
def all_formats() -> tuple[ImportFormat, ...]:
    modules = [import_module(module.name) for module in iter_modules(formats.__path__, f"{formats.__name__}.")]
    defined: list[ImportFormat] = [module.FORMAT for module in modules if hasattr(module, "FORMAT")]
    return tuple(sorted(defined, key=lambda candidate: candidate.stage))


def data_suffixes() -> tuple[str, ...]:
    """Return the file name suffixes of all formats."""
    return tuple(sorted({suffix for candidate in all_formats() for suffix in candidate.suffixes}))


def open_table(file: InputFile) -> InputTable:
    """Open a file with the first format that recognizes it. Raise `DataFileError` if it contains no table."""
    csv.field_size_limit(sys.maxsize)
    return next(candidate for candidate in all_formats() if candidate.detect(file)).open(file)
