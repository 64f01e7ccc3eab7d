"""Restores one database or table into a cluster that is in use; `meta.partial_restores` has the protocol."""

from __future__ import annotations

import shlex
from typing import Any, NamedTuple

from msgspec import UNSET, structs

from iotdb_cluster.auth.passwords import account_id
from iotdb_cluster.backup.restore.data import DataRestore
from iotdb_cluster.backup.restore.metadata import COMMAND_MS
from iotdb_cluster.backup.restore.series import PathTooLong
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.nodetool import AbortedRestores, RestoreResult
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.coordinator.tables.inherited_tags import tags_of_restored
from iotdb_cluster.meta import DatabaseRecord, MetaState, commands
from iotdb_cluster.meta.partial_restores import PartialRestore, RestoreSubject, TreeDefinitions
from iotdb_cluster.meta.records import NO_OWNER
from iotdb_cluster.meta.table_catalog import with_owner
from iotdb_cluster.meta.ttls import SUBTREE_SUFFIX
from iotdb_cluster.tables.catalog import Database, Table
from iotdb_cluster.tables.changes import GrantedTags

NAMES_SHOWN_MAX = 20


class RestoreSelection(NamedTuple):
    """The options `--database`, `--table` and `--as`."""

    database: str
    table: str
    new_database: str

    def incomplete(self, state: MetaState) -> list[PartialRestore]:
        """Return the cluster's incomplete restores of this database or table."""
        names = (self.database, self.table.lower()), (self.database.lower(), self.table.lower())
        return [
            restore
            for restore in state.partial_restores.pending
            if (restore.subject.database, restore.subject.table) in names
        ]

    def resumable_snapshots(self, state: MetaState) -> list[str]:
        """Return the snapshots of the incomplete restores whose staged data this selection would reuse."""
        subjects = [restore.subject for restore in self.incomplete(state)]
        return [
            subject.snapshot for subject in subjects if subject.tree_path in ("", self.new_database or self.database)
        ]

    def table_in(self, backup: MetaState) -> str:
        """Return the name that the table has in a backup, where a sender's spelling may have got a suffix."""
        return backup.tables.stored_name(self.database.lower(), self.table)

    def is_in(self, backup: MetaState) -> bool:
        """Return whether a backup has this table or database. For a tree database, the table is ignored."""
        if any(database.path == self.database for database in backup.databases()):
            return True
        catalog, name = backup.tables, self.database.lower()
        return (catalog.get(name, self.table_in(backup)) if self.table else catalog.database(name)) is not None

    def not_found(self, backup: MetaState, advice: str = "choose another one") -> CallerError:
        """Return the error for a backup that lacks this table or database. It lists those that the backup has."""
        if (source := backup.tables.database(self.database.lower())) is not None:
            subject = f"table {source.name}.{self.table.lower()}"
            names = [table.name for table in backup.tables.tables(source.name)]
        else:
            subject = f"database {self.database}"
            names = [database.name for database in backup.tables.databases()]
            names += [database.path for database in backup.databases()]
        database, _, table = (self.table or self.database).lower().partition(".")
        if backup.tables.get(database, table) is not None:
            advice = f"use --database {shlex.quote(database)} --table {shlex.quote(table)}"
        shown = ", ".join(names[:NAMES_SHOWN_MAX] + ["..."] * (len(names) > NAMES_SHOWN_MAX)) or "none"
        return _invalid(f"this backup has no {subject} (it has {shown}): {advice}")


async def _propose(node: NodeContext, command: commands.Command) -> Any:
    return await node.meta.propose(command, node.deadline(COMMAND_MS))


async def abort_restores(node: NodeContext, selection: RestoreSelection) -> AbortedRestores:
    """Drop the staged data of the incomplete restores of a database or table."""
    await node.meta.barrier(node.deadline(COMMAND_MS))
    if not (restores := selection.incomplete(node.meta.state)):
        raise _invalid("no such restore is incomplete: `iotdb nodetool status` lists those that are")
    for restore in restores:
        await _propose(node, commands.AbortPartialRestore(restore.attempt))
    return AbortedRestores([restore.subject.name for restore in restores])


class SelectiveRestore:
    """One attempt to restore a selection. Accounts and grants are not restored: those of the cluster apply."""

    def __init__(self, node: NodeContext, data: DataRestore, selection: RestoreSelection) -> None:
        self._node = node
        self._data = data
        self._selection = selection
        self._backup = data.archive.meta
        self._attempt = 0

    async def run(self) -> RestoreResult:
        name, trees = self._selection.database, {database.path: database for database in self._backup.databases()}
        if name in trees and not self._selection.table:
            restored = await self._restore_tree(trees[name])
        elif (database := self._backup.tables.database(name.lower())) is not None:
            restored = await self._restore_tables(database)
        elif name in trees:
            raise _invalid(f"{name} is a database of the tree model and has no tables: omit --table")
        else:
            raise self._selection.not_found(self._backup)
        await self._node.meta.settle(self._node.deadline(COMMAND_MS))
        result = await self._data.summary()
        if any(alert.full_name in restored for alert in self._node.meta.state.tables.alerts()):
            warning = WarningText("the restored alerts send no messages until you run ALTER ALERT ... RESUME")
            result = structs.replace(result, warnings=[*(result.warnings or ()), warning])
        stopped, broken = self._stopped_views(restored), self._broken_views(restored)
        return structs.replace(result, restored=restored, stopped_views=stopped, broken_views=broken or UNSET)

    def _stopped_views(self, restored: list[str]) -> list[str]:
        """Return the materialized views without a source or owner that were restored, or whose source was."""
        state, stopped = self._node.meta.state, []
        for view in state.tables.derived_tables():
            old_sources = (source for _, source in self._backup.tables.sources_of(view))
            is_affected = any(table.full_name in restored for table in (view, *old_sources))
            if is_affected and (not state.tables.has_all_sources(view) or view.owner == NO_OWNER):
                stopped.append(view.full_name)
        return stopped

    def _broken_views(self, restored: list[str]) -> list[str]:
        """Return the saved queries without a source or owner that were restored, or whose source was."""
        catalog, names = self._node.meta.state.tables, set(restored)
        old_ids = {table.id for table in self._backup.tables.all_tables() if table.full_name in names}
        ids = {table.id for table in catalog.all_tables()}
        return [
            view.full_name
            for view in catalog.saved_queries()
            if (view.full_name in names or view.source_ids & old_ids)
            and (view.source_ids - ids or (view.query is not None and view.query.owner == NO_OWNER))
        ]

    async def _begin(self, sources: list[DatabaseRecord], database: str, table: str = "", tree_path: str = "") -> None:
        await self._data.prepare(sources)
        subject = RestoreSubject(self._data.archive.fingerprint, database, table, tree_path)
        if all(restore.subject != subject for restore in self._node.meta.state.partial_restores.pending):
            await self._data.check_room()
        hashed_path = self._data.hashed_path(sources[0], tree_path) if tree_path else ""
        self._attempt = (await _propose(self._node, commands.BeginPartialRestore(subject, hashed_path)))["attempt"]
        await self._node.meta.settle(self._node.deadline(COMMAND_MS))  # stops an earlier attempt on another node

    def _check_attempt(self) -> None:
        self._node.meta.state.partial_restores.by_attempt(self._attempt)

    async def _restore_tables(self, source: Database) -> list[str]:
        name = self._selection.table_in(self._backup)
        target = self._selection.new_database.lower() or source.name
        tables = [table for table in self._backup.tables.tables(source.name) if name in ("", table.name)]
        if name and not tables:
            raise self._selection.not_found(self._backup)
        tables += list(filter(None, map(self._backup.tables.internal_table_of, tables)))
        tables += list(filter(None, map(self._backup.tables.history_of, tables if name else ())))
        database = source if target == source.name else Database(target, source.ttl_ms)
        if self._data.options.without_ttl:
            database = structs.replace(database, ttl_ms=None)
            tables = [structs.replace(table, ttl_ms=None) for table in tables]
        self._node.meta.state.tables.check_restorable(target, tables, is_renamed=target != source.name)
        await self._granted_tags(tables, target)  # a refusal should come before the copy
        storages = [self._backup.table_storage(table.storage_path) for table in tables]
        await self._begin(list(filter(None, storages)), source.name, name)
        for table, storage in zip(tables, storages, strict=True):
            definition = self._with_valid_owner(self._data.definition_of(table))
            command = commands.StageTable(self._attempt, definition, self._data.hashed_path(storage))
            staged = await _propose(self._node, command)
            if storage is not None:
                await self._data.restore(storage, staged["path"], self._check_attempt)
        bindings = await self._granted_tags(tables, target)

        state = self._node.meta.state
        keeps_names = target == source.name
        sent_names = tuple(state.links.names_to_restore(self._backup.links, tables)) if keeps_names else ()
        await _propose(self._node, commands.PublishTables(self._attempt, database, bindings, sent_names))
        return [f"{target}.{table.name}" for table in tables if not table.is_internal]

    async def _granted_tags(self, tables: list[Table], database: str) -> tuple[GrantedTags, ...]:
        """Return the tags that the cluster's grants must test in restored tables. Raises CallerError if in doubt."""
        bindings: list[GrantedTags] = []
        for table in tables:
            bindings += await tags_of_restored(self._node.meta.state, self._backup.auth, table, database)
        return tuple(bindings)

    def _with_valid_owner(self, table: Table) -> Table:
        """Stop a materialized view or a saved query if its owner's account is not in this cluster."""
        if (definition := table.derivation or table.query) is None or definition.owner is None:
            return table
        old, new = (state.auth.password_of(definition.owner) for state in (self._backup, self._node.meta.state))
        if old and new and account_id(old) == account_id(new):
            return table
        return with_owner(table, NO_OWNER)

    async def _restore_tree(self, source: DatabaseRecord) -> list[str]:
        state, path = self._node.meta.state, self._selection.new_database or source.path
        if not path.startswith("root."):
            raise _invalid(f"{source.path} is a database of the tree model: give --as a path such as root.restored")
        if (existing := state.live_database_of(path)) is not None:
            raise _invalid(f"{existing.path} already exists: use --merge, or another database with --as")
        definitions = self._tree_definitions(source, path)
        if (template := state.templates.of(path)) is not None and path not in definitions.template_paths:
            raise _invalid(f"the template {template.name} applies to {path}: choose another path with --as")
        definitions.merged_with(state.ttl_rules, state.templates)  # reports conflicts before any data is written
        await self._begin([source], source.path, tree_path=path)
        try:
            await self._data.restore(source, path, self._check_attempt)
        except PathTooLong:  # no attempt could finish this restore
            await _propose(self._node, commands.AbortPartialRestore(self._attempt))
            raise
        await _propose(self._node, commands.PublishTree(self._attempt, definitions))
        return [path]

    def _tree_definitions(self, source: DatabaseRecord, path: str) -> TreeDefinitions:
        """Return the TTLs and templates that give the database at `path` the behavior that it had in the backup."""
        backup, current = self._backup, self._node.meta.state.ttl_rules

        def relocate(by_path: dict[str, Any]) -> dict[str, Any]:
            inside = [old for old in by_path if f"{old}.".startswith(f"{source.path}.")]
            return {path + old.removeprefix(source.path): by_path[old] for old in inside}

        ttl_ms, rules = None, {}
        if not self._data.options.without_ttl:
            rules, ttl_ms = relocate(dict(backup.ttl_rules)), backup.effective_ttl(source.ttl_ms)
            if ttl_ms is None and path not in rules:  # it may have inherited one
                ttl_ms = backup.ttl_rules.of(source.path, source.path, None)
            elif ttl_ms is None and (below_ms := backup.ttl_rules.below(source.path, source.path, None)) is not None:
                rules[path + SUBTREE_SUFFIX] = below_ms  # the rule for `path` covers only the device at that path
        would_expire = current.of(path, path, None) is not None or current.below(path, path, None) is not None
        if ttl_ms is None and would_expire:  # a rule above it must not delete its points
            rules = {path: None, path + SUBTREE_SUFFIX: None} | rules
        for rule, current_ms in current:
            if f"{rule}.".startswith(f"{path}.") and current_ms not in (None, rules.get(rule)):
                raise _invalid(f"the TTL on {rule} could delete restored points: remove it with UNSET TTL, or use --as")
        inherited = backup.templates.of(source.path)
        template_paths = relocate(backup.templates.paths) if inherited is None else {path: inherited.name}
        templates = list(map(backup.templates.get, sorted(set(template_paths.values()))))
        return TreeDefinitions(ttl_ms, rules, templates, template_paths)


def _invalid(text: str) -> CallerError:
    return CallerError(Status.ILLEGAL_PARAMETER, text)
