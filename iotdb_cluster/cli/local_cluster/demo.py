"""`iotdb demo`: starts a node in a directory of its own, loads sample data and runs a query."""

from __future__ import annotations

import fcntl
import os
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from shlex import quote

import click
from thriftpy2.thrift import TApplicationException

from iotdb_cluster.cli.client.connection import (
    Disconnected,
    LoginOptions,
    RemoteResultSet,
    RequestRefused,
    ServerConnection,
)
from iotdb_cluster.cli.local_cluster import demo_data
from iotdb_cluster.cli.local_cluster.loopback import PORT_OFFSET_RANGE, LoopbackCluster, LoopbackNode, login_hint
from iotdb_cluster.cli.shell.shell import PROMPT, Shell
from iotdb_cluster.common.processor import require_instructions
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.server.command_names import name_of
from iotdb_cluster.server.credentials import PASSWORD_VARIABLE
from iotdb_cluster.server.exit_codes import REFUSED, TERMINATED, UNREACHABLE, CommandFailed
from iotdb_cluster.server.homes import DATA, DEMO_DATA
from iotdb_cluster.server.local_zone import machine_zone
from iotdb_cluster.server.ports import port_taken

MARKER = "demo.txt"  # the demo writes only to a directory that has this file, or is empty
PORT_OFFSETS = range(0, PORT_OFFSET_RANGE[1] + 1, 100)
QUERY = (
    "SELECT site, count(DISTINCT meter) AS meters, round(avg(power), 1) AS avg_kw, max(power) AS max_kw "
    f"FROM {demo_data.TABLE} GROUP BY site ORDER BY site"
)


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--data",
    type=click.Path(path_type=Path, file_okay=False),
    default=DEMO_DATA,
    show_default=True,
    help="Directory of the demo node.",
)
@click.option(
    "--port-offset",
    type=click.IntRange(*PORT_OFFSET_RANGE),
    help="Added to every default port (default: the first of 0, 100, 200, ... with free ports).",
)
def demo(data: Path, port_offset: int | None) -> None:
    """Start a node on this machine, load a day of generated sensor data and run a query.

    The node keeps running until you stop it. Running the demo again reuses the node and adds the latest readings.
    """
    require_instructions()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(TERMINATED))  # lets a start in progress stop its node
    with _lock_directory(data):
        cluster = LoopbackCluster(data)
        if port_offset is None:
            choose_ports(cluster, PORT_OFFSETS)
        elif cluster.nodes and cluster.offset != port_offset and not _is_running(cluster):
            cluster.move_ports(port_offset)
        else:
            cluster.configure(None if cluster.nodes else 1, None, port_offset)
        _run(cluster, data)


def _run(cluster: LoopbackCluster, data: Path) -> None:
    started = cluster.start()
    node = cluster.current_members[0]
    click.echo(f"{'Started a node' if started else 'The demo node is already running'} in {cluster.directory}")
    stop = f"{name_of('stop')} --data {quote(str(data))}"
    try:
        _load_and_query(node)
    except RequestRefused as error:
        text = f"the demo node refused a request: {error}. To start over, run `{stop}` and delete {data}"
        raise CommandFailed(text, REFUSED) from None
    except (Disconnected, TApplicationException) as error:
        raise CommandFailed(
            f"lost the connection to the demo node: {error}; see {node.directory}/logs", UNREACHABLE
        ) from None
    click.echo(f"\nConsole:    http://127.0.0.1:{node.web_port}  ({login_hint()})")
    shell = name_of("sql") + node.port_option
    click.echo(f"Table SQL:  {shell} --database {demo_data.TABLE_DATABASE}")
    click.echo(f"Tree SQL:   {shell}")
    click.echo(f"Stop:       {stop}")


@contextmanager
def _lock_directory(directory: Path) -> Iterator[None]:
    """Lock the demo's directory against a concurrent demo. Refuse a directory that has any other content."""
    try:
        if not (directory / MARKER).exists():
            if directory.exists() and any(directory.iterdir()):
                raise CommandFailed(
                    f"{directory} is not empty and was not created by the demo, so it is left unchanged; "
                    "choose a new directory with --data"
                )
            directory.mkdir(0o700, parents=True, exist_ok=True)
            (directory / MARKER).write_text("Created by `iotdb demo`. To remove it, stop the node and delete it.\n")
        marker = (directory / MARKER).open()
    except OSError as error:
        raise CommandFailed(f"cannot use {directory}: {error.strerror}; choose another directory with --data") from None
    with marker:
        fcntl.flock(marker, fcntl.LOCK_EX)
        yield


def _is_running(cluster: LoopbackCluster) -> bool:
    return any(member.pid is not None for member in cluster.current_members)


def choose_ports(cluster: LoopbackCluster, offsets: Sequence[int]) -> None:
    """Keep the demo's ports if it is running or they are free; otherwise take the first offset with free ports."""
    if _is_running(cluster):
        return
    # Clients of a stopped cluster in ./iotdb-data must not end up writing to the demo.
    neighbour = LoopbackCluster(Path(DATA))
    reserved = {neighbour.offset} if neighbour.nodes and neighbour.directory != cluster.directory else set()
    for offset in [cluster.offset, *offsets] if cluster.nodes else offsets:
        is_current = cluster.nodes and offset == cluster.offset
        node = cluster.members[0] if is_current else LoopbackNode(1, cluster.directory, offset)
        if offset in reserved or any(map(port_taken, [*node.needed_ports, node.nodetool_port, node.web_port])):
            continue
        if not cluster.nodes:
            cluster.configure(1, None, offset)
        elif offset != cluster.offset:
            cluster.move_ports(offset)
        return
    raise CommandFailed("found no free ports for the demo node; choose some with --port-offset")


def _load_and_query(node: LoopbackNode) -> None:
    login = LoginOptions(
        "127.0.0.1", node.client_port, "root", os.environ.get(PASSWORD_VARIABLE, "root"), machine_zone()
    )
    with closing(login.connect(CURRENT_DIALECT)) as tree:
        existing = _sample_series(tree)
        for path, statement in demo_data.create_statements():
            if path not in existing:
                tree.execute(statement)
        for statement in demo_data.insert_statements(time.time_ns() // 1_000_000):
            tree.execute(statement)
    shell = Shell(login.connect, sys.stdout, sys.stderr, dialect=CURRENT_DIALECT, fallback=False, tables=True)
    with closing(shell):
        for statement in (*demo_data.table_statements(time.time_ns() // 1_000_000), *demo_data.alert_statements()):
            shell.connection.execute(statement)
        series = len(demo_data.DEVICES) * len(demo_data.SERIES)
        points = series * demo_data.ROWS_PER_DEVICE
        shell.print_lines(
            f"Loaded the readings of {demo_data.METERS} meters into the table {demo_data.TABLE} (the last 24 hours)",
            f"Loaded {points:,} points into {series} series under {demo_data.DATABASE}",
            f"The console has the alerts {' and '.join(demo_data.ALERTS)}, and the screen {demo_data.SCREEN}",
        )
        shell.print_lines("", PROMPT + QUERY)
        if not shell.run(QUERY):
            raise CommandFailed(f"the sample query failed; see {node.directory}/logs", REFUSED)


def _sample_series(connection: ServerConnection) -> set[str]:
    result = connection.execute(f"SHOW TIMESERIES {demo_data.DATABASE}.*.*")
    pages = result.pages() if isinstance(result, RemoteResultSet) else ()
    return {path.decode() for page in pages for path in page.columns[0].cells.tolist()}
