"""The state file of a migration: the list of series, the position and the report. SQLite keeps them out of memory."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any

from iotdb_cluster.cli.private_files import make_private
from iotdb_cluster.server.exit_codes import CommandFailed

NAMES_SHOWN_MAX = 20
_APPLICATION_ID = 0x496F_4D31
_SERIES = (
    "device, name, source_device, source_name, type, encoding, compressor, alias, tags, attributes, "
    "PRIMARY KEY (device, name)"
)
_TABLES = {
    "settings": "key PRIMARY KEY, value",
    "series": _SERIES,  # selected on the source
    "existing": _SERIES,  # on the target
    "aligned": "device PRIMARY KEY",
    "templated": "device PRIMARY KEY",
    "parts": "ttl, shape, device, source_device, PRIMARY KEY (ttl, shape, device)",
    "accounts": "kind, name, PRIMARY KEY (kind, name)",  # created by this migration
    "source_devices": "tags PRIMARY KEY, attributes",  # for the table that is being compared
    "target_devices": "tags PRIMARY KEY, attributes",
    "listed": "device, name, PRIMARY KEY (device, name)",  # `series` before those that fail are removed
    "target_only": "text PRIMARY KEY",  # lines of the report
    "report": "is_error, text, PRIMARY KEY (is_error, text)",
}


class MigrationStateFile:
    """The SQLite state file of a migration. Changes become durable with `commit`. Without a path, it is temporary."""

    def __init__(self, path: Path | None, key: str) -> None:
        self._path = path
        if path is not None and not path.exists():
            try:
                make_private(path)  # it has the names and attributes of the source's devices
            except OSError as error:
                raise CommandFailed(f"state file {path}: {error.strerror}; --state selects another file") from None
        self.db = sqlite3.connect(path or "", timeout=0)
        try:
            self._prepare(key)
        except BaseException:
            self.db.close()
            raise

    def _prepare(self, key: str) -> None:
        self.db.executescript("PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE; COMMIT")
        (application,) = self.db.execute("PRAGMA application_id").fetchone()
        if application != _APPLICATION_ID and self.db.execute("SELECT 1 FROM sqlite_master").fetchone():
            raise CommandFailed(f"{self._path} is not the state file of a migration")
        self.db.execute(f"PRAGMA application_id = {_APPLICATION_ID}")
        for name, columns in _TABLES.items():
            self.db.execute(f"CREATE TABLE IF NOT EXISTS {name} ({columns}) WITHOUT ROWID")
        if self.get("key") != key:  # the options changed: start again, but still finish the accounts
            self.clear(*(_TABLES.keys() - {"accounts"}))
            self.put("key", key)
        self.commit()

    def get(self, key: str, default: Any = None) -> Any:
        row = self.db.execute("SELECT value FROM settings WHERE key = ?", (key,)).fetchone()
        return default if row is None else json.loads(row[0])

    def put(self, key: str, value: Any) -> None:
        self.db.execute("REPLACE INTO settings VALUES (?, ?)", (key, json.dumps(value)))

    def count(self, query: str, *parameters: object) -> int:
        return int(self.db.execute(f"SELECT count(*) FROM ({query})", parameters).fetchone()[0])

    def clear(self, *tables: str) -> None:
        for table in tables:
            self.db.execute(f"DELETE FROM {table}")

    def note(self, text: str) -> None:
        """Add a note to the report about an object that is deliberately not copied."""
        self.db.execute("REPLACE INTO report VALUES (0, ?)", (text,))

    def error(self, text: str) -> None:
        """Add an error to the report about an object that could not be copied."""
        self.db.execute("REPLACE INTO report VALUES (1, ?)", (text,))

    def target_only(self, kind: str, names: Iterable[str], statement: str) -> None:
        """Record objects that the source lacks. They are kept, because they may never have come from the source."""
        remaining = iter(names)
        if shown := ", ".join(islice(remaining, NAMES_SHOWN_MAX)):
            if more := sum(1 for _ in remaining):
                shown += f" and {more:,} more"
            text = f"{kind}: {shown}; if they were removed on the source, use {statement} on the target"
            self.db.execute("REPLACE INTO target_only VALUES (?)", (text,))

    def report(self, *, errors: bool) -> Iterator[str]:
        return (text for (text,) in self.db.execute("SELECT text FROM report WHERE is_error = ?", (errors,)))

    def commit(self) -> None:
        self.db.commit()

    def close(self) -> None:
        self.db.close()

    def remove(self) -> None:
        self.close()
        if self._path is not None:
            self._path.unlink()
