"""`iotdb doctor` reports problems of a cluster and its machines, and suggests fixes."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime

import click
import msgspec
from msgspec import Struct

from iotdb_cluster.cli.client.admin_client import AdminTlsRefused, AdminUnreachable, NodetoolClient
from iotdb_cluster.cli.client.tls_options import selected_tls_context, tls_options
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.terminal import printable
from iotdb_cluster.common.wording import count_of, format_size, rounded_duration
from iotdb_cluster.operations.findings import findings
from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS, DONE, UNREACHABLE, CommandFailed

TIMEOUT_S = 30.0
LAST_SECOND = 253_402_300_799  # of the year 9999; an edge may report any time
DEFAULT_PORTS = (9003, 9004, 40010, 40011, 55560, 31999, 18080)


class _Host(msgspec.Struct):
    """A host and the ids of its nodes. The field names are those of the JSON output."""

    host: str
    zone: str
    nodes: list[int]


class _Scrub(msgspec.Struct):
    """When a node last finished verifying its files, as Unix ms. The field names are those of the JSON output."""

    node: str
    completed_ms: int | None


class _Store(msgspec.Struct):
    """The shards of a node and the size of their files. The field names are those of the JSON output."""

    node: str
    shards: int
    file_bytes: int


def _send[ResponseT: Struct](client: NodetoolClient, request: nodetool.Request[ResponseT]) -> ResponseT:
    """Return the response to a request, or raise `CommandFailed`."""
    try:
        response = client.send(request, TIMEOUT_S)
    except AdminTlsRefused as error:
        raise CommandFailed(f"{error}. This command also works without --ca and --tls", BAD_ARGUMENTS) from None
    except AdminUnreachable as error:
        raise _unreachable_error(str(error)) from None
    if isinstance(response, nodetool.Failure):
        raise CommandFailed(f"the node returned an error: {response.error}", UNREACHABLE)
    if isinstance(response, nodetool.Forming):
        waiting = "" if response.waits_for is msgspec.UNSET else f"; the node is waiting for {response.waits_for}"
        raise CommandFailed(f"the cluster is being created{waiting}", UNREACHABLE)
    return response


def _unreachable_error(reason: str) -> CommandFailed:
    """Build the error for an unreachable node. It lists default ports in use, which prevent a node from starting."""
    from iotdb_cluster.server.ports import connection_on, port_taken  # slow to load

    in_use = [
        f"{port} ({connection_on(port) or 'another program is listening'})"
        for port in DEFAULT_PORTS
        if port_taken(port)
    ]
    ports = f"; in use on this machine: ports {', '.join(in_use)}" if in_use else ""
    text = f"no node responds: {reason}. Start a node, or use -p to give the nodetool port of a running one{ports}"
    return CommandFailed(text, BAD_ARGUMENTS)


def _hosts(nodes: Iterable[nodetool.PlacedNode]) -> list[_Host]:
    """Group the node rows of `placement` by zone and host."""
    members: dict[tuple[str, str], list[int]] = {}
    for row in nodes:
        members.setdefault((row.zone, row.host), []).append(row.id)
    return [_Host(host, zone, ids) for (zone, host), ids in sorted(members.items())]


def _stores(members: Iterable[nodetool.MemberCheckup]) -> list[_Store]:
    """Return the sizes of the nodes that report them, which those of 0.8.0 do not."""
    return [
        _Store(row.node, row.report.shards, row.report.file_bytes or 0)
        for row in members
        if row.report and row.report.shards is not msgspec.UNSET
    ]


def _describe_scrubs(scrubs: Sequence[_Scrub]) -> str:
    """Describe the last complete scrub of the node whose files have gone unverified the longest."""
    oldest = min(scrubs, key=lambda row: row.completed_ms or 0, default=None)
    if oldest is None or oldest.completed_ms is None:
        return "last complete scrub: none yet" + (f" on {oldest.node}" if oldest else "")
    time = datetime.fromtimestamp(oldest.completed_ms // 1000, UTC)
    others = ", and no earlier on any other node" if len(scrubs) > 1 else ""
    return f"last complete scrub: {time:%Y-%m-%d %H:%M} UTC on {oldest.node}{others}"


def _describe_end(kind: str, end: nodetool.LinkEnd) -> str:
    """Describe the state of a link or site in one line."""
    parts = [end.state, "not complete yet"]
    if end.complete_until_ms is not None:
        time = datetime.fromtimestamp(min(max(end.complete_until_ms // 1000, 0), LAST_SECOND), UTC)
        parts[1] = f"complete until {time:%Y-%m-%d %H:%M:%S} UTC, lag {rounded_duration(end.lag_ms or 0)}"
    if end.held_deletes:
        parts.append(f"deletion of {count_of(end.held_deletes, 'rows')} held")
    return f"{kind} {end.name}: {', '.join(parts)}"


@click.command(context_settings={"help_option_names": ["--help"]})
@click.option("-h", "--host", default="127.0.0.1", show_default=True)
@click.option("-p", "--port", type=int, default=31999, show_default=True, help="The nodetool port of any node.")
@click.option("--json", "as_json", is_flag=True, help="Print the result as one line of JSON.")
@tls_options
def doctor(host: str, port: int, as_json: bool) -> int:
    """Check a cluster and its machines for problems and suggest fixes.

    Each node measures its disk by writing to its log directory for one second. Exit codes: 0 if there are no problems
    (there may be advice), 2 if problems were found, 1 if no node responds.
    """
    client = NodetoolClient(host, port, selected_tls_context())
    checkup = _send(client, nodetool.RunCheckup())
    report = findings(checkup, _send(client, nodetool.GetGroups()))
    has_problems = any(finding.wrong for finding in report)
    hosts = _hosts(checkup.placement.nodes if checkup.placement else ())
    scrubs = [_Scrub(row.node, row.report.scrubbed_ms or None) for row in checkup.nodes if row.report]
    stores = _stores(checkup.nodes)
    replication = checkup.replication or nodetool.LinkCheckup()
    if as_json:
        summary = {"ok": not has_problems, "findings": report, "hosts": hosts, "scrubs": scrubs}
        summary |= {"links": replication.links, "sites": replication.sites, "stores": stores}
        click.echo(json.dumps(msgspec.to_builtins(summary)))
    else:
        for row in hosts:
            zone = f", zone {row.zone}" if row.zone else ""
            click.echo(f"host {row.host}{zone}: nodes {', '.join(map(str, row.nodes))}")
        for store in stores:
            click.echo(
                f"node {store.node}: {count_of(store.shards, 'shards')}, {format_size(store.file_bytes)} in files"
            )
        click.echo(_describe_scrubs(scrubs))
        for kind, ends in (("link", replication.links), ("site", replication.sites)):
            for end in ends:
                click.echo(_describe_end(kind, end))
        for finding in report:
            what = f"{finding.node} {finding.what}" if finding.node else finding.what
            click.echo(f"{'WRONG ' if finding.wrong else 'advice'}  {printable(what)}")
            click.echo(f"        -> {printable(finding.do)}")
        nodes = len(checkup.nodes)
        click.echo(f"{count_of(nodes, 'nodes')} checked: {'see above' if has_problems else 'no problems found'}")
    return UNREACHABLE if has_problems else DONE
