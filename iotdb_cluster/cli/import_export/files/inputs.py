"""Turns the names on the command line into the files and sheets to import."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from iotdb_cluster.cli.import_export.files.formats.registry import data_suffixes
from iotdb_cluster.cli.import_export.files.formats.workbooks import is_workbook, sheet_names
from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.import_export.files.sources import InputSource, TemporaryCopy

LINE_PROTOCOL_SUFFIXES = (".lp", ".line")
_COMPRESSED = (".gz", ".zst", ".bz2", ".xz")


def expand_sources(names: Iterable[str], sheet: str | None = None, *, line_protocol: bool = False) -> list[InputSource]:
    """Return the sources that the FILE arguments name.

    `-` is standard input, a folder means all data files below it, and a workbook means all its sheets.

    If `line_protocol` is set, line protocol files are included even from a folder with other data files.
    """
    files: list[InputSource] = []
    for name in names:
        path = Path(name)
        if name == "-" or path.is_fifo():
            copy = TemporaryCopy()
            with open(0 if name == "-" else path, "rb", closefd=name != "-") as piped, copy.path.open("wb") as file:
                shutil.copyfileobj(piped, file, 1 << 20)
            files.append(InputSource(copy.path, "stdin", stdin=copy))
        elif path.is_dir():
            children = [child for child in sorted(path.rglob("*")) if child.is_file()]
            suffixes = data_suffixes() + (LINE_PROTOCOL_SUFFIXES if line_protocol else ())
            data_files = [child for child in children if has_suffix(child.name, suffixes)]
            data_files = data_files or [child for child in children if has_suffix(child.name, LINE_PROTOCOL_SUFFIXES)]
            if not data_files:
                raise DataFileError(
                    f"{name}: this folder has no file with one of the extensions {', '.join(data_suffixes())}"
                )
            files += [InputSource(child, str(child)) for child in data_files]
        elif not path.exists():
            raise DataFileError(f"{name}: no such file")
        elif not os.access(path, os.R_OK):
            raise DataFileError(f"{name}: permission denied")
        else:
            files.append(InputSource(path, name))
    return [source for file in files for source in _sheets(file, sheet)]


def _sheets(file: InputSource, requested: str | None) -> list[InputSource]:
    if not is_workbook(file.path):
        return [file]
    sheets = sheet_names(file.path)
    if requested is not None and requested not in sheets:
        raise DataFileError(f"--sheet {requested}: the sheets of {file.name} are {', '.join(sheets)}")
    if len(sheets) < 2:
        return [file]
    return [replace(file, sheet=sheet) for sheet in sheets if requested in (None, sheet)]


def has_suffix(name: str, suffixes: tuple[str, ...]) -> bool:
    """Return whether a file is not hidden and has one of these extensions, possibly before that of a compressor."""
    name = name.lower()
    for suffix in _COMPRESSED:
        name = name.removesuffix(suffix)
    return name.endswith(suffixes) and not name.startswith((".", "~$"))  # ~$ is Excel's lock file


def stem_of(source: InputSource) -> str:
    """Return the name without its folder and extensions. A file of rejected rows has the stem of its origin."""
    stem = Path(source.name).name
    for suffixes in ((".failed",), _COMPRESSED, data_suffixes() + LINE_PROTOCOL_SUFFIXES):
        for suffix in suffixes:
            if stem.lower().endswith(suffix) and len(stem) > len(suffix):
                stem = stem[: -len(suffix)]
                break
    return stem
