"""`iotdb import --database D --table T`: the rows of CSV, JSON, Parquet and .xlsx files into a table."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing

from iotdb_cluster.cli.import_export.files.inputs import sources_of
from iotdb_cluster.cli.import_export.files.options import Options, Unclear
from iotdb_cluster.cli.import_export.files.sources import Source
from iotdb_cluster.cli.import_export.files.table_rows import TableFile
from iotdb_cluster.cli.import_export.import_rejects import RejectedRows
from iotdb_cluster.cli.import_export.table_writer import TableWriter
from iotdb_cluster.cli.tsfile.index import TableColumn
from iotdb_cluster.common.columns import ClientType
from iotdb_cluster.tables.catalog import Category


def import_table_files(
    writer: TableWriter,
    table: tuple[str, str],
    names: Sequence[str],
    options: Options,
    say: Callable[..., None],
    dry_run: bool,
) -> bool:
    """Return whether every row was stored. All files are checked before the first is written."""
    if options.device is not None or options.measurement_column is not None:
        raise Unclear("--device and --measurement-column do not apply to tables: name the tags with --tag")
    columns = {name: (column.type, column.category) for name, column in writer.describe(*table).items()}
    files = [_planned(source, options, columns) for source in sources_of(names, options.sheet)]
    for file, schema in files:
        listed = ", ".join(f"{each.name} {each.type.name} {Category(each.category).name}" for each in schema)
        say(f"{file.plan.source.title}: {file.plan.rows:,} rows for {'.'.join(table)} ({listed})")
        for place, reason in file.plan.redundant.items():
            say(f"Column {file.plan.layout.names[place]} is not stored: {reason}")
    if dry_run:
        say("Nothing was written (--dry-run)")
        return True
    results = [_send(writer, table, file, schema, say) for file, schema in files]
    return all(results)


def _planned(
    source: Source, options: Options, columns: dict[str, tuple[ClientType, Category]]
) -> tuple[TableFile, list[TableColumn]]:
    """Plan a file, and add its new columns to `columns`, so that later files get the same types."""
    time = next((name for name, (_, category) in columns.items() if category is Category.TIME), "")
    tags = [name for name, (_, category) in columns.items() if category is Category.TAG]
    types = {name: kind for name, (kind, _) in columns.items() if name != time and name not in tags}
    file = TableFile(source, options, time, tags, types)
    if not options.last_wins and (count := file.repeated_rows()):
        raise Unclear(
            f"{source.title}: {count:,} rows have the same tags and time as an earlier row and would overwrite it: "
            "name the columns that distinguish them with --tag, or use --last-wins"
        )
    for name in file.tags:
        if (category := columns.setdefault(name, (ClientType.STRING, Category.TAG))[1]) is not Category.TAG:
            raise Unclear(f"--tag {name}: this is a {category.name} column of the table")
    for name, kind in file.values:
        columns.setdefault(name, (kind, Category.FIELD))
    names = [*file.tags, *(name for name, _ in file.values)]
    return file, [TableColumn(name, columns[name][0], int(columns[name][1])) for name in names]


def _send(
    writer: TableWriter, table: tuple[str, str], file: TableFile, schema: list[TableColumn], say: Callable[..., None]
) -> bool:
    stored = refused = 0
    with closing(RejectedRows(file.plan.source, file.plan.layout.head, append=False)) as rejected:
        for batch, indexes, times, columns in file.rows():
            reason = writer.write(*table, schema, times, columns) if len(times) else None
            if reason is None:
                stored += len(times)
            else:
                text = f": the server rejected some or all rows of this batch: {reason}"
                batch.refuse_rows(indexes, lambda _, text=text: text)  # type: ignore[misc]
            rejected.add(batch.refused)
            refused += len(batch.refused)
    if refused:
        say(*rejected.first, f"Rejected rows are in {rejected.path}, the reasons in {rejected.reasons_path}")
    say(f"{file.plan.source.title}: {stored:,} of {stored + refused:,} rows were imported")
    return not refused
