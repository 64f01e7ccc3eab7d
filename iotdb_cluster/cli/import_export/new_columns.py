"""Checks the columns that an import would add to tables. A tag cannot be dropped, and some names stop a link."""

from __future__ import annotations

from collections.abc import Iterable

from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.import_export.files.planned_input import NewColumn, PlannedInput
from iotdb_cluster.cli.import_export.import_catalog import ImportCatalog
from iotdb_cluster.common.warning_text import WarningText


def check_new_columns(inputs: Iterable[PlannedInput], catalog: ImportCatalog) -> list[WarningText]:
    """Return a warning for each tag that is added to a table with rows. Raise `DataFileError` if a link would stop."""
    by_table: dict[tuple[str, str], dict[str, NewColumn]] = {}
    for planned in inputs:
        for column in planned.new_columns():
            by_table.setdefault((column.database, column.table), {}).setdefault(column.name, column)

    warnings = []
    for (database, table), columns in by_table.items():
        for name in catalog.site_tags(database, table):
            if name in columns:
                raise DataFileError(
                    f"a new column {name} would stop the link that sends {database}.{table}, because the center stores "
                    f"the site's name under that name: {columns[name].remedy}"
                )
        tags = [column for column in columns.values() if column.is_tag]
        if tags and catalog.may_have_rows(database, table):
            warnings += [
                WarningText(
                    f"the tag {tag.name} is added to {database}.{table}, and cannot be dropped. It is null in the "
                    "stored rows, so they belong to other devices than the imported ones. "
                    f"If that is wrong, {tag.remedy}"
                )
                for tag in tags
            ]
    return warnings
