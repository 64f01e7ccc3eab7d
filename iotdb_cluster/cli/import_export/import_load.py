"""Makes an import that replaces stored values one statement that can be undone, whichever connections it uses."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from pathlib import Path

from iotdb_cluster.cli.client.connection import ServerConnection
from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.import_export.import_session import ImportSession, RetriesExhausted
from iotdb_cluster.common.load_sessions import LOAD_CHARS_MAX, LOAD_KEY, NOTE_KEY, STATE_KEY, LoadState

_FINAL = "This import replaces stored values, and cannot be undone."


def new_load_text(names: Sequence[str]) -> str:
    """Return the text under which SHOW UNDO lists an import.

    A random number tells it apart from other runs. It comes first, because the server masks what may be a password.
    """
    files = " ".join(Path(name).name or name for name in names).encode(errors="replace").decode()
    return f"import {secrets.token_hex(6)} --replace {files}"[:LOAD_CHARS_MAX]


class ImportLoad:
    """The record of an import, which the server finds by the user and the `text`."""

    def __init__(self, connect: Callable[[], ServerConnection], retry_s: float, text: str) -> None:
        self._connect = connect
        self._retry_s = retry_s
        self.text = text

    def describe(self) -> tuple[LoadState, str]:
        """Ask the server for the state of the record, and for a sentence about it."""
        session = ImportSession(self._connect, self._retry_s)
        session.configuration = {LOAD_KEY: self.text}
        try:
            return _description(session.server_configuration)
        finally:
            session.disconnect()

    def begin(self) -> str:
        """Return "" if the import can be undone, or else a sentence that says so. Raises DataFileError."""
        state, note = self.describe()
        if state is LoadState.REFUSED:
            raise DataFileError(note)
        return (note or _FINAL) if state is LoadState.FINAL else ""

    def attach(self, session: ImportSession) -> None:
        """Put the writes of a session under the record, also after it has reconnected."""
        session.configuration = {LOAD_KEY: self.text}
        session.check_connection = _require_undoable


def _description(configuration: dict[str, str]) -> tuple[LoadState, str]:
    return LoadState(configuration.get(STATE_KEY, LoadState.FINAL)), configuration.get(NOTE_KEY, "")


def _require_undoable(connection: ServerConnection) -> None:
    state, note = _description(connection.server_configuration)
    if state not in (LoadState.NEW, LoadState.RECORDED):
        raise RetriesExhausted(note.removesuffix(".") or "the rest of this import could not be undone")
