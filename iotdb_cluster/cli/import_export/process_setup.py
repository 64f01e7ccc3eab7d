"""Prepares a process that does nothing but import, export or print rows."""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import gc
import sys

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3  # parameters of glibc's mallopt
HEAP_BLOCK_BYTES_MAX = 32 << 20  # a larger block gets its own mapping; glibc allows no higher limit
FREE_HEAP_BYTES_MAX = 128 << 20
ALLOCATIONS_PER_COLLECTION = 100_000


class _WithoutPandas:
    """An import hook that hides pandas. Arrow would load it on first use, only to recognize its objects."""

    @staticmethod
    def find_spec(name: str, _path: object = None, _target: object = None, /) -> None:
        if name == "pandas":
            raise ModuleNotFoundError("this command does not use pandas", name=name)


def keep_freed_memory() -> None:
    """Make the C library reuse large freed blocks instead of returning them to the operating system."""
    with contextlib.suppress(AttributeError):  # the C library is not glibc
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_MMAP_THRESHOLD, HEAP_BLOCK_BYTES_MAX)
        mallopt(_M_TRIM_THRESHOLD, FREE_HEAP_BYTES_MAX)


def prepare_process() -> None:
    """Tune memory management and imports for the rest of the process. Call it before Arrow is loaded."""
    sys.meta_path.insert(0, _WithoutPandas())
    # Each part of a file needs buffers of the same sizes. Unless freed ones are kept, all their pages fault again.
    keep_freed_memory()
    gc.set_threshold(ALLOCATIONS_PER_COLLECTION)  # loading modules creates many objects and little garbage
    atexit.register(gc.freeze)  # spares the final collection
