"""Prepares the next blocks on worker threads while the current one is used. Arrow and NumPy release the GIL."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TypeVar

WORKERS = 2
_Item = TypeVar("_Item")
_Made = TypeVar("_Made")


def ahead(items: Iterable[_Item], make: Callable[[_Item], _Made]) -> Iterator[tuple[_Item, _Made]]:
    """Yield each item with `transform(item)`, in order, computing a few results in advance on threads."""
    with ThreadPoolExecutor(WORKERS) as pool:
        waiting: deque[tuple[_Item, Future[_Made]]] = deque()
        for item in items:
            waiting.append((item, pool.submit(make, item)))
            if len(waiting) > WORKERS:
                done, made = waiting.popleft()
                yield done, made.result()
        while waiting:
            done, made = waiting.popleft()
            yield done, made.result()
