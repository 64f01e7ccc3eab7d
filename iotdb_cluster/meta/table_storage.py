"""Applies changes to the table catalog, and to the hidden databases that store the tables' data."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any

import msgspec

from iotdb_cluster.auth import AuthState
from iotdb_cluster.common.errors import CallerError, Status, incomplete_restore_error
from iotdb_cluster.meta import commands, tag_grants
from iotdb_cluster.meta.databases import DatabaseRegistry
from iotdb_cluster.meta.kept_table import KEPT_TABLE
from iotdb_cluster.meta.receivers import Receivers
from iotdb_cluster.meta.records import NodeRecord
from iotdb_cluster.meta.table_catalog import TableCatalog
from iotdb_cluster.tables.changes import (
    AnyChange,
    CreateDatabase,
    CreateKeptTable,
    CreateLineDatabase,
    DefineDerivedTable,
    DefineHistory,
    DropDatabase,
    DropTable,
    RenameColumn,
)


def change_tables(
    catalog: TableCatalog,
    databases: DatabaseRegistry,
    auth: AuthState,
    receivers: Receivers | None,
    index: int,
    command: commands.ChangeTables,
    restoring: bool,
    stored_ttl: Callable[[int | None], int | None],
    keeps_backslashes: bool,
) -> Any:
    """Apply a meta command that changes the table catalog, and return its result.

    A refusal by the catalog is returned instead of raised, which preserves its IoTDB 2.0 status code. Without
    `receivers`, those of an alert are not checked, as in the log of an earlier release.
    """
    try:
        change = msgspec.convert(command.change, AnyChange)
    except msgspec.ValidationError as error:
        raise CallerError(
            Status.INTERNAL_SERVER_ERROR, f"a change of the table catalog is malformed: {error}"
        ) from None
    # A new table or column could get an id that the backup uses, and a renamed table would be installed twice.
    if restoring and not isinstance(change, CreateDatabase | CreateLineDatabase | DropDatabase | DropTable):
        raise incomplete_restore_error()
    if isinstance(change, CreateKeptTable):  # unlike other tables, it always has the same path
        if (storage := databases.by_path(KEPT_TABLE.storage_path)) is None:
            databases.create_hidden(KEPT_TABLE.storage_path, index)
        elif storage.dropping:
            raise CallerError(Status.STORAGE_GROUP_NOT_READY, "lost MQTT messages are being removed: try again")
    renamed = catalog.get(change.database, change.table) if isinstance(change, RenameColumn) else None
    history = renamed and catalog.history_of(renamed)
    try:
        if receivers is not None and isinstance(change, DefineDerivedTable):
            receivers.check_definition(auth, catalog, change)
        removed, stored = catalog.apply(change, keeps_backslashes=keeps_backslashes)
    except CallerError as error:
        return {"refused": [error.detailed_code, error.message]}
    dropped = [table.storage_path for table in removed if stored is None or stored.id != table.id]
    databases.begin_drop([path for path in dropped if databases.by_path(path)], index, hidden=True)
    if dropped:
        tag_grants.forget_dropped_tables(auth, catalog)
    if isinstance(change, RenameColumn):
        tag_grants.follow_renamed_tags(auth, catalog, [*removed, *filter(None, [history])])
    if isinstance(change, DefineDerivedTable | DefineHistory) and stored is not None and not removed:
        tag_grants.bind_granted_tags(auth, catalog, change.database, change.granted_tags or ())
    if stored is not None and stored.has_storage:
        if not removed:
            databases.create_hidden(stored.storage_path, index)
        if not removed or removed[0].ttl_ms != stored.ttl_ms:
            databases.set_ttl(stored.storage_path, stored_ttl(stored.ttl_ms), index, hidden=True)
    return {}


def check_starts(nodes: Iterable[NodeRecord], announced: Collection[tuple[int, int]]) -> None:
    """Raise CallerError if a node has joined or restarted since a change was announced, and so does not expect it."""
    for node in nodes:
        if node.registered and (node.id, node.start) not in announced:
            text = f"the table was not changed, because node {node.id} started during the statement: run it again"
            raise CallerError(Status.STORAGE_GROUP_NOT_READY, text)


def restore_storage(
    catalog: TableCatalog, databases: DatabaseRegistry, index: int, path: str, hashed_path: str
) -> None:
    """Create the hidden database of a restored table, unless an earlier attempt did."""
    if all(table.storage_path != path for table in catalog.all_tables()):
        raise CallerError(Status.METADATA_ERROR, f"the table of {path} was dropped during the restore")
    if databases.by_path(path) is None:
        databases.create_hidden(path, index, hashed_path=hashed_path)


def drop_lost_tables(catalog: TableCatalog, databases: DatabaseRegistry, index: int, paths: Collection[str]) -> None:
    """Remove the tables whose hidden databases were dropped because their schema was lost, and their internal ones."""
    for table in list(catalog.all_tables()):
        if table.storage_path in paths:
            removed, _ = catalog.apply(DropTable(table.database, table=table.name, if_exists=True))
            intact = [item.storage_path for item in removed if item.storage_path not in paths]
            databases.begin_drop(list(filter(databases.by_path, intact)), index, hidden=True)
