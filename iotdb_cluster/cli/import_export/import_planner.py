"""Recognizes the format of an import's files, and plans them for the target that the options name."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from iotdb_cluster.cli.import_export.files.column_input import column_inputs
from iotdb_cluster.cli.import_export.files.inputs import LINE_PROTOCOL_SUFFIXES, expand_sources, has_suffix
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options
from iotdb_cluster.cli.import_export.files.planned_input import ImportReporter, PlannedInput
from iotdb_cluster.cli.import_export.files.table_plan import ColumnsByName
from iotdb_cluster.cli.import_export.import_catalog import ImportCatalog
from iotdb_cluster.cli.tsfile.binary import TsFileError
from iotdb_cluster.cli.tsfile.directory import find_tsfiles
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.tables.catalog import HIDDEN_TIME, Category, TableColumn


class ServerTable:
    """A table as it was before the import. `columns` is empty if it did not exist."""

    def __init__(self, catalog: ImportCatalog, database: str, name: str, *, creates_reference: bool) -> None:
        self._session = catalog.table_session
        self._database = database.lower()
        self._quoted_name = f"{quote_name(self._database)}.{quote_name(name.lower())}"
        self.columns: ColumnsByName = catalog.columns(database, name)
        names = catalog.written_names(database, name)
        self.earlier_names: Mapping[str, str] = names.earlier
        self.spelled_names: Mapping[str, str] = names.spelled
        self._sees_rows = partial(catalog.privileges.sees_written_rows, self._database, name.lower())
        self._exists = bool(self.columns)
        self.is_reference = catalog.is_reference(database, name) if self._exists else creates_reference

    def tag_values(self, name: str) -> Collection[str] | None:
        """Return the values of a tag in the stored rows, or None if the user may not read them."""
        if name not in self.columns:
            return ()
        if not self._sees_rows():
            return None
        return self._session.read(
            f"SELECT DISTINCT {quote_name(name)} FROM {self._quoted_name}",
            lambda pages: {
                tag.decode(errors="replace") for page in pages for tag in page.columns[0].cells.tolist() if tag
            },
        )

    def create(self, columns: Sequence[TableColumn]) -> None:
        """Create the table and its database, unless they exist. Raise `DataFileError` if the server refuses."""
        if self._exists:
            return
        definition = ", ".join(
            f"{quote_name(column.name)} {column.type.name} {column.category.name}"
            for column in columns
            if column.name != HIDDEN_TIME
        )
        statement = f"CREATE {'REFERENCE ' * self.is_reference}TABLE IF NOT EXISTS {self._quoted_name} ({definition})"
        if reason := self._session.use(self._database) or self._session.execute(statement):
            raise DataFileError(f"the table {self._quoted_name} cannot be created: {reason}")
        self._exists = True


def plan_inputs(
    names: Sequence[str], options: Options, catalog: ImportCatalog, screen: ImportReporter
) -> list[PlannedInput]:
    """Plan the import of the named files without changing anything on the server. Raise `DataFileError` on failure."""
    if options.database is not None and options.device is not None:
        raise DataFileError("--device does not apply to tables: name the tags with --tag or --file-tag")
    if "" in (options.database, options.table):
        raise DataFileError("--database and --table need a name")
    try:
        if tsfiles := find_tsfiles(names):
            from iotdb_cluster.cli.import_export.tsfile_input import TsFileInput  # slow to load

            return [TsFileInput(tsfiles, Path(names[0]), _with_stored_table(options, catalog), catalog)]
    except TsFileError as error:
        raise DataFileError(str(error)) from None
    has_own_tables = options.database is not None and options.table is None
    sources = expand_sources(names, options.sheet, line_protocol=has_own_tables)
    is_lines = [has_suffix(source.path.name.removesuffix(".failed"), LINE_PROTOCOL_SUFFIXES) for source in sources]
    if has_own_tables or all(is_lines):
        from iotdb_cluster.cli.import_export.line_input import line_inputs  # slow to load

        return line_inputs(sources, options, catalog, screen)
    if any(is_lines):
        raise DataFileError(f"{sources[is_lines.index(True)].title} is line protocol: import it separately")
    options = _with_stored_table(options, catalog)
    if not (options.database and options.table):
        return column_inputs(sources, options, screen, catalog)
    table = ServerTable(catalog, options.database, options.table, creates_reference=options.reference)
    return column_inputs(sources, _with_kind(options, table), screen, catalog, table)


def _with_kind(options: Options, table: ServerTable) -> Options:
    """Return the options for the kind of the table. Raise `DataFileError` if they contradict an existing one."""
    if options.reference and not table.is_reference:
        raise DataFileError(f"{options.table} exists, and is not a reference table: choose another name with --table")
    is_undated = HIDDEN_TIME in table.columns if table.columns else options.reference and not options.time
    if is_undated and options.time:
        raise DataFileError(
            f"the reference table {options.table} is undated: omit --time, or first run "
            f"ALTER TABLE {sql_name(str(options.table).lower())} ADD COLUMN since TIME"
        )
    key = tuple(name for name, column in table.columns.items() if is_undated and column.category is Category.TAG)
    return replace(options, reference=table.is_reference, is_undated=is_undated, stored_key=key)


def _with_stored_table(options: Options, catalog: ImportCatalog) -> Options:
    """Replace a table name with capitals by the stored one, which has a suffix if `MW` was written after `mW`."""
    if not options.database or not options.table or options.table == options.table.lower():
        return options
    return replace(options, table=catalog.written_names(options.database, options.table).table)
