"""`iotdb start`, `iotdb stop`, start-cluster.sh and stop-cluster.sh, which manage a cluster on this machine."""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path
from shlex import quote

import click
from click.core import ParameterSource

from iotdb_cluster.cli.local_cluster.loopback import LoopbackCluster, LoopbackNode, StartError, login_hint, warn
from iotdb_cluster.cli.local_cluster.stop import pid_on_port, stop_node
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.processor import require_instructions
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.server.command_names import name_of
from iotdb_cluster.server.exit_codes import DONE, TERMINATED, CommandFailed
from iotdb_cluster.server.homes import CHECKOUT, DATA, DEMO_DATA, running_homes, running_node

CONTEXT_SETTINGS = {"help_option_names": ["-h", "--help"]}
StartOptions = tuple[int | None, int | None, int | None, str | None]  # nodes, replication, port offset, precision


def _start_command(default_nodes: int, directory: str) -> click.Command:
    """Build a `start` command with defaults for the number of nodes and the directory of a new cluster."""

    @click.command("start", context_settings=CONTEXT_SETTINGS)
    @click.argument("nodes", type=int, required=False)
    @click.option("--nodes", "named", type=int, metavar="NODES", help="Number of nodes; the same as the argument.")
    @click.option(
        "--replication", type=int, help="Replicas of each slot (default: 3, or the number of nodes if lower)."
    )
    @click.option(
        "--data",
        type=click.Path(path_type=Path),
        default=directory,
        show_default=True,
        help="Directory of the cluster.",
    )
    @click.option("--port-offset", type=int, help="Added to every default port (default: 0).")
    @click.option(
        "--precision", type=click.Choice(list(PER_SECOND)), help="Unit of a new cluster's timestamps (default: ms)."
    )
    @click.option("--postgres", is_flag=True, help="Enable the PostgreSQL port (5432), also for later starts.")
    @click.option("--mqtt", is_flag=True, help="Enable the MQTT port (1883), also for later starts.")
    @click.option("--add", is_flag=True, help="Add a node, and wait until it has joined and received its data.")
    def start(
        nodes: int | None,
        named: int | None,
        replication: int | None,
        data: Path,
        port_offset: int | None,
        precision: str | None,
        postgres: bool,
        mqtt: bool,
        add: bool,
    ) -> None:
        require_instructions()
        if nodes is not None and named is not None:
            raise click.UsageError("the number of nodes is given twice")
        options = nodes if named is None else named, replication, port_offset, precision
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(TERMINATED))  # unwinding stops the nodes that were started
        try:
            cluster = LoopbackCluster(data)
            cluster.enables_postgres = postgres
            cluster.enables_mqtt = mqtt
            if add:
                _add(cluster, options)
            else:
                _start(cluster, default_nodes, options, "" if str(data) == directory else f" --data {quote(str(data))}")
        except KeyboardInterrupt:
            click.echo("interrupted: the nodes that were started have been stopped", err=True)
            raise

    default_text = f"{default_nodes} nodes" if default_nodes > 1 else "one node"
    start.help = f"""Start a cluster on this machine's loopback interface and wait until all nodes are ready.

    A new cluster has NODES nodes (default: {default_text}). If the directory already contains a cluster, its
    stopped nodes are restarted.
    """
    return start


start = _start_command(1, DATA)
start_cluster = _start_command(3, "data")


def _add(cluster: LoopbackCluster, options: StartOptions) -> None:
    if any(option is not None for option in options):
        raise click.UsageError(
            "--add cannot be combined with a node count, replication, port offset or precision: the node uses the "
            "cluster's settings"
        )
    if not cluster.nodes:
        raise StartError(f"{cluster.directory} does not contain a cluster: start one first")
    started_at = time.monotonic()
    member = cluster.add()
    elapsed_s = time.monotonic() - started_at
    identifier = cluster.identifier(member)
    subject = member.name if identifier is None else f"node {identifier}"
    click.echo(f"{subject} has joined and received its data in {elapsed_s:.1f} s; its directory is {member.directory}")
    click.echo(f"clients connect to 127.0.0.1, port {member.client_port} too; nodetool port {member.nodetool_port}")
    _print_mqtt_ports([member])


def _print_mqtt_ports(members: list[LoopbackNode]) -> None:
    if ports := dict.fromkeys(filter(None, (member.mqtt_port for member in members))):
        click.echo(f"MQTT devices publish to 127.0.0.1, port {', '.join(ports)}")


def _start(cluster: LoopbackCluster, default_nodes: int, options: StartOptions, data_option: str) -> None:
    """Start the cluster and print how to use it. `data_option` is the --data argument for the printed stop command."""
    nodes, replication, offset, precision = options
    started_at = time.monotonic()
    cluster.configure(default_nodes if nodes is None and not cluster.nodes else nodes, replication, offset, precision)
    started = cluster.start()
    present, first = cluster.current_members, cluster.current_members[0]
    ports = ", ".join(str(member.client_port) for member in present) + (" (any of them)" if len(present) > 1 else "")
    if started:
        click.echo(f"{len(started)} of {len(present)} nodes started in {time.monotonic() - started_at:.1f} s")
    else:
        click.echo(f"all {len(present)} nodes are running" if len(present) > 1 else "the node is running")
    click.echo(f"clients connect to 127.0.0.1, port {ports}, {login_hint()}")
    click.echo(f"console: http://127.0.0.1:{first.web_port}")
    if first.postgres_port is not None:
        click.echo(f"PostgreSQL clients: postgresql://root@127.0.0.1:{first.postgres_port}/DATABASE")
    if cluster.enables_postgres and any(member.postgres_port is None for member in present):
        warn(WarningText("--postgres has no effect on running nodes: stop them, and repeat this command"))
    _print_mqtt_ports(present)
    if cluster.enables_mqtt and any(member.mqtt_port is None for member in present):
        warn(WarningText("--mqtt has no effect on running nodes: stop them, and repeat this command"))
    last = f" .. node{cluster.nodes}" if cluster.nodes > 1 else ""
    click.echo(f"replication {cluster.replication}; data and logs in {cluster.directory}/node1{last}")
    steps = [
        name_of("sql") + first.port_option + first.tls_option,
        f"{name_of('nodetool')} -p {first.nodetool_port} status",
        name_of("stop") + data_option,
    ]
    if CHECKOUT is not None and not first.tls_option:  # the example cannot use TLS
        example = f"{_display_path(sys.executable)} {_display_path(CHECKOUT / 'examples' / 'quickstart.py')}"
        steps.insert(0, example + first.port_option)
    click.echo("next:  " + "\n       ".join(steps))


def _display_path(path: str | Path) -> str:
    """Return a path for display: relative if it is below the current directory, otherwise unchanged."""
    relative = os.path.relpath(path)
    return str(path) if relative.startswith("..") else relative


def _existing_cluster(data: Path) -> LoopbackCluster:
    """Return the cluster in a directory. If there is none, raise `CommandFailed` with a list of running ones."""
    cluster = LoopbackCluster(data)
    if not cluster.nodes:
        others = sorted({str(home.parent) for home in running_homes() if home.name.startswith("node")})
        hint = f"; nodes run in {', '.join(others)} (--data)" if others else ""
        raise CommandFailed(f"no cluster was found in {cluster.directory}{hint}")
    return cluster


def _is_running(data: Path) -> bool:
    return running_node(data) is not None or any(member.pid is not None for member in LoopbackCluster(data).members)


def _stop_cluster(cluster: LoopbackCluster) -> None:
    count = cluster.stop(cluster.members)
    click.echo(f"{count} node{'s' * (count > 1)} stopped" if count else "no nodes are running there")


@click.command("stop-cluster", context_settings=CONTEXT_SETTINGS)
@click.option(
    "--data", type=click.Path(path_type=Path), default="data", show_default=True, help="Directory of the cluster."
)
def stop_cluster(data: Path) -> None:
    """Stop the cluster started by start-cluster.sh. The data is kept."""
    _stop_cluster(_existing_cluster(data))


@click.command(context_settings=CONTEXT_SETTINGS)
@click.option(
    "--data", type=click.Path(path_type=Path), default=DATA, show_default=True, help="Directory of the cluster or node."
)
@click.option("-p", "--port", type=int, help="Nodetool port of one node, instead of --data.")
@click.option(
    "-t", "--seconds", type=float, default=30.0, show_default=True, help="Seconds to wait for a single node to stop."
)
def stop(data: Path, port: int | None, seconds: float) -> int:
    """Stop a cluster of `iotdb start`, the node of `iotdb demo`, or one node of `iotdb node`. The data is kept.

    Without --data or --port, the demo node is stopped if nothing runs in the default directory.
    """
    has_data_option = click.get_current_context().get_parameter_source("data") is not ParameterSource.DEFAULT
    if not has_data_option and port is None and not _is_running(data) and _is_running(Path(DEMO_DATA)):
        data = Path(DEMO_DATA)
    pid = running_node(data) if port is None else pid_on_port(port)
    if pid is not None:
        return stop_node(pid, seconds)
    if port is not None:
        raise CommandFailed(f"no node responds on port {port} of 127.0.0.1")
    _stop_cluster(_existing_cluster(data))
    return DONE
