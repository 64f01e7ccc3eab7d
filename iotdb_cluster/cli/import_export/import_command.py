"""`iotdb import FILE...` loads data files into series or tables."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import click
from thriftpy2.thrift import TApplicationException

from iotdb_cluster.cli.client.connection import Disconnected, RequestRefused, ServerConnection
from iotdb_cluster.cli.import_export.connection_options import connection_options, connector
from iotdb_cluster.cli.import_export.files.options import TIME_FORMATS, DataFileError, Options, Suffix
from iotdb_cluster.cli.import_export.import_session import RETRY_S_DEFAULT, RetriesExhausted
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS, DONE, INTERRUPTED, UNREACHABLE
from iotdb_cluster.server.local_zone import checked_machine_zone

RESUME_HINT = "run the same command again to resume"


def _parse_assignments(arguments: tuple[str, ...], option: str) -> dict[str, str]:
    assignments = {}
    for text in arguments:
        name, equals, value = text.rpartition("=")
        if not equals:
            raise click.BadParameter(f"{text}: expected COLUMN=...", param_hint=option)
        assignments[name] = value
    return assignments


def _parse_types(arguments: tuple[str, ...]) -> dict[str, ClientType]:
    try:
        return {name: ClientType[kind.upper()] for name, kind in _parse_assignments(arguments, "--type").items()}
    except KeyError as error:
        type_names = ", ".join(kind.name for kind in ClientType)
        raise click.BadParameter(
            f"{error.args[0]} is not a type; use one of {type_names}", param_hint="--type"
        ) from None


def _parse_suffixes(arguments: tuple[str, ...]) -> dict[str, Suffix]:
    try:
        return {name: Suffix(meaning) for name, meaning in _parse_assignments(arguments, "--suffix").items()}
    except ValueError:
        raise click.BadParameter("expected COLUMN=unit or COLUMN=hemisphere", param_hint="--suffix") from None


def _check_options(files: tuple[str, ...], time_format: str | None, other_options: dict[str, Any]) -> None:
    from iotdb_cluster.cli.import_export.files.inputs import LINE_PROTOCOL_SUFFIXES  # slow to load

    has_lines = other_options["device"] is None and any(name.lower().endswith(LINE_PROTOCOL_SUFFIXES) for name in files)
    if other_options["database"] is None and (other_options["table"] is not None or has_lines):
        raise click.UsageError("tables and line protocol need --database; --device stores line protocol in the tree")
    if other_options["reference"] and other_options["table"] is None:
        raise click.UsageError("--reference needs --database and --table")
    if time_format not in (None, *TIME_FORMATS) and "%" not in str(time_format):
        raise click.BadParameter(
            f"{time_format}: expected one of {', '.join(TIME_FORMATS)}", param_hint="--time-format"
        )


def _print_lines(*lines: str) -> None:
    for line in lines:
        click.echo(line)


@contextmanager
def progress_bar(title: str, size: int) -> Iterator[Callable[[int], None]]:
    """Show a progress bar on standard error, and yield a callback that takes the number of bytes read."""
    from rich.progress import BarColumn, DownloadColumn, TimeRemainingColumn

    from iotdb_cluster.cli.drawing import progress_bars

    with progress_bars(BarColumn(), DownloadColumn(), TimeRemainingColumn(), transient=True) as progress:
        task = progress.add_task(title, total=size)
        yield lambda done: progress.update(task, completed=done)


@click.command("import", context_settings={"help_option_names": ["--help", "-help"], "max_content_width": 120})
@click.argument("files", nargs=-1, required=True, metavar="FILE...")
@click.option("--dry-run", is_flag=True, help="Check the files and show the plan, but write nothing.")
@click.option("--device", help="Device for columns without a path, such as root.plant.boiler (default: the file name).")
@click.option(
    "--device-column",
    "--tag",
    "device_columns",
    multiple=True,
    help="Column with each row's device, or a tag of --table; can be repeated.",
)
@click.option("--file-tag", "file_tags", multiple=True, metavar="NAME[=REGEX]", help="Tag from each file's name.")
@click.option("--sheet-tag", "sheet_tags", multiple=True, metavar="NAME[=REGEX]", help="Tag from each sheet's name.")
@click.option("--block-tag", metavar="NAME=REGEX", help="Tag from the line above each block of rows.")
@click.option("--group-column", help="Column that starts each repeated group of columns, and names its device.")
@click.option("--measurement-column", help="Column with the quantity that each row measures.")
@click.option("--wide", is_flag=True, help="Do not detect tags or intervals: store every column as a series or field.")
@click.option("--time", help="Time column, or several separated by commas, such as date,clock.")
@click.option(
    "--time-format",
    help="s, ms, us, ns, min, h, d, excel, day-first, month-first, year-first, or a pattern such as %d-%b-%Y.",
)
@click.option("--zone", help="Zone of times without an offset, such as Europe/Berlin (default: this machine's).")
@click.option("--force-zone", is_flag=True, help="Use --zone even if the file states another zone.")
@click.option("--shift-skipped-times", is_flag=True, help="Read 02:30 as 03:30 on the day when the clocks skip it.")
@click.option(
    "--midnight", type=click.Choice(["start", "end"]), help="Whether 00:00 starts or ends the day of its date."
)
@click.option(
    "--repeated-hour",
    type=click.Choice(["first", "second"]),
    help="Which 02:30 is meant when the clocks go back, if the order of the rows does not show it.",
)
@click.option(
    "--suffix", "suffixes", multiple=True, metavar="COLUMN=unit|hemisphere", help="What the W of 70.5W means."
)
@click.option("--separator", help="Field separator: one character, tab or space.")
@click.option("--decimal", type=click.Choice([".", ","]), help="Decimal separator.")
@click.option("--encoding", help="Text encoding, such as cp1252 or utf-16 (default: UTF-8).")
@click.option(
    "--quoting",
    type=click.Choice(["standard", "iotdb", "postgres"]),
    help="RFC 4180, or the escapes of IoTDB or of COPY.",
)
@click.option("--formula-escape/--no-formula-escape", default=True, help="Read '=1+1 in CSV as =1+1 (default: yes).")
@click.option("--sheet", help="Sheet of a workbook (default: all), or table of a PostgreSQL dump.")
@click.option("--skip-rows", type=click.IntRange(0), help="Number of lines above the header.")
@click.option("--names", help="Column names, separated by commas, for a file without a header.")
@click.option("--pad-short-rows", is_flag=True, help="Rows with too few fields lack their last cells.")
@click.option("--null", "nulls", multiple=True, help="Additional text to treat as an empty value.")
@click.option("--type", "types", multiple=True, metavar="COLUMN=TYPE", help="`*=DOUBLE` applies to all other columns.")
@click.option("--rename", multiple=True, metavar="COLUMN=NAME", help="Measurement or path; `COLUMN=` excludes it.")
@click.option("--last-wins", is_flag=True, help="Keep only the last of several values for one series and time.")
@click.option("--replace", is_flag=True, help="Replace stored values that differ from those in the files.")
@click.option("--database", help="Database of the tables: for --table, line protocol files, and tables in TsFiles.")
@click.option("--table", help="Import into this table of --database instead of the tree.")
@click.option("--reference", is_flag=True, help="Create --table as a reference table: undated, or dated with --time.")
@click.option("--default-policy", metavar="NAME", help="Default retention policy of an InfluxDB export with several.")
@click.option("--source-version", metavar="VERSION", help="IoTDB release that wrote the TsFiles, such as 0.12.")
@click.option("--state", type=click.Path(path_type=Path, file_okay=False), help="Folder for the resume position.")
@click.option(
    "--retry-seconds",
    type=click.FloatRange(0),
    default=RETRY_S_DEFAULT,
    help="How long to retry a write that the server does not confirm (default: 60).",
)
@connection_options
def import_command(
    files: tuple[str, ...],
    dry_run: bool,
    time: str | None,
    time_format: str | None,
    zone: str | None,
    names: str | None,
    nulls: tuple[str, ...],
    types: tuple[str, ...],
    rename: tuple[str, ...],
    suffixes: tuple[str, ...],
    state: Path | None,
    retry_seconds: float,
    host: str,
    port: int,
    user: str,
    password: str,
    compact: bool,
    **other_options: Any,
) -> None:
    """Import CSV, JSON, Parquet, .xlsx, TsFile or line protocol. FILE can be a folder, or - for standard input."""
    # slow to load
    from iotdb_cluster.cli.import_export.files.planned_input import ImportReporter
    from iotdb_cluster.cli.import_export.importer import import_files

    _check_options(files, time_format, other_options)
    zone_name, zone_doubt = (zone, "") if zone else checked_machine_zone()
    try:
        default_zone = zone_info(zone_name)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--zone") from None
    connect = connector(host, port, user, password, compact, zone_name, CURRENT_DIALECT)
    screen = ImportReporter(_print_lines, progress_bar if sys.stderr.isatty() else None)
    try:
        with closing(connect()) as connection:
            precision = connection.properties.timestampPrecision
        options = Options(
            time=tuple(time.split(",")) if time else (),
            time_format=time_format,
            zone=default_zone,
            zone_name=zone_name if zone else f"{zone_name}, this machine's zone",
            zone_given=zone is not None,
            zone_doubt=zone_doubt,
            names=tuple(names.split(",")) if names else (),
            nulls=nulls,
            types=_parse_types(types),
            rename=_parse_assignments(rename, "--rename"),
            suffixes=_parse_suffixes(suffixes),
            precision=precision,
            server=f"{host}:{port}",
            **other_options,
        )
        all_stored = import_files(
            connect, files, options, screen, dry_run=dry_run, state_directory=state, retry_s=retry_seconds
        )
    except (DataFileError, RequestRefused, OSError) as error:
        click.echo(str(error), err=True)
        sys.exit(BAD_ARGUMENTS)
    except (RetriesExhausted, Disconnected, TApplicationException) as error:
        click.echo(f"{host}:{port}: {error}; {RESUME_HINT}", err=True)
        sys.exit(UNREACHABLE)
    except KeyboardInterrupt:
        click.echo(f"interrupted; {RESUME_HINT}", err=True)
        sys.exit(INTERRUPTED)
    sys.exit(DONE if all_stored else BAD_ARGUMENTS)


def import_path(
    connect: Callable[[], ServerConnection], path: str, precision: str, zone: str, print_lines: Callable[..., None]
) -> bool:
    """Run the shell's `import`, and return whether every value was stored."""
    from iotdb_cluster.cli.import_export.files.planned_input import ImportReporter
    from iotdb_cluster.cli.import_export.importer import import_files

    try:
        return import_files(
            connect,
            [path],
            Options(zone=zone_info(zone), zone_name=zone, precision=precision),
            ImportReporter(print_lines),
            quiet=True,
        )
    except (DataFileError, OSError) as error:
        print_lines(str(error))
    except RetriesExhausted as error:
        print_lines(f"{error}; {RESUME_HINT}")
    return False
