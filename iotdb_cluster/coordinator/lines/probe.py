"""Checks a write without lines, with which collectors test their settings."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.lines.catalog import check_lengths, creation_error
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.meta.table_catalog import check_line_database_name
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.turns import next_turn
from iotdb_cluster.tables.errors import TableStatus, semantic_error


async def require_writable_table(node: NodeContext, session: Session, bucket: str) -> None:
    """Raise the error that a line would get, unless the user may write or create some table in the bucket."""
    spelling, _, policy = bucket.partition("/")
    check_lengths(spelling, policy)
    access = TableAccess(node, session)
    new_table = ObjectName(spelling.lower())  # stands for a table that no grant names
    if _refusal(node, access, new_table) is None:
        return

    await node.meta.barrier(node.write_deadline())  # another node may just have added the grant or the table
    if (error := _refusal(node, access, new_table)) is None:
        return
    for scope in _named_tables(node, session.user, new_table.database):
        if _refusal(node, access, scope) is None:
            return
        await next_turn()
    if error.detailed_code == TableStatus.TABLE_NOT_EXIST:
        raise semantic_error(f"'{spelling}' has no table that you may write, and enable_auto_create_schema is false")
    raise error


def _named_tables(node: NodeContext, user: str, database: str) -> Iterator[ObjectName]:
    """Return the tables of a database that exist, and those that the user's grants name."""
    state = node.meta.state
    granted = [scope for _, grants in state.auth.table_grants(user) for scope, _, _ in grants.rows()]
    granted += [grant.scope for grants in state.auth.tag_grants(user).values() for grant in grants.options]
    existing = [ObjectName(database, table.name) for table in state.tables.tables(database)]
    return chain((scope for scope in granted if scope.database == database and scope.table), existing)


def _refusal(node: NodeContext, access: TableAccess, scope: ObjectName) -> CallerError | None:
    """Return the error that every line for a table would get, if any."""
    try:
        if node.meta.state.tables.get(*scope) is not None:
            access.stored_table(scope, TablePrivilege.INSERT, by_tag=True)
            return None
        access.require(TablePrivilege.INSERT, scope, by_tag=True)
        if node.meta.state.tables.database(scope.database) is None:
            check_line_database_name(scope.database)
    except CallerError as error:
        return error
    return creation_error(node, access, scope, False, "line")
