"""Recognizes the format of an import's files, and plans them for the target that the options name."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from iotdb_cluster.cli.import_export.files import (
    DataFileError,
    ImportReporter,
    Options,
    PlannedInput,
    column_inputs,
    expand_sources,
)
from iotdb_cluster.cli.import_export.files.inputs import LINE_PROTOCOL_SUFFIXES, has_suffix
from iotdb_cluster.cli.import_export.import_catalog import ImportCatalog
from iotdb_cluster.cli.import_export.line_input import line_inputs
from iotdb_cluster.cli.import_export.server_table import ServerTable
from iotdb_cluster.cli.import_export.tsfile_input import TsFileInput
from iotdb_cluster.cli.tsfile.binary import TsFileError
from iotdb_cluster.cli.tsfile.directory import find_tsfiles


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
            return [TsFileInput(tsfiles, Path(names[0]), options, catalog)]
    except TsFileError as error:
        raise DataFileError(str(error)) from None
    has_own_tables = options.database is not None and options.table is None
    sources = expand_sources(names, options.sheet, line_protocol=has_own_tables)
    is_lines = [has_suffix(source.path.name.removesuffix(".failed"), LINE_PROTOCOL_SUFFIXES) for source in sources]
    if has_own_tables or all(is_lines):
        return line_inputs(sources, options, catalog, screen)
    if any(is_lines):
        raise DataFileError(f"{sources[is_lines.index(True)].title} is line protocol: import it separately")
    table = ServerTable(catalog, options.database, options.table) if options.database and options.table else None
    return column_inputs(sources, options, screen, catalog, table)
