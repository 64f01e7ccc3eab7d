"""The databases of the cluster, by path and by id."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import astuple, replace
from typing import Any

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.meta.records import DatabaseRecord
from iotdb_cluster.schema.globs import Glob
from iotdb_cluster.schema.paths import PathPattern, check_database_path, path_does_not_exist, split_path


class DatabaseRegistry:
    """The registry of databases. They are never nested, even while being dropped. A failed operation changes nothing.

    Staged databases and those that store tables are hidden: no path or pattern finds them unless `hidden` is passed.
    Those that are set aside are found only by id.
    """

    def __init__(self) -> None:
        self._by_path: dict[str, DatabaseRecord] = {}
        self._by_id: dict[int, DatabaseRecord] = {}
        self._set_aside: dict[int, DatabaseRecord] = {}
        self._nodes: dict[str, tuple[str, ...]] = {}
        self._sorted: tuple[list[DatabaseRecord], ...] | None = None  # by path, without and with the hidden ones

    # --- reading ------------------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        return len(self._by_path)

    def at_or_above(self, path: str) -> DatabaseRecord | None:
        """Return the database that contains a device or series path, or None."""
        if is_table_path(path):
            return None
        # Database names have no quoted nodes, so the prefix before some dot is the database's path.
        end = path.find(".")
        while end >= 0:
            end = path.find(".", end + 1)
            existing = self._by_path.get(path if end < 0 else path[:end])
            if existing is not None:
                return None if existing.staged else existing
        return None

    def by_id(self, database_id: int) -> DatabaseRecord | None:
        return self._by_id.get(database_id) or self._set_aside.get(database_id)

    def all_set_aside(self) -> list[DatabaseRecord]:
        """Return the databases that are set aside, by id, including those that are being dropped for good."""
        return [database for _, database in sorted(self._set_aside.items())]

    def by_path(self, path: str) -> DatabaseRecord | None:
        return self._by_path.get(path)

    def is_staged(self, path: str) -> bool:
        database = self._by_path.get(path)
        return database is not None and database.staged and not database.dropping

    def select(self, pattern: PathPattern | None, *, dropping: bool, hidden: bool = False) -> list[DatabaseRecord]:
        """Return the databases at or below a pattern (None: all), by path. `dropping` includes those being dropped."""
        return [
            database
            for database in self._ordered(hidden)
            if (dropping or not database.dropping) and (pattern is None or pattern.matches(self._nodes[database.path]))
        ]

    def touched(self, pattern: PathPattern | Glob) -> list[DatabaseRecord]:
        """Return the databases that may have series matching a pattern, by path, except those being dropped."""
        return [
            database
            for database in self._ordered()
            if not database.dropping and pattern.touches(self._nodes[database.path])
        ]

    def _ordered(self, hidden: bool = False) -> list[DatabaseRecord]:
        if self._sorted is None:
            databases = [database for _, database in sorted(self._by_path.items())]
            visible = [database for database in databases if not (database.staged or is_table_path(database.path))]
            self._sorted = visible, databases
        return self._sorted[hidden]

    # --- changing -----------------------------------------------------------------------------------------------------

    def create(self, path: str, index: int, *, staged: bool = False, hashed_path: str = "") -> DatabaseRecord:
        nodes = check_database_path(path)
        for end in range(2, len(nodes) + 1):
            existing = self._by_path.get(".".join(nodes[:end]))
            if existing is not None:
                self._refuse_while_busy(existing)
                text = f"{existing.path} has already been set to storage group"
                raise CallerError(Status.PATH_ALREADY_EXIST, text)
        below = [database for database in self._ordered(True) if database.path.startswith(path + ".")]
        for existing in below:
            self._refuse_while_busy(existing)
        if below:
            text = f"some children of {path} have already been set to storage group"
            raise CallerError(Status.PATH_ALREADY_EXIST, text)
        database = DatabaseRecord(id=index, path=path, changed=index, staged=staged, hashed_path=hashed_path)
        self._put(database)
        return database

    def create_hidden(self, path: str, index: int, *, staged: bool = False, hashed_path: str = "") -> None:
        self._put(DatabaseRecord(id=index, path=path, changed=index, staged=staged, hashed_path=hashed_path))

    def publish(self, path: str, ttl_ms: int | None, index: int) -> None:
        """Turn a staged database into an ordinary one with this TTL."""
        self._put(replace(self._by_path[path], ttl_ms=ttl_ms, changed=index, staged=False))

    @staticmethod
    def _refuse_while_busy(database: DatabaseRecord) -> None:
        if database.dropping:
            text = f"storage group {database.path} is being deleted, try again when the deletion is complete"
            raise CallerError(Status.STORAGE_GROUP_NOT_READY, text)
        if database.staged:
            text = f"{database.path} is being restored: try again when the restore is complete or aborted"
            raise CallerError(Status.STORAGE_GROUP_NOT_READY, text)

    def begin_drop(self, paths: Iterable[str], index: int, *, hidden: bool = False) -> list[DatabaseRecord]:
        """Mark the databases at or below each path as dropping. If a path has none, raise 304 and change nothing."""
        chosen: dict[str, DatabaseRecord] = {}
        missing = []
        for path in paths:
            existing = self._at_or_below(path, True, hidden)
            if not existing:
                missing.append(path)
            chosen.update((database.path, database) for database in existing)
        if missing:
            raise path_does_not_exist(*missing)
        dropped = []
        for _, database in sorted(chosen.items()):
            marked = database if database.dropping else replace(database, dropping=True, changed=index)
            self._put(marked)
            dropped.append(marked)
        return dropped

    def finish_drop(self, database_id: int) -> None:
        """Remove a database that is being dropped; does nothing if it is gone already."""
        database = self.by_id(database_id)
        if database is None:
            return
        if not database.dropping:
            text = f"the deletion of storage group {database.path} has not begun"
            raise CallerError(Status.METADATA_ERROR, text)
        if self._set_aside.pop(database_id, None) is None:
            self._remove(database)

    def _remove(self, database: DatabaseRecord) -> None:
        self._sorted = None
        del self._by_id[database.id]
        del self._by_path[database.path]
        del self._nodes[database.path]

    def set_aside(self, path: str, index: int) -> int:
        """Free the path of a database whose drop has not reached any data group, and return its id."""
        database = self._by_path[path]
        self._remove(database)
        self._put(replace(database, dropping=False, changed=index, is_set_aside=True))
        return database.id

    def successor_of(self, path: str) -> DatabaseRecord | None:
        """Return the database at or above a path. Raises CallerError if it is busy, or if others are below the path."""
        for database in self._ordered(True):
            if f"{path}.".startswith(f"{database.path}."):
                self._refuse_while_busy(database)
                return database
            if database.path.startswith(f"{path}."):
                text = f"the database {database.path} has been created within {path}: delete it, and undo both deletes"
                raise CallerError(Status.PATH_ALREADY_EXIST, f"{text}, the older one first")
        return None

    def revive(self, database_id: int, index: int) -> None:
        """Reverse `set_aside`. The path must be free."""
        self._put(replace(self._set_aside.pop(database_id), changed=index, is_set_aside=False))

    def drop_set_aside(self, database_ids: Iterable[int], index: int) -> None:
        """Begin to drop the data of databases that are set aside."""
        for database in filter(None, map(self._set_aside.get, database_ids)):
            self._put(replace(database, dropping=True, changed=index))

    def set_ttl(self, path: str, ttl_ms: int | None, index: int, *, hidden: bool = False) -> list[DatabaseRecord]:
        """Set the TTL of the databases at or below a path, if any, and return them."""
        changed = []
        for database in self._at_or_below(path, False, hidden):
            updated = replace(database, ttl_ms=ttl_ms, changed=index)
            self._put(updated)
            changed.append(updated)
        return changed

    def _at_or_below(self, path: str, dropping: bool, hidden: bool) -> list[DatabaseRecord]:
        if hidden and (database := self._by_path.get(path)) is not None:
            return [database] if dropping or not database.dropping else []
        return self.select(PathPattern.parse(path), dropping=dropping, hidden=hidden)

    def _put(self, database: DatabaseRecord) -> None:
        if database.is_set_aside:
            self._set_aside[database.id] = database
            return
        self._sorted = None
        self._by_path[database.path] = database
        self._by_id[database.id] = database
        self._nodes[database.path] = split_path(database.path)

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def dump(self) -> list[list[Any]]:
        return [
            [database.id, database.path, database.ttl_ms, database.dropping, database.changed]
            + ([database.staged, database.hashed_path] if database.hashed_path else [True] * database.staged)
            for database in self._ordered(True)
        ] + [list(astuple(database)) for database in self.all_set_aside()]

    @classmethod
    def load(cls, dumped: Iterable[Any]) -> DatabaseRegistry:
        databases = cls()
        for fields in dumped:
            databases._put(DatabaseRecord(*fields))
        return databases
