"""`nodetool erase-expired` ends the grace period of shortened TTLs and clock steps."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import click

from iotdb_cluster.cli.client.admin_client import NodetoolClient
from iotdb_cluster.common.durations import rounded_duration

_CAUSES = {"ttl": "a new or shorter TTL", "clock": "a step of the clock"}


@click.command("erase-expired")
@click.option("-path", "--path", help="Only the TTL changes of this database, or of DATABASE.TABLE.")
@click.option("--dry-run", is_flag=True, help="Only list what is pending.")
@click.pass_obj
def erase_expired(client: NodetoolClient, path: str | None, dry_run: bool) -> None:
    """Erase now the rows that a shorter TTL or a clock step has hidden"""
    selection: dict[str, Any] = {} if path is None else {"path": path}
    response = client("erase-expired", dry_run=dry_run, **selection)
    lines = []
    for row in response.get("pending", []):
        outcome = f"ends in {rounded_duration(row['left_ms'])}" if dry_run else "has ended"
        ttl = "" if row["ttl_ms"] is None else f"; its shortest TTL is {rounded_duration(row['ttl_ms'])}"
        lines.append(f"{row['name']}: the grace period of {_CAUSES[row['cause']]} {outcome}{ttl}")
    if lines:
        lines.append(f"The cluster's time is {datetime.fromtimestamp(response['clock_ms'] // 1000, UTC).isoformat()}.")
    client.show(response, lines or ["Nothing is pending."])
