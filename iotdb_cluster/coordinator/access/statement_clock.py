"""Delays the statements that read the clock until a node that has just started has checked it."""

from __future__ import annotations

import re

from iotdb_cluster.cluster.replicas import NodeContext

# Other statements proceed, so that a node without a majority can still be inspected.
_MAY_READ_CLOCK = re.compile(r"\A\s*(?:insert|delete|update)\b|\b(?:now|current_\w+)\b", re.IGNORECASE)


async def confirm_clock_for(node: NodeContext, statement: str) -> None:
    """Wait for `NodeContext.confirm_clock` if parsing this statement may read the clock."""
    if not node.clock.confirmed.is_set() and _MAY_READ_CLOCK.search(statement):
        await node.confirm_clock()
