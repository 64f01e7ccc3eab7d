"""Makes each access to a backup's directory or object store a call that is abandoned if it hangs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any, cast

from iotdb_cluster.backup.mounts import backup_files
from iotdb_cluster.runtime.outside_calls import call_outside, clean_up_outside
from iotdb_cluster.runtime.world import File, FileSystem

SLOWEST_BYTES_PER_S = 2_000  # a transfer at this rate is not taken to hang
_END: Any = object()


class _Outside:
    """A proxy whose methods, and the steps of the iterators that they return, are calls to a place."""

    def __init__(self, target: Any, place: str, transfer_bytes: Callable[..., int] = lambda *_: 0) -> None:
        self._target = target
        self._place = place
        self._transfer_bytes = transfer_bytes

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._target, name)
        return partial(self._call, name, attribute) if callable(attribute) else attribute

    def _call(self, name: str, method: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        extra_s = self._transfer_bytes(name, *args) / SLOWEST_BYTES_PER_S
        result = call_outside(self._place, partial(method, *args, **options), extra_s=extra_s)
        return self._steps(result) if isinstance(result, Iterator) else result

    def _steps[T](self, items: Iterator[T]) -> Iterator[T]:
        while (item := call_outside(self._place, next, items, _END)) is not _END:
            yield item


class _OutsideFile(_Outside):
    def close(self) -> None:
        clean_up_outside(self._place, self._target.close)


class _OutsideFiles(_Outside):
    def open(self, path: str, *, create: bool = False) -> File:
        return self._open(partial(self._target.open, path, create=create))

    def open_read_only(self, path: str) -> File:
        return self._open(partial(self._target.open_read_only, path))

    def _open(self, open_file: Callable[[], File]) -> File:
        def open_and_register() -> _OutsideFile:
            file = _OutsideFile(open_file(), self._place)
            if_abandoned.callback(file.close)
            return file

        with ExitStack() as if_abandoned:
            file = call_outside(self._place, open_and_register)
            if_abandoned.pop_all()
        return cast(File, file)


def outside_files(files: FileSystem, directory: str) -> FileSystem:
    """Return `files` for use in the directory of a backup."""
    return cast(FileSystem, _OutsideFiles(backup_files(files), directory))


def outside_store[T](open_store: Callable[[], T], location: str, transfer_bytes: Callable[..., int]) -> T:
    """Open an object store. `transfer_bytes(method, *arguments)` returns how much a call may have to transfer."""
    return cast(T, _Outside(call_outside(location, open_store), location, transfer_bytes))
