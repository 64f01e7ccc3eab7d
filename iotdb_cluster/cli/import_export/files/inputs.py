"""Turns the names on the command line into the files and sheets to import."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from iotdb_cluster.cli.import_export.files.formats.registry import data_suffixes
from iotdb_cluster.cli.import_export.files.formats.workbooks import is_workbook, sheet_names
from iotdb_cluster.cli.import_export.files.options import Unclear
from iotdb_cluster.cli.import_export.files.sources import Source, TemporaryCopy

LINE_PROTOCOL_SUFFIXES = (".lp", ".line")
_COMPRESSED = (".gz", ".zst", ".bz2", ".xz")


def sources_of(names: Iterable[str], sheet: str | None = None, *, line_protocol: bool = False) -> list[Source]:
    """Return the sources that the FILE arguments name.

    `-` is standard input, a folder means all data files below it, and a workbook means all its sheets.

    If `line_protocol` is set, line protocol files are included even from a folder with other data files.
    """
    files: list[Source] = []
    for name in names:
        path = Path(name)
        if name == "-" or path.is_fifo():
            copy = TemporaryCopy()
            with open(0 if name == "-" else path, "rb", closefd=name != "-") as piped, copy.path.open("wb") as file:
                shutil.copyfileobj(piped, file, 1 << 20)
            files.append(Source(copy.path, "stdin", stdin=copy))
        elif path.is_dir():
            children = [child for child in sorted(path.rglob("*")) if child.is_file()]
            suffixes = data_suffixes() + (LINE_PROTOCOL_SUFFIXES if line_protocol else ())
            inside = [child for child in children if has_suffix(child.name, suffixes)]
            inside = inside or [child for child in children if has_suffix(child.name, LINE_PROTOCOL_SUFFIXES)]
            if not inside:
                raise Unclear(
                    f"{name}: this folder has no file with one of the extensions {', '.join(data_suffixes())}"
                )
            files += [Source(child, str(child)) for child in inside]
        elif not path.exists():
            raise Unclear(f"{name}: no such file")
        elif not os.access(path, os.R_OK):
            raise Unclear(f"{name}: permission denied")
        else:
            files.append(Source(path, name))
    return [source for file in files for source in _sheets(file, sheet)]


def _sheets(file: Source, wanted: str | None) -> list[Source]:
    if not is_workbook(file.path):
        return [file]
    sheets = sheet_names(file.path)
    if wanted is not None and wanted not in sheets:
        raise Unclear(f"--sheet {wanted}: the sheets of {file.name} are {', '.join(sheets)}")
    if len(sheets) < 2:
        return [file]
    return [replace(file, sheet=sheet) for sheet in sheets if wanted in (None, sheet)]


def has_suffix(name: str, suffixes: tuple[str, ...]) -> bool:
    """Return whether a file is not hidden and has one of these extensions, possibly before that of a compressor."""
    name = name.lower()
    for ending in _COMPRESSED:
        name = name.removesuffix(ending)
    return name.endswith(suffixes) and not name.startswith((".", "~$"))  # ~$ is Excel's lock file


def stem_of(source: Source) -> str:
    """Return the name without its folder and extensions. A file of rejected rows has the stem of its origin."""
    stem = Path(source.name).name
    for endings in ((".failed",), _COMPRESSED, data_suffixes() + LINE_PROTOCOL_SUFFIXES):
        for ending in endings:
            if stem.lower().endswith(ending) and len(stem) > len(ending):
                stem = stem[: -len(ending)]
                break
    return stem
