"""Sorts and merges the memtables that queries read, so that small queries on the event loop find little to do."""

from __future__ import annotations

import logging

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.runtime.job_activity import note_failure, note_progress
from iotdb_cluster.runtime.maintenance import MaintenanceJob

logger = logging.getLogger(__name__)

ROUND_MS = 500


def sorting_job(node: NodeContext) -> MaintenanceJob:
    """Return the job that tidies the memtables of all replicas on a worker."""

    async def sort_memtables() -> None:
        due = [memtable for machine in node.machines.values() for memtable in machine.data.store.untidy_memtables()]
        while due:
            try:
                await node.world.workers.run(due.pop().tidy)
            except MemoryError:  # the rows stay as they are
                logger.warning("there is not enough memory to sort a memtable, so queries may be slower")
                note_failure("there is not enough memory")
            note_progress()

    return MaintenanceJob("memtable_sorting", sort_memtables, ROUND_MS, share=0.5)
