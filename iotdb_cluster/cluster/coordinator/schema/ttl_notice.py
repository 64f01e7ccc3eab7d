"""Tells the client that its statement has started the grace period of a TTL."""

from __future__ import annotations

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.durations import rounded_duration
from iotdb_cluster.rpc.handler import Completion


class PendingTtlNotice:
    """Compares the TTLs of the cluster before and after a statement. Create it before the change."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._holds = {key: [hold.policy for hold in holds] for key, holds in node.meta.state.grace.holds.items()}

    def completion(self, warning: str) -> Completion | None:
        """Return the statement's response, with a warning of the caller's unless that is empty."""
        text = " ".join(filter(None, [warning, self._text()]))
        return Completion(text) if text else None

    def _text(self) -> str:
        state, grace_ms = self._node.meta.state, self._node.settings.ttl_grace_ms
        changed = [
            key for key, holds in state.grace.holds.items() if [hold.policy for hold in holds] != self._holds.get(key)
        ]
        ttls = [state.ttl_policy(database).shortest for database in filter(None, map(state.database, changed))]
        if not grace_ms or (ttl_ms := min((ttl for ttl in ttls if ttl is not None), default=None)) is None:
            return ""
        return (
            f"Rows older than the TTL ({rounded_duration(ttl_ms)}) are hidden now, and will be erased in "
            f"{rounded_duration(grace_ms)}. Until then, a longer TTL brings them back; nodetool erase-expired erases "
            "them at once."
        )
