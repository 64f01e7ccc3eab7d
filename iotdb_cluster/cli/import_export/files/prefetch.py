"""Prepares the next blocks on worker threads while the current one is used. Arrow and NumPy release the GIL."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TypeVar

WORKERS = 2
_Item = TypeVar("_Item")
_Result = TypeVar("_Result")


def prefetch_map(items: Iterable[_Item], transform: Callable[[_Item], _Result]) -> Iterator[tuple[_Item, _Result]]:
    """Yield each item with `transform(item)`, in order, computing a few results in advance on threads."""
    with ThreadPoolExecutor(WORKERS) as pool:
        pending: deque[tuple[_Item, Future[_Result]]] = deque()
        for item in items:
            pending.append((item, pool.submit(transform, item)))
            if len(pending) > WORKERS:
                oldest, future = pending.popleft()
                yield oldest, future.result()
        while pending:
            oldest, future = pending.popleft()
            yield oldest, future.result()
