"""Merges the rows of a backup into tables or a tree database that exist. It only adds values, and can be undone."""

from __future__ import annotations

import shlex
from collections.abc import Awaitable, Callable, Container, Sequence

from msgspec import UNSET, structs

from iotdb_cluster.backup.restore.available_undo import check_merge
from iotdb_cluster.backup.restore.data import DataRestore
from iotdb_cluster.backup.restore.metadata import COMMAND_MS
from iotdb_cluster.backup.restore.selective import RestoreSelection
from iotdb_cluster.backup.workers import blocking
from iotdb_cluster.common.blocks import Devices, Tablet
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.nodetool import RestoreResult
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.coordinator.access.undoable import UndoableStatement
from iotdb_cluster.coordinator.schema.catalog import database_ref
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.undo.progress import Progress, UndoServices
from iotdb_cluster.coordinator.undo.rows import RowRestorer
from iotdb_cluster.coordinator.undo.series import SeriesRestorer
from iotdb_cluster.coordinator.undo.table_rows import TableRowWriter
from iotdb_cluster.meta import DatabaseRecord, commands
from iotdb_cluster.meta.undo_selections import Effect, Selection
from iotdb_cluster.meta.undo_tables import counterpart, spare_name
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.schema import PathPattern, SeriesSpec
from iotdb_cluster.schema.series_declaration import DeclaredSeries
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.changes import AddColumns

SPARE_SUFFIX = "_restored"


class MergingRestore:
    """One run of `restore --merge`. It can be repeated, and an interrupted one leaves what it has written."""

    def __init__(
        self, services: UndoServices, data: DataRestore, selection: RestoreSelection, ignores_undo: bool
    ) -> None:
        self._services = services
        self._node = services.node
        self._data = data
        self._selection = selection
        self._backup = data.archive.meta
        self._progress = Progress(services, self._require_writable, SPARE_SUFFIX)
        self._points = 0
        self._ignores_undo = ignores_undo
        session = Session(0, self._node.meta.state.auth.administrator, "Z", "nodetool")
        names = zip(("--database", "--table", "--as"), selection, strict=True)
        words = ["restore", "--merge", *(word for option in names if option[1] for word in option)]
        self._statement = UndoableStatement(self._node, session, shlex.join(words))

    def _require_writable(self) -> None:
        if self._node.meta.state.read_only or self._node.meta.state.restoring:
            raise _invalid("the cluster is read-only or is being restored: run the command again afterwards")

    async def run(self) -> RestoreResult:
        self._require_writable()
        tree = self._backup.registry.by_path(self._selection.database)
        merged = await (self._merge_tables() if tree is None or self._selection.table else self._merge_tree(tree))
        await self._statement.finish()
        problems, notes = self._progress.problems, self._progress.notes
        if problems.count:
            raise CallerError(Status.QUERY_PROCESS_ERROR, f"the merge is incomplete. {problems} {notes}".rstrip())
        warnings = [WarningText(str(notes))] if notes.count else UNSET
        result = RestoreResult(storage_groups=len(merged), series=0, points=self._points, equal=True, merged=merged)
        return structs.replace(result, warnings=warnings, undo=self._statement.note or UNSET)

    def _check_undo(self, database: str, tables: Sequence[Table], targets: Sequence[DatabaseRef]) -> None:
        if not self._ignores_undo:
            check_merge(self._node.meta.state, database, tables, [target.id for target in targets])

    async def _record(self, target: DatabaseRef) -> int:
        """Add a database to the merge's record. Return the id with which to mark its writes, or 0."""
        if not self._node.meta.state.features.exact_undo:
            return 0
        self._statement.select([Selection(target.id, Effect.MERGES)])
        undo = await self._statement.before_change(target.id, self._node.deadline(COMMAND_MS))
        if not undo:  # the undo of a drop must still know that these values are not newer ones
            await self._node.meta.propose(commands.NoteMergingRestore(target.id), self._node.deadline(COMMAND_MS))
        return undo

    def _series_restorer(self, target: DatabaseRef) -> SeriesRestorer:
        statement = self._statement if self._statement.is_recorded else None
        return SeriesRestorer(self._progress, target, self._keep_types, statement)

    async def _copy(
        self,
        source: DatabaseRecord,
        restore_series: Callable[[DeclaredSeries], Awaitable[None]],
        restore_points: Callable[[Tablet], Awaitable[None]],
        counts: Callable[[str], bool],
    ) -> None:
        pages = (await self._data.schema_of(source)).declared_series(PathPattern.parse("root"))
        while (page := await blocking(self._node.world, next, pages, None)) is not None:
            for series in page:
                await restore_series(series)

        async def write(tablet: Tablet) -> None:
            await restore_points(tablet)
            columns = zip(tablet.shape.measurements, tablet.columns, strict=True)
            self._points += sum(column.value_count for name, column in columns if counts(name))

        await self._data.read_points(source, write)

    # --- tables -------------------------------------------------------------------------------------------------------

    async def _merge_tables(self) -> list[str]:
        name, catalog = self._selection.table_in(self._backup), self._backup.tables
        if (
            not self._selection.is_in(self._backup)
            or (database := catalog.database(self._selection.database.lower())) is None
        ):
            raise self._selection.not_found(self._backup)
        tables = [table for table in catalog.tables(database.name) if name in ("", table.name) and table.is_base_table]
        if not tables:
            raise _invalid("--merge applies to tables: a view follows its source, or is restored without --merge")
        pairs = [(table, live) for table in tables if (live := self._live_table(table)) is not None]
        if absent := [table.name for table in tables if self._live_table(table) is None]:
            if not pairs:
                raise _invalid(f"there is no table {absent[0]} to merge into: restore it without --merge")
            self._progress.notes.add(f"These tables no longer exist, and were left out: {', '.join(absent)}.")
        lives = [live for _, live in pairs]
        self._check_undo(
            lives[0].database, lives, [self._services.catalog.table_storage(live.storage_path) for live in lives]
        )
        for table, live in pairs:
            if not live.can_hold(table.kind):
                kinds = f"{live.full_name} is {live.kind.phrase}, but the backup has {table.kind.phrase}"
                advice = "restore the table with --as instead, and copy the rows with INSERT ... SELECT"
                raise _invalid(f"nothing was restored, because {kinds}: {advice}")
            self._check_dropped_columns(table, live)
        storages = [self._backup.table_storage(table.storage_path) for table, _ in pairs]
        await self._data.prepare(list(filter(None, storages)))
        for (table, live), storage in zip(pairs, storages, strict=True):
            if storage is not None:
                await self._merge_table(table, storage, live)
        return [live.full_name for _, live in pairs]

    def _is_original(self, table: Table, live: Table) -> bool:
        """Return whether the backup was taken of this very table, so that ids identify it and its columns.

        A restore of the cluster starts another history, which reuses those ids, but not that of the table's storage.
        """
        state = self._node.meta.state
        old, new = self._backup.table_storage(table.storage_path), state.table_storage(live.storage_path)
        is_same_storage = old is not None and new is not None and old.id == new.id
        return bool(state.cluster.id) and state.cluster.id == self._backup.cluster.id and is_same_storage

    def _live_table(self, table: Table) -> Table | None:
        catalog, database = self._node.meta.state.tables, self._selection.new_database.lower() or table.database
        live = catalog.by_id(database, table.id)
        if live is None or not self._is_original(table, live):
            live = catalog.get(database, table.name)
        return live if live is not None and live.is_base_table else None

    def _matching_columns(self, table: Table, live: Table) -> dict[int, int]:
        """Return the live column for each column of the backup that has one, by id."""
        columns = [column for column in table.columns if column.category is not Category.TIME]
        ids = {item.id: item.id for item in columns if item.id in live.column_ids and self._is_original(table, live)}
        for column in columns:
            spare = structs.replace(column, name=spare_name(column.name, SPARE_SUFFIX), spelling=None)
            for target in filter(None, (counterpart(live, column), counterpart(live, spare))):
                if column.id not in ids and target.id not in ids.values():
                    ids[column.id] = target.id
        return ids

    def _check_dropped_columns(self, table: Table, live: Table) -> None:
        """Refuse to bring back a dropped column, because the table may have gained readers who must not see it."""
        dropped = _unmatched_columns(table, self._matching_columns(table, live))
        if dropped and self._is_original(table, live):
            statements = "; ".join(
                f"ALTER TABLE {live.sql_name} ADD COLUMN {sql_name(new.name)} {new.type.name} {new.category.name}"
                for new in (_new_column(column, live) for column in dropped)
            )
            raise _invalid(
                f"nothing was restored, because all readers of {live.full_name} would get the values of columns that "
                "have been dropped since the backup. To leave these out, restore the table with --as instead, and "
                f"copy the rows with INSERT ... SELECT. To bring them back, first run {statements}"
            )

    async def _merge_table(self, table: Table, storage: DatabaseRecord, live: Table) -> None:
        node, ids = self._node, self._matching_columns(table, live)
        if missing := _unmatched_columns(table, ids):
            added = tuple(_new_column(column, live) for column in missing)
            change = AddColumns(live.database, table=live.name, columns=added)
            await change_catalog(node, change, node.deadline(COMMAND_MS))
            await node.meta.barrier(node.deadline(COMMAND_MS))
            live = node.meta.state.tables.current(live)
            ids |= {old.id: live.by_name[new.name].id for old, new in zip(missing, added, strict=True)}
            names = ", ".join(column.name for column in added)
            self._progress.notes.add(f"These columns were added to {live.full_name}: {names}.")
        target = self._services.catalog.table_storage(live.storage_path)
        writer = TableRowWriter(self._progress, table, target, ids, await self._record(target))
        restorer = self._series_restorer(target)
        await self._copy(
            storage,
            lambda series: restorer.restore(writer.mapping().devices(series)),
            writer.write,
            lambda name: name.startswith("f"),
        )

    # --- the tree -----------------------------------------------------------------------------------------------------

    async def _merge_tree(self, source: DatabaseRecord) -> list[str]:
        path = self._selection.new_database or source.path
        if (live := self._node.meta.state.live_database_of(path)) is None:
            raise _invalid(f"there is no database {path} to merge into: restore it without --merge")
        target = database_ref(live)
        self._check_undo(path, (), [target])
        await self._data.prepare([source])
        row_restorer = RowRestorer(self._progress, target, await self._record(target))
        series_restorer = self._series_restorer(target)

        def moved(devices: Sequence[str]) -> list[str]:
            return [path + device[len(source.path) :] for device in devices]

        async def restore_series(series: DeclaredSeries) -> None:
            labels = dict(zip(moved(list(series.labels)), series.labels.values(), strict=True))
            await series_restorer.restore(DeclaredSeries(series.measurements, moved(series.devices), labels))

        async def restore_points(tablet: Tablet) -> None:
            devices = Devices(moved(tablet.devices.names), tablet.devices.index)
            await row_restorer.fill(Tablet(devices, tablet.shape, tablet.times, tablet.columns))

        await self._copy(source, restore_series, restore_points, lambda _: True)
        return [path]

    async def _keep_types(self, database: DatabaseRef, specs: Sequence[SeriesSpec]) -> None:
        sentence = f"Series such as {specs[0].path} keep the types that they have now."
        self._progress.notes.add(sentence, ("types", database.id))


def _unmatched_columns(table: Table, matched_ids: Container[int]) -> list[TableColumn]:
    return [column for column in table.columns if column.category is not Category.TIME and column.id not in matched_ids]


def _new_column(column: TableColumn, live: Table) -> TableColumn:
    name = spare_name(column.name, SPARE_SUFFIX) if column.name in live.by_name else column.name
    return TableColumn(name, column.type, column.category, comment=column.comment)


def _invalid(text: str) -> CallerError:
    return CallerError(Status.ILLEGAL_PARAMETER, text)
