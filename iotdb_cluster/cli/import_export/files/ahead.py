"""Work on the next blocks while this one is used: the libraries that do it leave the interpreter free."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TypeVar

WORKERS = 2
_Item = TypeVar("_Item")
_Made = TypeVar("_Made")


def ahead(items: Iterable[_Item], make: Callable[[_Item], _Made]) -> Iterator[tuple[_Item, _Made]]:
    """Each item with what is made of it, in order; a few are held at once."""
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
