"""Repeats the copying steps of backups and restores under the rule for all copies; see docs/design/copies.md."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, CorruptData, NoRoom

logger = logging.getLogger(__name__)

RETRY_MS = 2_000
ROOM_WAIT_MS_MAX = 300_000  # a job must end, because a script waits for it and it blocks the node's other jobs
_WAITING = "waiting for disk space; `iotdb doctor` names the node"


async def retry_copy[T](
    node: NodeContext,
    job: Job,
    name: str,
    step: Callable[[], Awaitable[T]],
    may_retry: Callable[[CallerError | CorruptData], bool] = lambda _: False,
) -> T:
    """Repeat a step while it lacks disk space, or while `may_retry(error)` is true. Reports call it `name`."""
    patience = None
    note = "" if job.note == _WAITING else job.note  # a concurrent step may be waiting
    try:
        while True:
            try:
                return await step()
            except (CallerError, CorruptData) as error:
                if isinstance(error, NoRoom):
                    patience = patience or node.deadline(ROOM_WAIT_MS_MAX)
                    if patience.passed:
                        raise NoRoom(f"{error.message}; free some space, and run the {job.name} again") from None
                    job.note = _WAITING
                elif not may_retry(error):
                    raise
                logger.warning("retrying %s: %s", name, error)
                pause_ms = node.copy_failures.record(name, error, RETRY_MS, lambda: not job.ended)
            await asyncio.sleep(pause_ms / 1000)
            job.note = note
    finally:
        node.copy_failures.clear(name)
