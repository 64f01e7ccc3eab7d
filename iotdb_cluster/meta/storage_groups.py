"""The databases of the cluster, by path and by id."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.meta.records import StorageGroup
from iotdb_cluster.schema.globs import Glob
from iotdb_cluster.schema.paths import PathPattern, check_storage_group_path, path_does_not_exist, split_path


class StorageGroups:
    """The registry of databases. They are never nested, even while being dropped. A failed operation changes nothing.

    The databases that store tables are hidden: no path or pattern finds them unless `hidden` is passed.
    """

    def __init__(self) -> None:
        self._by_path: dict[str, StorageGroup] = {}
        self._by_id: dict[int, StorageGroup] = {}
        self._nodes: dict[str, tuple[str, ...]] = {}
        self._sorted: tuple[list[StorageGroup], ...] | None = None  # by path, without and with the hidden ones

    # --- reading ------------------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        return len(self._by_path)

    def at_or_above(self, path: str) -> StorageGroup | None:
        """Return the database that contains a device or series path, or None."""
        if is_table_path(path):
            return None
        # Database names have no quoted nodes, so the prefix before some dot is the database's path.
        end = path.find(".")
        while end >= 0:
            end = path.find(".", end + 1)
            found = self._by_path.get(path if end < 0 else path[:end])
            if found is not None:
                return found
        return None

    def by_id(self, storage_group: int) -> StorageGroup | None:
        return self._by_id.get(storage_group)

    def by_path(self, path: str) -> StorageGroup | None:
        return self._by_path.get(path)

    def select(self, pattern: PathPattern | None, *, dropping: bool, hidden: bool = False) -> list[StorageGroup]:
        """Return the databases at or below a pattern (None: all), by path. `dropping` includes those being dropped."""
        return [
            group
            for group in self._ordered(hidden)
            if (dropping or not group.dropping) and (pattern is None or pattern.matches(self._nodes[group.path]))
        ]

    def touched(self, pattern: PathPattern | Glob) -> list[StorageGroup]:
        """Return the databases that may have series matching a pattern, by path, except those being dropped."""
        return [group for group in self._ordered() if not group.dropping and pattern.touches(self._nodes[group.path])]

    def _ordered(self, hidden: bool = False) -> list[StorageGroup]:
        if self._sorted is None:
            groups = [group for _, group in sorted(self._by_path.items())]
            self._sorted = [group for group in groups if not is_table_path(group.path)], groups
        return self._sorted[hidden]

    # --- changing -----------------------------------------------------------------------------------------------------

    def create(self, path: str, index: int) -> StorageGroup:
        nodes = check_storage_group_path(path)
        for end in range(2, len(nodes) + 1):
            found = self._by_path.get(".".join(nodes[:end]))
            if found is not None:
                self._refuse_while_dropping(found)
                text = f"{found.path} has already been set to storage group"
                raise CallerError(Status.PATH_ALREADY_EXIST, text)
        below = [group for group in self._ordered() if group.path.startswith(path + ".")]
        for found in below:
            self._refuse_while_dropping(found)
        if below:
            text = f"some children of {path} have already been set to storage group"
            raise CallerError(Status.PATH_ALREADY_EXIST, text)
        group = StorageGroup(id=index, path=path, changed=index)
        self._put(group)
        return group

    def create_hidden(self, path: str, index: int) -> None:
        self._put(StorageGroup(id=index, path=path, changed=index))

    @staticmethod
    def _refuse_while_dropping(group: StorageGroup) -> None:
        if group.dropping:
            text = f"storage group {group.path} is being deleted, try again when the deletion is complete"
            raise CallerError(Status.STORAGE_GROUP_NOT_READY, text)

    def begin_drop(self, paths: Iterable[str], index: int, *, hidden: bool = False) -> list[StorageGroup]:
        """Mark the databases at or below each path as dropping. If a path has none, raise 304 and change nothing."""
        chosen: dict[str, StorageGroup] = {}
        missing = []
        for path in paths:
            found = self._at_or_below(path, True, hidden)
            if not found:
                missing.append(path)
            chosen.update((group.path, group) for group in found)
        if missing:
            raise path_does_not_exist(*missing)
        dropped = []
        for _, group in sorted(chosen.items()):
            marked = group if group.dropping else replace(group, dropping=True, changed=index)
            self._put(marked)
            dropped.append(marked)
        return dropped

    def finish_drop(self, storage_group: int) -> None:
        """Remove a database that is being dropped; does nothing if it is gone already."""
        group = self._by_id.get(storage_group)
        if group is None:
            return
        if not group.dropping:
            text = f"the deletion of storage group {group.path} has not begun"
            raise CallerError(Status.METADATA_ERROR, text)
        self._sorted = None
        del self._by_id[storage_group]
        del self._by_path[group.path]
        del self._nodes[group.path]

    def set_ttl(self, path: str, ttl_ms: int | None, index: int, *, hidden: bool = False) -> list[StorageGroup]:
        """Set the TTL of the databases at or below a path, if any, and return them."""
        changed = []
        for group in self._at_or_below(path, False, hidden):
            fresh = replace(group, ttl_ms=ttl_ms, changed=index)
            self._put(fresh)
            changed.append(fresh)
        return changed

    def _at_or_below(self, path: str, dropping: bool, hidden: bool) -> list[StorageGroup]:
        if hidden and (group := self._by_path.get(path)) is not None:
            return [group] if dropping or not group.dropping else []
        return self.select(PathPattern.parse(path), dropping=dropping, hidden=hidden)

    def _put(self, group: StorageGroup) -> None:
        self._sorted = None
        self._by_path[group.path] = group
        self._by_id[group.id] = group
        self._nodes[group.path] = split_path(group.path)

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def dump(self) -> list[list[Any]]:
        return [[group.id, group.path, group.ttl_ms, group.dropping, group.changed] for group in self._ordered(True)]

    @classmethod
    def load(cls, dumped: Iterable[Any]) -> StorageGroups:
        groups = cls()
        for storage_group, path, ttl_ms, dropping, changed in dumped:
            groups._put(StorageGroup(storage_group, path, ttl_ms, dropping, changed))
        return groups
