"""Prepares the next blocks on worker threads while the current one is used. Arrow and NumPy release the GIL."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor

WORKERS = 2


def prefetch_map[Item, Result](
    items: Iterable[Item], transform: Callable[[Item], Result]
) -> Iterator[tuple[Item, Result]]:
    """Yield each item with `transform(item)`, in order, computing a few results in advance on threads."""
    with ThreadPoolExecutor(WORKERS) as pool:
        pending: deque[tuple[Item, Future[Result]]] = deque()
        for item in items:
            pending.append((item, pool.submit(transform, item)))
            if len(pending) > WORKERS:
                oldest, future = pending.popleft()
                yield oldest, future.result()
        while pending:
            oldest, future = pending.popleft()
            yield oldest, future.result()
