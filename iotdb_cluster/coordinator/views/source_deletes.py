"""Tells users that a delete in a source also changes the history of its materialized views."""

from __future__ import annotations

from collections.abc import Callable

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.view_binding import source_cutoff
from iotdb_cluster.rpc.clients.replies import EXECUTED
from iotdb_cluster.rpc.handler import Completion, Session
from iotdb_cluster.schema import Glob, PathPattern, split_path
from iotdb_cluster.sql.ast.statements import Delete, DeletePartition, DeleteStorageGroups, DeleteTimeseries, Statement
from iotdb_cluster.tables.catalog import Table

VIEWS_SHOWN_MAX = 5


def table_delete_warning(node: NodeContext, session: Session, table: Table, last: int = INT64_MAX) -> Completion | None:
    """Return a warning if a delete of a table's rows up to the time `last` reaches unfrozen windows of its views."""
    return _warning(node, session, lambda source: source.id == table.id, last)


def tree_delete_warning(node: NodeContext, session: Session, statement: Statement) -> Completion | None:
    """Return a warning if an executed statement is a delete that can reach unfrozen windows of views over the tree."""
    if not isinstance(statement, Delete | DeletePartition | DeleteStorageGroups | DeleteTimeseries):
        return None
    paths = (statement.path,) if isinstance(statement, DeletePartition) else statement.paths
    last = statement.end if isinstance(statement, Delete) else INT64_MAX
    if isinstance(statement, DeletePartition):
        last = (max(statement.partitions) + 1) * node.partition_interval - 1

    def is_affected(source: Table) -> bool:
        if source.view is None:
            return False
        nodes = split_path(source.view.prefix)
        patterns = (
            Glob.parse(path).enclosing_pattern if statement.exact else PathPattern.parse(path) for path in paths
        )
        prefixes = (pattern.literal_prefix for pattern in patterns)
        return any(prefix[: len(nodes)] == nodes[: len(prefix)] for prefix in prefixes)

    return _warning(node, session, is_affected, last)


def _warning(node: NodeContext, session: Session, is_affected: Callable[[Table], bool], last: int) -> Completion | None:
    state = node.meta.state
    views = [
        view
        for view in state.tables.derived_tables()
        if not view.alert
        and any(is_affected(source) for _, source in state.tables.sources_of(view))
        and last >= source_cutoff(node, view)
    ]
    if not views:
        return None
    names = [view.full_name for view in filter(TableAccess(node, session).sees, views)]
    listed = f" ({', '.join(names[:VIEWS_SHOWN_MAX])})" if names else ""
    warning = WarningText(
        f"The deleted rows also leave the unfrozen windows of materialized views{listed}. To delete rows and keep "
        "their aggregates, first run ALTER MATERIALIZED VIEW ... FREEZE BEFORE."
    )
    return Completion(EXECUTED, warnings=(warning,))
