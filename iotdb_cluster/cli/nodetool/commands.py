"""`iotdb nodetool` inspects and administers a running cluster through the nodetool port of any member."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from datetime import UTC, datetime

import click
from msgspec import UNSET

from iotdb_cluster.cli.client.admin_client import NodetoolClient
from iotdb_cluster.cli.client.tls_options import selected_tls_context, tls_options
from iotdb_cluster.cli.nodetool import backup, schedule
from iotdb_cluster.cli.nodetool import members as nodetool_members
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.warning_text import labeled
from iotdb_cluster.common.wording import rounded_duration
from iotdb_cluster.server.command_names import own_name
from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS, UNREACHABLE

DIGEST_TIMEOUT_S = 3_600.0  # the digest reads all data
_GRACE_CAUSES = {"ttl": "a new or shorter TTL", "clock": "a step of the clock"}


@click.group(
    invoke_without_command=True,
    add_help_option=False,
    context_settings={"help_option_names": ["-h", "--help"]},  # for the subcommands
)
@click.option("-h", "--host", default="127.0.0.1")
@click.option("-p", "--port", type=int, default=31999)
@click.option("-u", "--user", default="root")
@click.option("-pw", "--password", envvar="IOTDB_PASSWORD")
@click.option("--json", "as_json", is_flag=True)
@tls_options
@click.pass_context
def main(context: click.Context, host: str, port: int, user: str, password: str | None, as_json: bool) -> None:
    """Inspect and administer a cluster."""
    login = None if password is None else (user, password)
    context.obj = NodetoolClient(host, port, selected_tls_context(), as_json=as_json, login=login)
    if context.invoked_subcommand is None:
        context.invoke(help_)


@main.command("help")
@click.argument("command", required=False)
def help_(command: str | None = None) -> None:
    """Display help information"""
    if command and command in main.commands:
        click.echo(f"nodetool {command}: {main.commands[command].help}")
        return
    click.echo(f"usage: {own_name('nodetool')} [(-h <host> | --host <host>)] [(-p <port> | --port <port>)] [--json]")
    click.echo("        [-u <user>] [-pw <password>] [--tls] [--ca <file>] <command> [<args>]\n")
    click.echo("The most commonly used nodetool commands are:")
    for name, subcommand in sorted(main.commands.items()):
        click.echo(f"    {name:<16}{subcommand.help}")
    click.echo("\nSee 'nodetool help <command>' for more information on a specific command.")


@main.command()
@click.pass_obj
def ring(client: NodetoolClient) -> None:
    """Print information about the hash ring of nodes"""
    response = client(nodetool.GetRing())
    lines = [f"{'Node Identifier':<20}  {'Node':>30}"]
    lines += [
        f"{node.id:<20d}->{node.address:>30}{'' if node.state == 'normal' else f' ({node.state})'}"
        for node in response.nodes
    ]
    client.show(lines)


@main.command()
@click.pass_obj
def status(client: NodetoolClient) -> None:
    """Print status of all nodes"""
    response = client(nodetool.GetStatus())
    lines = [f"{'Node':<30}  {'Status':>10}"]
    lines += [f"{node.address:<30}->{node.state:>10}" for node in response.nodes]
    lines += [labeled(warning, lower=True) for warning in response.warnings]
    client.show(lines)


@main.command()
@click.option("-a", "--all", "cluster_wide", is_flag=True)
@click.pass_obj
def host(client: NodetoolClient, cluster_wide: bool) -> None:
    """Print the data groups that the connected node belongs to"""
    response = client(nodetool.GetHostedGroups(cluster_wide))
    lines = [f"{'Raft group':<50}  {'Slot Number':>20}"]
    for group in response.groups:
        text = f"({', '.join(group.members)})"
        lines.append(f"{text:<50}->{group.slots:>20}")
    client.show(lines)


@main.command()
@click.option("-path", "--path", required=True, help="A tree path, or DATABASE.TABLE.")
@click.option("-st", "--starttime", type=int)
@click.option("-et", "--endtime", type=int)
@click.option("-m", "--metadata", is_flag=True)
@click.pass_obj
def partition(client: NodetoolClient, path: str, starttime: int | None, endtime: int | None, metadata: bool) -> None:
    """Print the nodes that store a database or table in a time range"""
    now = time.time_ns() // 1_000_000  # for release 0.1; newer nodes use their own clock and precision
    start = now if starttime is None else starttime
    end = max(start, now if endtime is None else endtime)
    response = client(
        nodetool.GetPartitions(path, start, end, metadata, from_now=starttime is None, to_now=endtime is None)
    )
    lines = [] if response.known else [f"The storage group of path <{path}> doesn't exist."]
    for shard in response.partitions or ():
        label = f"META<{path}>" if metadata else f"DATA<{path}, {shard.first_time}, {shard.last_time}>"
        lines.append(f"{label}\t->\t[{', '.join(shard.members)}]")
    client.show([*lines, response.warning] if response.warning else lines)


@main.command()
@click.pass_obj
def groups(client: NodetoolClient) -> None:
    """Print leader, term, commit, applied index and lag of each member of each Raft group"""
    response = client(nodetool.GetGroups())
    lines = [f"{'Group':<8}{'Node':<32}{'Role':<12}{'Term':>8}{'Commit':>12}{'Applied':>12}{'Lag':>10}"]
    lines += [
        f"{row.group:<8}{row.node:<32}{row.role:<12}{row.term:>8}{row.commit:>12}{row.applied:>12}{row.lag:>10}"
        for row in response.groups
    ]
    for row in response.groups:
        lines += [f"corrupt data on {row.node}, group {row.group}: {text}" for text in row.corrupt]
        if row.waits:
            lines.append(f"the membership change of group {row.group} is waiting: {row.waits}")
    client.show(lines)


@main.command()
@click.pass_obj
def snapshots(client: NodetoolClient) -> None:
    """Print the snapshot transfers in progress"""
    response = client(nodetool.GetSnapshotTransfers())
    lines = [f"{'Group':<8}{'From':<32}{'To':<32}{'MiB':>10}{'of':>10}{'MiB/s':>8}"]
    lines += [
        f"{row.group:<8}{row.source:<32}{row.target:<32}"
        f"{row.done / MIB:>10.1f}{row.total / MIB:>10.1f}{row.bytes_per_s / MIB:>8.1f}"
        for row in response.snapshots
    ]
    client.show(lines)


@main.command()
@click.option("--meta", is_flag=True, help="Compare the meta group instead of the data groups.")
@click.pass_obj
def digest(client: NodetoolClient, meta: bool) -> None:
    """Compare the content digests of each group's replicas"""
    response = client(nodetool.CompareMeta() if meta else nodetool.CompareData(), DIGEST_TIMEOUT_S)
    lines = [f"{'Group':<8}{'Applied':>12}  {'Replicas':>8}  {'Equal':>6}  Digest"]
    rows = response.groups
    lines += map(_digest_line, rows)
    for row in (row for row in rows if not row.equal):
        lines += [f"group {row.group} on {node}: {value}" for node, value in row.digests.items()]
    client.show(lines)
    if not all(row.equal for row in rows):
        sys.exit(UNREACHABLE)


def _digest_line(row: nodetool.GroupDigest) -> str:
    values = " ".join(sorted(set(row.digests.values())))
    equal = "yes" if row.equal else "NO"
    return f"{row.group:<8}{row.applied:>12}  {len(row.digests):>8}  {equal:>6}  {values}"


@main.command("erase-expired")
@click.option("-path", "--path", help="Only the TTL changes of this database, or of DATABASE.TABLE.")
@click.option("--dry-run", is_flag=True, help="Only list what is pending.")
@click.pass_obj
def erase_expired(client: NodetoolClient, path: str | None, dry_run: bool) -> None:
    """Erase now the rows that a shorter TTL or a clock step has hidden"""
    response = client(nodetool.EraseExpired(dry_run, UNSET if path is None else path))
    lines = []
    for row in response.pending:
        outcome = f"ends in {rounded_duration(row.left_ms)}" if dry_run else "has ended"
        ttl = "" if row.ttl_ms is None else f"; its shortest TTL is {rounded_duration(row.ttl_ms)}"
        lines.append(f"{row.name}: the grace period of {_GRACE_CAUSES[row.cause]} {outcome}{ttl}")
    if lines:
        lines.append(f"The cluster's time is {datetime.fromtimestamp(response.clock_ms // 1000, UTC).isoformat()}.")
    if response.undo_numbers:
        lines.append(
            "Expired rows that materialized views need for an undo are kept, as for statement "
            f"{', '.join(map(str, response.undo_numbers))}. To erase them too, run PURGE UNDO."
        )
    client.show(lines or ["Nothing is pending."])


@main.command()
@click.option("-path", "--path", required=True)
@click.option("-d", "--detail", is_flag=True)
@click.pass_obj
def log(client: NodetoolClient, path: str, detail: bool) -> None:
    """Print raft logs from a log directory or a segment file"""
    from iotdb_cluster.cli.raft_log import show_log  # imports most of the server

    sys.exit(show_log(path, detail, client.as_json))


for _command in (*backup.COMMANDS, *schedule.COMMANDS, *nodetool_members.COMMANDS):
    main.add_command(_command)


def run(argv: Sequence[str] | None = None) -> int:
    """Run nodetool and return its exit code. Usage errors give 1 and Apache IoTDB's wording, which scripts expect."""
    arguments = list(sys.argv[1:] if argv is None else argv)
    try:
        main.main(["help"] if arguments == ["--help"] else arguments, "nodetool", standalone_mode=False)
    except click.ClickException as error:
        click.echo(f"nodetool: {error.format_message()}")
        click.echo("See 'nodetool help' or 'nodetool help <command>'.")
        return BAD_ARGUMENTS
    except click.exceptions.Exit as error:
        return error.exit_code
    return 0
