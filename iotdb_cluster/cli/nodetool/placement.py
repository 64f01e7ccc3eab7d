"""`nodetool placement`: each node's host, zone and replicas, and the hosts and zones that a quorum depends on."""

from __future__ import annotations

import click

from iotdb_cluster.cli.client.admin_client import NodetoolClient
from iotdb_cluster.server.findings import placement_findings


@click.command()
@click.pass_obj
def placement(client: NodetoolClient) -> None:
    """Print each node's host, zone and replicas, and quorums at risk"""
    response = client("placement")
    lines = [f"{'Id':<6}{'Node':<36} {'Host':<20} {'Zone':<16} {'Replicas':>8}  Meta group"]
    lines += [
        f"{row['id']:<6}{row['node']:<36} {row['host']:<20} {row['zone'] or '-':<16} {row['replicas']:>8}  "
        f"{'voter' if row['meta_voter'] else 'learner'}"
        for row in response.get("nodes", [])
    ]
    lines += [f"warning: {finding.what}: {finding.do}" for finding in placement_findings(response)]
    client.show(response, lines)
