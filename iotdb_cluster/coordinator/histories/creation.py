"""Gives a table the history that one of its alerts needs."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import count

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.tables.inherited_tags import tags_of_view
from iotdb_cluster.meta.histories import history_name
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import Table


async def define_history(node: NodeContext, source: Table, attribute_ids: Iterable[int]) -> None:
    """Let all nodes record the changes of these attributes. Raises CallerError."""
    state = node.meta.state
    source = state.tables.current(source)
    names = (history_name(source.name, number) for number in count(1))
    name = next(name for name in names if state.tables.get(source.database, name) is None)
    copies = {tag.name: tag.name for tag in source.tags}
    is_new = state.tables.history_of(source) is None
    granted = await tags_of_view(state, ObjectName(source.database, name), source, copies) if is_new else ()
    deadline = node.write_deadline()
    await change_catalog(
        node, changes.DefineHistory(source.database, source.id, tuple(attribute_ids), name, granted), deadline
    )
    await node.meta.settle(deadline)
