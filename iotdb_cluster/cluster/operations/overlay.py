"""A copy-on-write file system with changes in memory: a backup is opened through it and is not modified."""

from __future__ import annotations

import posixpath

from iotdb_cluster.runtime.world import File, FileSystem


class _OverlayFile:
    """A file that reads from the underlying one until its first write, which copies the content into memory."""

    def __init__(self, path: str, base: File | None, changed: dict[str, bytearray]) -> None:
        self._path = path
        self._base = base
        self._changed = changed

    def _content(self) -> bytearray:
        """Return the file's in-memory content, copying it from the underlying file on the first call."""
        if self._path not in self._changed:
            base = self._base
            self._changed[self._path] = bytearray() if base is None else bytearray(base.read(0, base.size()))
        return self._changed[self._path]

    def read(self, offset: int, length: int) -> bytes:
        changed = self._changed.get(self._path)
        if changed is not None or self._base is None:
            return bytes(self._content()[offset : offset + length])
        return self._base.read(offset, length)

    def write(self, offset: int, data: bytes | bytearray | memoryview) -> None:
        if not len(data):
            return
        content = self._content()
        content.extend(bytes(max(0, offset - len(content))))
        content[offset : offset + len(data)] = data

    def sync(self) -> None:
        """Do nothing: an overlay's changes are never persisted."""

    def size(self) -> int:
        changed = self._changed.get(self._path)
        if changed is not None or self._base is None:
            return len(self._content())
        return self._base.size()

    def truncate(self, size: int) -> None:
        if size == self.size():
            return
        content = self._content()
        del content[size:]
        content.extend(bytes(size - len(content)))

    def close(self) -> None:
        if self._base is not None:
            self._base.close()


class OverlayFileSystem:
    """A `FileSystem` on top of another one, which it does not modify. Meant for small changes: they stay in memory."""

    def __init__(self, base: FileSystem) -> None:
        self._base = base
        self._changed: dict[str, bytearray] = {}
        self._removed: set[str] = set()

    def _exists_in_base(self, path: str) -> bool:
        parents = [path]
        while parents[-1] not in ("", "/", "."):
            parents.append(posixpath.dirname(parents[-1]))
        return self._removed.isdisjoint(parents) and self._base.exists(path)

    def open(self, path: str, *, create: bool = False) -> File:
        if path in self._changed or (create and not self._exists_in_base(path)):
            self._changed.setdefault(path, bytearray())
            return _OverlayFile(path, None, self._changed)
        if not self._exists_in_base(path):
            raise FileNotFoundError(2, "No such file or directory", path)
        return _OverlayFile(path, self._base.open(path), self._changed)

    def exists(self, path: str) -> bool:
        return any(
            changed_path == path or changed_path.startswith(f"{path}/") for changed_path in self._changed
        ) or self._exists_in_base(path)

    def list(self, path: str) -> list[str]:
        created = {
            changed_path[len(path) + 1 :].split("/")[0]
            for changed_path in self._changed
            if changed_path.startswith(f"{path}/")
        }
        in_base = self._base.list(path) if self._exists_in_base(path) else []
        return sorted(created | {name for name in in_base if f"{path}/{name}" not in self._removed})

    def make_directories(self, path: str) -> None:
        """Do nothing: a directory of the overlay exists implicitly if it has files."""

    def rename(self, source: str, target: str) -> None:
        file = self.open(source)
        try:
            self._changed[target] = bytearray(file.read(0, file.size()))
        finally:
            file.close()
        self._removed.discard(target)
        self.remove(source)

    def remove(self, path: str) -> None:
        self._changed.pop(path, None)
        self._removed.add(path)

    def remove_tree(self, path: str) -> None:
        for changed_path in [changed_path for changed_path in self._changed if changed_path.startswith(f"{path}/")]:
            del self._changed[changed_path]
        self._removed.add(path)

    def sync_directory(self, path: str) -> None:
        """Do nothing: an overlay's changes are never persisted."""

    def free_bytes(self, path: str) -> int:
        return self._base.free_bytes(path)

    def overwrite_in_place(self, path: str) -> None:
        """Do nothing: an overlay's changes stay in memory."""

    def lock(self, path: str) -> File:
        return self._base.lock(path)
