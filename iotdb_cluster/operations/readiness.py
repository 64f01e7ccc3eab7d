"""Tests whether a node can serve requests: it must reach a leader with a quorum in every group that it depends on."""

from __future__ import annotations

import asyncio

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import READ_SCHEMA, Deadline, ReadSchema
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.query.metadata.schema_reads import HasTag

READY_MS_MAX = 2_000  # longer than an election, so that a failover does not fail the probe


async def unready_reason(node: NodeContext) -> str:
    """Return why reads and writes would fail now, or an empty string."""
    deadline = node.patient_deadline(READY_MS_MAX)
    try:
        await node.meta.barrier(deadline)
    except CallerError:
        return "the node cannot reach a quorum of the meta group"
    groups = list(node.meta.state.table.counts())
    available = await asyncio.gather(*(_is_available(node, group, deadline) for group in groups))
    missing = [str(group) for group, is_available in zip(groups, available, strict=True) if not is_available]
    return f"the node cannot reach a quorum of these data groups: {', '.join(missing)}" if missing else ""


async def _is_available(node: NodeContext, group: int, deadline: Deadline) -> bool:
    # A strong read of no databases costs only the leader's barrier.
    request = ReadSchema.of(group, "strong", [], HasTag(""))
    try:
        async with deadline.timeout():
            await node.send_to_leader(group, READ_SCHEMA, request, deadline)
    except (CallerError, TimeoutError):
        return False
    return True
