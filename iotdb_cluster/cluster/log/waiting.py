"""Waits until records are in the durable log."""

from __future__ import annotations

import asyncio

from iotdb_cluster.cluster.log.durable_log import DurableLog
from iotdb_cluster.cluster.log.record import Record


async def submit_and_wait(log: DurableLog, *records: Record) -> None:
    """Submit records, and wait until they and all submitted before are durable.

    The records are written even if the caller is cancelled.
    """
    done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def written() -> None:
        if not done.done():
            done.set_result(None)

    log.submit(list(records), written)
    await done
