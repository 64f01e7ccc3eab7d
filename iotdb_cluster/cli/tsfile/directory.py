"""Finds the TsFiles among the inputs of an import, and sorts them so that the newest values come last.

IoTDB stores a file as `[un]sequence/DATABASE/REGION/PARTITION/CREATED-VERSION-INNER-CROSS.tsfile`. The last two numbers
count its compactions.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from iotdb_cluster.cli.tsfile.binary import TsFileError

SUFFIX = ".tsfile"
INTERNAL_DATABASES = ("root.__system", "root.__audit", "__audit")  # IoTDB's own metrics and logs
_HEADERS = (b"TsFile\3", b"TsFile\4", b"TsFile0")
_NAME = re.compile(r"(\d+)-(\d+)-(\d+)(?:-(\d+))?\.tsfile")
_SPACES = ("sequence", "unsequence")
_SHARED_DELETIONS = re.compile(r"\d+-\d+\.mods2")
_UNORDERED = (2,)  # the precedence of a file with another name than IoTDB's


class DataFile(NamedTuple):
    """A TsFile to import, with its sort key. `database` is None if it is not in an IoTDB data directory."""

    path: Path
    database: str | None
    precedence: tuple[int, ...]

    @property
    def is_ordered(self) -> bool:
        """Whether the file has one of IoTDB's names, which say whose values replace those of the others."""
        return self.precedence != _UNORDERED


def _is_tsfile(path: Path) -> bool:
    if not path.is_file():
        return False
    if path.name.endswith(SUFFIX):
        return True
    with path.open("rb") as file:
        return file.read(len(_HEADERS[0])) in _HEADERS


def _fail(error: OSError) -> None:
    raise error


def _walk(top: Path) -> Iterator[Path]:
    """Yield the TsFiles below a directory. In a data directory, copies such as snapshots are left out."""
    visited, live, others = set(), [], []
    for directory, children, names in os.walk(top, onerror=_fail, followlinks=True):
        if (real := os.path.realpath(directory)) in visited:
            children.clear()
            continue
        visited.add(real)
        children[:] = sorted(child for child in children if child != "snapshot" or "sequence" not in children)
        paths = [Path(directory, name) for name in sorted(names) if name.endswith(SUFFIX)]
        if paths and _space_and_database(paths[0]) is not None:
            _check_directory(directory, names)
            live += paths
        else:
            others += paths
    yield from live or others


def _check_directory(directory: str, names: list[str]) -> None:
    for name in names:
        if name.endswith("compaction.log"):
            raise TsFileError(f"{directory}: a compaction is unfinished ({name}); let IoTDB finish it, then stop IoTDB")
        if _SHARED_DELETIONS.fullmatch(name):
            raise TsFileError(f"{directory}: shared deletion files ({name}) are not supported; use `iotdb migrate`")


def _space_and_database(path: Path) -> tuple[str, str] | None:
    """Return "sequence" or "unsequence" and the database of a file, or None if it is not in a data directory."""
    parts = Path(os.path.abspath(path)).parts
    return (parts[-5], parts[-4]) if len(parts) >= 5 and parts[-5] in _SPACES else None


def _data_file(path: Path) -> DataFile:
    location, name = _space_and_database(path), _NAME.fullmatch(path.name)
    space = location[0] if location else next((part for part in reversed(path.parts) if part in _SPACES), "")
    if name is None:
        return DataFile(path, location and location[1], _UNORDERED)
    created, version, inner, cross = (int(number or 0) for number in name.groups())
    return DataFile(path, location and location[1], (space == "unsequence", version, created, inner, cross))


def find_tsfiles(names: Iterable[str]) -> list[DataFile]:
    """Return the TsFiles among the named inputs in write order. Raise `TsFileError` if other formats are mixed in.

    Sequence files come before unsequence files, each by version. Files with other names follow in the given order.
    """
    paths: dict[Path, Path] = {}
    others = []
    for name in names:
        path = Path(name)
        tsfiles = list(_walk(path)) if path.is_dir() else [path] if _is_tsfile(path) else []
        paths |= {tsfile.resolve(): tsfile for tsfile in tsfiles}
        if not tsfiles:
            others.append(name)
    if paths and others:
        reason = "is not a TsFile and contains none; import it separately" if os.path.exists(others[0]) else "not found"
        raise TsFileError(f"{others[0]}: {reason}")
    return sorted(map(_data_file, paths.values()), key=lambda file: file.precedence)
