"""The shell's history: a file for its owner only, which gets no input that may have a password."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable
from pathlib import Path

from prompt_toolkit.history import FileHistory, InMemoryHistory

from iotdb_cluster.cli.private_files import make_private
from iotdb_cluster.common.lexical_rules import TABLE, TREE, opening
from iotdb_cluster.common.password_masking import SECRET_PREFIX, is_plain_data_statement, without_passwords

_STRING_OPENING = opening(TABLE.strings + TREE.strings)
_SECRET = re.compile(
    rf"password|{SECRET_PREFIX}|\b(?:create|alter)\s+user\b|\b(?:link|receiver)\b.*{_STRING_OPENING}|://\S*@",
    re.IGNORECASE | re.DOTALL,
)


def may_be_saved(text: str, has_succeeded: bool) -> bool:
    """Return whether some input certainly has no password.

    No pattern finds every mistyped password, so failed input qualifies only as one line that reads or writes data.
    """
    if _SECRET.search(text) or (re.search(_STRING_OPENING, text) and without_passwords(text, len(text)) != text):
        return False
    return has_succeeded or is_plain_data_statement(text)


class ShellHistory(InMemoryHistory):
    """All input of this shell in memory, after the saved input of earlier ones. Only `save` writes to the file."""

    def __init__(self) -> None:
        super().__init__()
        self._path = Path(os.environ.get("IOTDB_HISTORY", str(Path.home() / ".iotdb_cluster_history")))
        self._file: FileHistory | None = FileHistory(self._path)
        if self._path.exists():
            self._prepare_file()

    def load_history_strings(self) -> Iterable[str]:
        yield from super().load_history_strings()
        if self._file is not None:
            yield from self._file.load_history_strings()

    def save(self, text: str, has_succeeded: bool) -> None:
        """Append some input to the file once it has run, unless it may have a password."""
        if text.strip() and may_be_saved(text, has_succeeded) and (file := self._prepare_file()) is not None:
            file.store_string(text)

    def _prepare_file(self) -> FileHistory | None:
        if self._file is not None:
            try:
                make_private(self._path)
            except OSError as error:
                self._file = None
                print(f"The history is not saved: {self._path}: {error.strerror}", file=sys.stderr)
        return self._file
