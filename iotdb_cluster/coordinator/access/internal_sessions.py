"""The sessions in which a node runs table statements on its own behalf."""

from __future__ import annotations

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.rpc.handler import Session


def administrator_session(node: NodeContext, client: str, database: str | None = None) -> Session:
    """Return a table session of the administrator in UTC. `client` identifies it in logs and process lists."""
    administrator = node.meta.state.auth.administrator
    return Session(0, administrator, "Z", client, CURRENT_DIALECT, tables=True, database=database)
