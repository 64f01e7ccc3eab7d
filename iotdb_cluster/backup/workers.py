"""Runs the blocking and concurrent steps of backups and restores."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from iotdb_cluster.runtime.tasks import cancel_and_wait
from iotdb_cluster.runtime.world import Pool, World

TRANSFERS_MAX = 4  # objects or pieces of files that a node holds in memory at a time


async def blocking[T](world: World, work: Callable[..., T], *arguments: Any) -> T:
    """Run `work` on a thread that neither flushes nor queries depend on."""
    return await world.workers.run(work, *arguments, pool=Pool.BACKUP)


async def for_each[T](items: Iterable[T], work: Callable[[T], Awaitable[object]], limit: int = TRANSFERS_MAX) -> None:
    """Await `work` for every item, `limit` at a time. The first failure cancels the rest and is raised."""
    remaining = iter(items)

    async def drain() -> None:
        for item in remaining:
            await work(item)
            await asyncio.sleep(0)

    tasks = [asyncio.ensure_future(drain()) for _ in range(limit)]
    try:
        await asyncio.gather(*tasks)
    finally:
        await cancel_and_wait(*tasks)
