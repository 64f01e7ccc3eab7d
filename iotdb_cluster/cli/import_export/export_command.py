"""`iotdb export QUERY` writes the result of a query to a file that `iotdb import` can read."""

from __future__ import annotations

import sys
from collections.abc import Generator
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING

import click
from thriftpy2.thrift import TApplicationException

from iotdb_cluster.cli.client.connection import (
    Disconnected,
    RemoteResultSet,
    RequestRefused,
    ResultPage,
    ServerConnection,
)
from iotdb_cluster.cli.import_export.connection_options import connection_options, connector
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.common.warning_text import WarningText, labeled
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS, UNREACHABLE
from iotdb_cluster.server.local_zone import machine_zone

if TYPE_CHECKING:
    from iotdb_cluster.tables.catalog import Category

FETCH_ROWS = 50_000
TIMEOUT_MS = DAY_MS  # large exports can run for hours


def _warn(warning: WarningText) -> None:
    click.echo(labeled(warning), err=True)


def _table_pages(
    connection: ServerConnection, query: str, *, has_types: bool
) -> tuple[Generator[ResultPage], dict[str, Category]]:
    """Select a table, or run a query of tables. Return the pages and, with `has_types`, the columns' categories."""
    from iotdb_cluster.cli.import_export.export_categories import result_categories, stored_categories

    table = None if len(query.split()) > 1 else quote_name(query.strip('"'))
    results = connection.execute(f"SELECT * FROM {table}" if table else query)
    if isinstance(results, str):
        raise click.UsageError(f"{query} does not return rows")
    for warning in results.warnings:
        _warn(warning)
    categories = {}
    if has_types:
        categories = stored_categories(connection, table) if table else result_categories(connection, query)
    return results.header_and_pages(), categories


def _tree_pages(connection: ServerConnection, query: str) -> Generator[ResultPage]:
    """Run a query of the tree, or select all series below a path, and return the pages."""
    from iotdb_cluster.cli.import_export.export_paths import execute_path  # slow to load

    is_path = query.lower().startswith("root")
    results = execute_path(connection, query, _warn) if is_path else connection.execute(query)
    if isinstance(results, str):
        raise click.UsageError(f"{query} does not return rows")
    return results.header_and_pages() if isinstance(results, RemoteResultSet) else results


@click.command("export", context_settings={"help_option_names": ["--help", "-help"], "max_content_width": 120})
@click.argument("query")
@click.option("-o", "--output", type=click.Path(path_type=Path, dir_okay=False), help="Default: standard output.")
@click.option(
    "--format",
    "form",
    type=click.Choice(["csv", "jsonl", "parquet"]),
    help="Output format (default: from the file extension, otherwise CSV).",
)
@click.option("--types", is_flag=True, help="Add the type to each column name in CSV and JSON lines.")
@click.option("--zone", help="Zone for times, such as UTC (default: this machine's).")
@click.option("--numbers", is_flag=True, help="Write times as integers in the server's precision.")
@click.option("--formula-escape/--no-formula-escape", default=True, help="Write =1+1 in CSV as '=1+1 (default: yes).")
@click.option("--database", help="Query the tables of this database. QUERY can then be the name of a table.")
@connection_options
def export_command(
    query: str,
    output: Path | None,
    form: str | None,
    types: bool,
    zone: str | None,
    numbers: bool,
    formula_escape: bool,
    database: str | None,
    host: str,
    port: int,
    user: str,
    password: str,
    compact: bool,
) -> None:
    """Write the result of QUERY as CSV, JSON lines or Parquet. A path such as root.plant means all series below it."""
    from iotdb_cluster.cli.import_export.exporter import output_format, write_pages
    from iotdb_cluster.cli.import_export.files.options import DataFileError
    from iotdb_cluster.cli.import_export.files.writers import ExportStyle  # its libraries take a while to load

    try:
        zone_name = zone or machine_zone()
        output_zone = zone_info(zone_name)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--zone") from None
    connect = connector(host, port, user, password, compact, zone_name, CURRENT_DIALECT)
    try:
        file_format = output_format(form, output, _warn)
        with closing(connect()) as connection:
            connection.fetch_rows, connection.timeout_ms = FETCH_ROWS, TIMEOUT_MS
            style = ExportStyle(connection.properties.timestampPrecision, output_zone, numbers, types, formula_escape)
            if database:
                connection.use_tables(database)
                pages, categories = _table_pages(connection, query, has_types=types or file_format == "parquet")
            else:
                pages, categories = _tree_pages(connection, query), {}
            with closing(pages):
                rows, escaped = write_pages(pages, output, file_format, style, categories)
    except (RequestRefused, DataFileError, OSError) as error:
        click.echo(str(error), err=True)
        sys.exit(BAD_ARGUMENTS)
    except (Disconnected, TApplicationException) as error:
        click.echo(f"{host}:{port}: {error}", err=True)
        sys.exit(UNREACHABLE)
    if escaped:
        _warn(
            WarningText(
                f"{escaped:,} strings that a spreadsheet would run as formulas were escaped with a leading "
                "apostrophe. iotdb import removes it; --no-formula-escape turns this off."
            )
        )
    if output is not None:
        click.echo(f"{output}: {count_of(rows, 'rows')}")
