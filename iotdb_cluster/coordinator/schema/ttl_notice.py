"""Tells the client that the TTL which its statement has set is in its grace period."""

from __future__ import annotations

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.warning_text import WarningText, present
from iotdb_cluster.common.wording import rounded_duration
from iotdb_cluster.meta import DatabaseRecord, MetaState
from iotdb_cluster.meta.ttl_policies import TtlPolicy
from iotdb_cluster.rpc.clients.replies import EXECUTED
from iotdb_cluster.rpc.handler import Completion


class PendingTtlNotice:
    """Compares the TTLs of the cluster before and after a statement. Create it before the change."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._applied = node.meta.state.applied  # a later database has a higher id
        self._before = {database.id: policy for database, policy in _policies_with_holds(node.meta.state)}

    def completion(self, *warnings: WarningText | None) -> Completion | None:
        """Return the statement's response, with the caller's warnings."""
        text = self._text()
        return Completion(text or EXECUTED, warnings=present(*warnings)) if text or any(warnings) else None

    def _text(self) -> str:
        state, grace_ms = self._node.meta.state, self._node.settings.ttl_grace_ms
        ttls_ms, waited_ms = list[int](), list[int]()
        for database, current in _policies_with_holds(state):
            holds = state.grace.holds[database.id]
            before = self._before.get(database.id, holds[0].policy)
            if current == before:
                continue
            ttl_ms = current.shortest_pending(before, state.grace.held_policy(database.id, current))
            # A new table has no rows to hide. Only a TTL that will hide some within the grace period is worth a notice.
            if ttl_ms is not None and (database.id <= self._applied or ttl_ms < grace_ms):
                ttls_ms.append(ttl_ms)
                waited_ms += [hold.waited_ms for hold in holds]
        if not grace_ms or not ttls_ms:
            return ""
        # A correction that is still too short does not restart the grace period.
        first, last = (rounded_duration(max(0, grace_ms - choose(waited_ms))) for choose in (max, min))
        return (
            f"Rows older than the TTL ({rounded_duration(min(ttls_ms))}) are hidden now, and will be erased in "
            f"{first if first == last else f'{first} to {last}'}. Until then, a longer TTL brings them back; "
            "iotdb nodetool erase-expired erases them at once."
        )


def _policies_with_holds(state: MetaState) -> list[tuple[DatabaseRecord, TtlPolicy]]:
    return [(database, state.ttl_policy(database)) for database in filter(None, map(state.database, state.grace.holds))]
