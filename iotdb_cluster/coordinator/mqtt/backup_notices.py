"""Tells a node that did not respond to a replay that a backup which it is pinning may lack replayed values.

A notice is the record of a session that no client can open. It is thus replicated and expires like one.
"""

from __future__ import annotations

from collections.abc import Collection

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.coordinator.mqtt.records import record_key
from iotdb_cluster.coordinator.mqtt.sessions import unowned_record
from iotdb_cluster.meta import MetaState, commands
from iotdb_cluster.meta.mqtt_records import RecordChange, RecordKind


def _key(node_id: int) -> bytes:
    return record_key(f"\0replay {node_id}")  # a client identifier cannot contain U+0000


async def post_replay_notices(node: NodeContext, node_ids: Collection[int]) -> None:
    """Commit a new notice for each of these nodes. Raises CallerError."""
    user = node.meta.state.auth.administrator
    value = unowned_record(node.world.clock.wall_ms())
    changes = tuple(RecordChange(RecordKind.SESSION, user, _key(node_id), value) for node_id in sorted(node_ids))
    await node.meta.propose(commands.ChangeMqttRecords(changes), node.write_deadline())


def replay_notice(state: MetaState, node_id: int) -> bytes:
    """Return the latest notice for a node, which is empty if there was none in the last day."""
    return state.mqtt_records[RecordKind.SESSION].get(state.auth.administrator, _key(node_id))
