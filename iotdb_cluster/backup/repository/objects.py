"""The folder `objects` of a repository, which has two layouts.

New objects go to `objects/ab/abcd...` in a directory, and to `objects/abcd...` in a bucket. Programs that copy a
repository keep the paths, so either kind of store may have an object at either path, or at both.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from iotdb_cluster.backup.repository.stores import OBJECTS, ObjectStore


def _both_paths(name: str, *, is_nested_first: bool) -> tuple[str, str]:
    nested = f"{name[:2]}/{name}"
    return (nested, name) if is_nested_first else (name, nested)


def _name_at(path: str) -> str:
    """Return the name of the object at a path, or "" if neither layout has that path."""
    subfolder, slash, name = path.rpartition("/")
    return name if not slash or subfolder == name[:2] else ""


class ObjectFolder:
    """The objects of a repository by name, wherever they are in its folder. All methods block and raise OSError."""

    def __init__(self, store: ObjectStore, *, is_nested: bool) -> None:
        self._store = store
        self._is_nested = is_nested  # the layout of new objects
        self._was_last_read_nested = is_nested

    def _paths(self, name: str) -> tuple[str, str]:
        return _both_paths(name, is_nested_first=self._is_nested)

    def paths_to_read(self, name: str) -> tuple[str, str]:
        """Return both paths of an object. The layout of the last read comes first, which saves requests in a copy."""
        return _both_paths(name, is_nested_first=self._was_last_read_nested)

    def get(self, path: str) -> bytes:
        data = self._store.get(OBJECTS, path)
        self._was_last_read_nested = "/" in path
        return data

    def sizes(self, name: str) -> dict[str, int]:
        """Return the size of each copy of an object, by path."""
        sizes = {path: self._store.durable_size(OBJECTS, path) for path in self._paths(name)}
        return {path: size for path, size in sizes.items() if size is not None}

    def put(self, name: str, data: bytes, damaged_paths: Iterable[str]) -> None:
        """Store an object. Damaged copies are replaced where they are, so that none is left to be copied elsewhere."""
        for path in list(damaged_paths) or self._paths(name)[:1]:
            self._store.put(OBJECTS, path, data)

    def delete(self, path: str) -> None:
        self._store.delete(OBJECTS, path)

    def names(self) -> Iterator[str]:
        """Yield the name of each copy of an object."""
        return filter(None, map(_name_at, self._store.names(OBJECTS)))

    def listing(self) -> Iterator[tuple[str, int, bool]]:
        """Yield the name and size of each copy of an object, and whether it is archived."""
        for path, size, is_archived in self._store.listing(OBJECTS):
            if name := _name_at(path):
                yield name, size, is_archived
