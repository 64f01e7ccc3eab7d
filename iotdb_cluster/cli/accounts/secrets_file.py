"""The CSV file with the only copy of the devices' secrets. A run adds lines to it, and never changes one.

A run may be interrupted after the server has generated secrets. The next run must replace those, but not a secret that
is in another file and on a device. So each run gives its secrets a random name, and first stores it in `FILE.pending`.
"""

from __future__ import annotations

import csv
import fcntl
import os
import secrets
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TextIO

from iotdb_cluster.cli.accounts.device_lists import SECRETS_HEADER, read_tables
from iotdb_cluster.cli.import_export.files.formats.workbooks import is_workbook
from iotdb_cluster.cli.import_export.files.formulas import escape_texts
from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.private_files import open_private
from iotdb_cluster.common.secrets import is_secret
from iotdb_cluster.common.text_files import UndecodableText, decode_text


def read_secrets(path: Path, *, formula_escape: bool = True) -> dict[str, str]:
    """Return the secrets of a file by user. Raises DataFileError if it has any other content."""
    try:
        if not is_workbook(path):
            decode_text(path.read_bytes())  # the error of `read_tables` suggests --encoding, which is only for lists
    except UndecodableText as error:
        raise DataFileError(f"{error}; save it as UTF-8") from None
    tables = read_tables(path, formula_escape=formula_escape)
    rows = next((rows for rows in tables if rows and rows[0].titles == SECRETS_HEADER), None)
    if rows is None:
        raise DataFileError(f"it is not a file of secrets, whose first line is {','.join(SECRETS_HEADER)}")
    by_user: dict[str, str] = {}
    for line, cells in rows[1:]:
        if len(cells) != 2 or not is_secret(cells[1]):
            raise DataFileError(f"line {line} must have a user and a complete secret: correct or remove it")
        if by_user.setdefault(cells[0], cells[1]) != cells[1]:
            raise DataFileError(f"line {line} has a second secret of {cells[0]}: keep each rotation in its own file")
    return by_user


class SecretsFile:
    """A file of secrets that this process has locked. `lost_name` is that of an interrupted run's secrets, or empty."""

    def __init__(self, path: Path, pending: TextIO, formula_escape: bool) -> None:
        self._path = path
        self._formula_escape = formula_escape
        self._pending = pending
        self.by_user = (
            read_secrets(path, formula_escape=formula_escape) if path.exists() and path.stat().st_size else {}
        )
        self.lost_name = pending.read().strip()

    def reserve_name(self) -> str:
        """Return the name for this run's secrets, once it is on disk."""
        if self.lost_name:
            return self.lost_name
        name = f"s{time.strftime('%Y%m%d')}_{secrets.token_hex(4)}"
        self._pending.write(name)
        _sync(self._pending)
        _sync_directory(self._path.parent)
        return name

    def complete(self, added: Mapping[str, str]) -> None:
        """Add the run's secrets to the file in one step. From then on, devices may have them."""
        if added:
            temporary = self._path.with_name(f"{self._path.name}.pending.csv")
            temporary.unlink(missing_ok=True)  # only a new file is certain to get the mode
            try:
                with open(temporary, "x", encoding="utf-8", newline="", opener=open_private) as file:
                    users = [*self.by_user, *added]
                    cells = escape_texts(users) if self._formula_escape else users
                    rows = [SECRETS_HEADER, *zip(cells, [*self.by_user.values(), *added.values()], strict=True)]
                    csv.writer(file, lineterminator="\n").writerows(rows)
                    _sync(file)
                temporary.replace(self._path)
            finally:
                temporary.unlink(missing_ok=True)
            _sync_directory(self._path.parent)
        self._pending.truncate(0)
        _sync(self._pending)


@contextmanager
def locked_secrets(path: Path, *, formula_escape: bool = True) -> Iterator[SecretsFile]:
    """Open a new or existing file of secrets for one run. Raises DataFileError or OSError."""
    if path.exists() and not path.is_file():
        raise DataFileError("it is not a regular file, which a repeated run could read again")
    path = path.resolve()
    pending_path = path.with_name(f"{path.name}.pending")
    with open(pending_path, "a+", encoding="utf-8", opener=open_private) as pending:
        if not _try_lock(pending):
            raise DataFileError("another iotdb accounts is writing it: wait until that has ended")
        try:
            pending.seek(0)
            yield SecretsFile(path, pending, formula_escape)
        finally:
            if not os.fstat(pending.fileno()).st_size:
                pending_path.unlink()


def _try_lock(file: TextIO) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return os.fstat(file.fileno()).st_nlink > 0  # the previous holder may have just removed it


def _sync(file: TextIO) -> None:
    file.flush()
    os.fsync(file.fileno())


def _sync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
