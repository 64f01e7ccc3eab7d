"""Restores of one database or table into a cluster that is in use.

The data is written to *staged* databases, which clients cannot reach and in which nothing expires. One command then
publishes all of it, or fails if a name has been taken.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import msgspec
from msgspec import structs

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.table_paths import TABLE_PATH_PREFIX
from iotdb_cluster.meta.databases import DatabaseRegistry
from iotdb_cluster.meta.derived_tables import NO_SOURCE
from iotdb_cluster.meta.saved_queries import with_sources_moved
from iotdb_cluster.meta.table_catalog import TableCatalog
from iotdb_cluster.meta.table_encoding import without_unset_fields
from iotdb_cluster.meta.templates import Template, TemplateRegistry
from iotdb_cluster.meta.ttls import TtlRules
from iotdb_cluster.tables.catalog import Database, Table

PARTIAL_RESTORES_MAX = 16


class RestoreSubject(msgspec.Struct, frozen=True):
    """Identifies a partial restore across its attempts.

    `tree_path` is the new path of a tree database. Tables get their names only when they are published.
    """

    snapshot: str
    database: str
    table: str = ""
    tree_path: str = ""

    @property
    def name(self) -> str:
        return f"{self.database}.{self.table}" if self.table else self.database


class PartialRestore(msgspec.Struct):
    """An incomplete partial restore. `tables` has the backup's definitions by their new ids."""

    subject: RestoreSubject
    attempt: int
    tables: dict[int, Table] = {}

    @property
    def new_ids(self) -> dict[int, int]:
        """The new id of each table, by its id in the backup."""
        return {table.id: new_id for new_id, table in self.tables.items()}

    @property
    def storage_paths(self) -> list[str]:
        if self.subject.tree_path:
            return [self.subject.tree_path]
        return [f"{TABLE_PATH_PREFIX}{new_id}" for new_id, table in self.tables.items() if table.has_storage]


class TreeDefinitions(msgspec.Struct, frozen=True):
    """The TTLs and templates that a restored tree database brings along, by their new paths."""

    ttl_ms: int | None
    ttl_rules: dict[str, int | None]
    templates: list[Template]
    template_paths: dict[str, str]

    def merged_with(self, rules: TtlRules, templates: TemplateRegistry) -> tuple[TtlRules, TemplateRegistry]:
        """Return copies of a cluster's rules and templates with these added. Raises CallerError on a conflict."""
        existing, rules, templates = dict(rules), TtlRules.load(rules), TemplateRegistry.load(templates.dump())
        for path, ttl_ms in self.ttl_rules.items():
            if path not in existing:
                rules.set(path, ttl_ms)
        for name, aligned, columns in self.templates:
            if name not in templates.names():
                templates.create(name, aligned, columns)
            elif templates.get(name).aligned != aligned or not set(columns) <= set(templates.get(name).columns):
                raise _refusal(f"the template {name} differs from the backup's: drop it, or restore into a new cluster")
        for path, name in self.template_paths.items():
            if (inherited := templates.of(path)) is None or inherited.name != name:
                templates.set(name, path)
        return rules, templates


class PartialRestores:
    """The incomplete partial restores, and their commands. A command that raises has changed nothing."""

    def __init__(self, dumped: Iterable[Any] = ()) -> None:
        self.pending = msgspec.convert(list(dumped), list[PartialRestore], str_keys=True)

    def dump(self) -> Any:
        dumped = msgspec.to_builtins(self.pending, str_keys=True)
        for restore in dumped:
            restore["tables"] = {new_id: without_unset_fields(fields) for new_id, fields in restore["tables"].items()}
        return dumped

    def by_attempt(self, attempt: int) -> PartialRestore:
        """Return the restore that an attempt is running. Raises CallerError if it may no longer do so."""
        for restore in self.pending:
            if restore.attempt == attempt:
                return restore
        raise _refusal("this restore was aborted, or superseded by another attempt")

    def begin(self, databases: DatabaseRegistry, index: int, subject: RestoreSubject, hashed_path: str) -> Any:
        restore = next((restore for restore in self.pending if restore.subject == subject), None)
        if restore is None and len(self.pending) >= PARTIAL_RESTORES_MAX:
            raise _refusal(f"{PARTIAL_RESTORES_MAX} restores are incomplete: finish or abort some")
        if subject.tree_path and not (restore and databases.is_staged(subject.tree_path)):
            databases.create(subject.tree_path, index, staged=True, hashed_path=hashed_path)
        if restore is None:
            self.pending.append(PartialRestore(subject, index))
        else:
            restore.attempt = index
        return {"attempt": index}

    def stage_table(
        self,
        catalog: TableCatalog,
        databases: DatabaseRegistry,
        index: int,
        restore: PartialRestore,
        table: Table,
        hashed_path: str,
    ) -> Any:
        new_id = next((new_id for new_id, old in restore.tables.items() if old.id == table.id), 0) or catalog.take_id()
        restore.tables[new_id] = table
        path = f"{TABLE_PATH_PREFIX}{new_id}"
        if table.has_storage and databases.by_path(path) is None:
            databases.create_hidden(path, index, staged=True, hashed_path=hashed_path)
        return {"path": path}

    def publish_tables(
        self,
        catalog: TableCatalog,
        databases: DatabaseRegistry,
        index: int,
        restore: PartialRestore,
        database: Database,
        stored_ttl: Callable[[int | None], int | None],
    ) -> None:
        stored_ids = {table.id: new_id for new_id, table in restore.tables.items() if table.has_storage}
        new_ids = restore.new_ids
        tables = [
            with_sources_moved(_relocate(table, new_id, database.name, stored_ids), database.name, new_ids, NO_SOURCE)
            for new_id, table in sorted(restore.tables.items())
        ]
        catalog.add_restored(database, tables)
        for table in tables:
            if table.has_storage:
                databases.publish(table.storage_path, stored_ttl(table.ttl_ms), index)
        self.pending.remove(restore)

    def publish_tree(self, databases: DatabaseRegistry, index: int, attempt: int, ttl_ms: int | None) -> None:
        restore = self.publishable(databases, attempt)
        databases.publish(restore.subject.tree_path, ttl_ms, index)
        self.pending.remove(restore)

    def publishable(self, databases: DatabaseRegistry, attempt: int) -> PartialRestore:
        """Return the restore that an attempt is running. Raises CallerError unless all its data is still staged."""
        restore = self.by_attempt(attempt)
        if not all(map(databases.is_staged, restore.storage_paths)):
            raise _refusal("restored data was lost with a removed node: run the restore again")
        return restore

    def abort(self, databases: DatabaseRegistry, index: int, attempt: int) -> None:
        restore = self.by_attempt(attempt)
        databases.begin_drop(list(filter(databases.is_staged, restore.storage_paths)), index, hidden=True)
        self.pending.remove(restore)


def _relocate(table: Table, new_id: int, database: str, stored_ids: dict[int, int]) -> Table:
    """Return a table with its new id and database. A line protocol source is valid only in its original database.

    A materialized view is stopped unless the rows of all its sources are restored too: a refresh would delete its own.
    """
    if (derivation := table.derivation) is not None:
        derivation = derivation.with_source_ids(lambda source: stored_ids.get(source.table_id, NO_SOURCE), database)
        if derivation.alert:  # the alert that it is a copy of may still be running
            derivation = structs.replace(derivation, alert=structs.replace(derivation.alert, is_paused=True))
    if (link := table.history_source) is not None:
        link = structs.replace(link, table_id=stored_ids.get(link.table_id, NO_SOURCE))
        table = structs.replace(table, history_source=link)
    if database != table.database:
        table = structs.replace(table, line_source=None, imported_from="")
    return structs.replace(table, id=new_id, database=database, derivation=derivation)


def _refusal(text: str) -> CallerError:
    return CallerError(Status.QUERY_PROCESS_ERROR, text)
