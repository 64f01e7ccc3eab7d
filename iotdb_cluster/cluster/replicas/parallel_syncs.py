"""Runs many small disk jobs that each wait for a sync. A file system commits concurrent syncs together."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable

from iotdb_cluster.runtime.tasks import cancel_and_wait
from iotdb_cluster.runtime.world import Pool, Workers

JOBS_PER_BATCH = 8  # jobs that a thread runs before it returns to the event loop


async def run_syncs(workers: Workers, jobs: Iterable[Callable[[], None]], threads: int) -> None:
    """Run independent jobs on up to `threads` threads. None is still running when this returns or raises."""
    waiting = deque(jobs)
    batch_size = max(1, min(JOBS_PER_BATCH, len(waiting) // threads))

    async def run_batches() -> None:
        while waiting:
            batch = [waiting.popleft() for _ in range(min(batch_size, len(waiting)))]
            await workers.run(_run_all, batch, pool=Pool.SYNC)

    tasks = [asyncio.ensure_future(run_batches()) for _ in range(min(threads, len(waiting)))]
    try:
        await asyncio.gather(*tasks)
    finally:
        await cancel_and_wait(*tasks)


def _run_all(jobs: Iterable[Callable[[], None]]) -> None:
    for job in jobs:
        job()
