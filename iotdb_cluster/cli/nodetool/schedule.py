"""The nodetool commands that set, show, resume and end the cluster's backup schedule."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import click

from iotdb_cluster.cli.client.admin_client import NodetoolClient
from iotdb_cluster.cli.nodetool.backup_options import (
    duration_option,
    format_duration,
    given,
    new_repository_option,
    repository_option,
    retention_options,
)
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.retention import Retention
from iotdb_cluster.common.wording import count_of, rounded_duration
from iotdb_cluster.server.exit_codes import REFUSED

TIMEOUT_S = 300.0  # longer than the node waits for a silent repository, so that its error arrives


@click.command("set-schedule")
@repository_option()
@duration_option("--every", "interval_ms", help="The interval between backups, such as 15m, 6h or 1d.")
@retention_options(count_min=0)
@click.option("--yes", "confirmed", is_flag=True, help="Apply a retention that is shorter, or that removes snapshots.")
@new_repository_option
@click.pass_obj
def set_schedule(client: NodetoolClient, /, **options: Any) -> None:
    """Back up to a repository now and at an interval, and prune it

    An existing schedule keeps the options that are omitted. A --keep option of 0 removes that rule.
    """
    if options["interval_ms"] == 0:
        raise click.BadParameter("it must not be 0", param_hint="--every")
    fields = given(options)
    if dropped := [name for name in Retention._fields[:-1] if options[name] == 0]:
        fields = {name: value for name, value in fields.items() if name not in dropped} | {"dropped_rules": dropped}
    _send(client, nodetool.SetSchedule(**fields))


@click.command()
@click.pass_obj
def schedule(client: NodetoolClient) -> None:
    """Show the backup schedule and the outcome of its last run"""
    _send(client, nodetool.GetSchedule())


@click.command("resume-schedule")
@click.pass_obj
def resume_schedule(client: NodetoolClient) -> None:
    """Start the backup schedule of a restored cluster"""
    _send(client, nodetool.ResumeSchedule())


@click.command("end-schedule")
@click.pass_obj
def end_schedule(client: NodetoolClient) -> None:
    """Stop and remove the backup schedule, but keep its snapshots"""
    _send(client, nodetool.EndSchedule())


COMMANDS = (set_schedule, schedule, resume_schedule, end_schedule)


def _send(client: NodetoolClient, request: nodetool.Request[nodetool.ScheduleReport]) -> None:
    client.show(schedule_report(client(request, TIMEOUT_S, forming_exit_code=REFUSED)))


def schedule_report(report: nodetool.ScheduleReport) -> Iterator[str]:
    """Yield the lines that describe a schedule."""
    if (status := report.schedule) is None:
        yield "no backups are scheduled"
        return
    if report.created:
        yield f"created a new repository in {status.repository}"
    yield f"a backup every {format_duration(status.interval_ms)} to {status.repository}"
    rules = [_format_rule(name, value) for name, value in status.retention.items() if value]
    yield f"retention: {' '.join(rules)}"
    if status.paused:
        yield "paused, because this cluster was restored: `iotdb nodetool resume-schedule` starts it"
        return

    yield f"runs on node {status.node}; another node takes over only if it finds the same repository"
    age = rounded_duration(status.snapshot_age_ms or 0)
    latest = f"{status.snapshot}, {age} old" if status.snapshot else "none yet"
    yield f"last snapshot: {latest}{' (OVERDUE)' if status.overdue else ''}"
    if status.waits_for:
        yield f"next backup: after {status.waits_for}"
    elif status.due_in_ms:
        yield f"next backup: in {rounded_duration(status.due_in_ms)}"
    else:
        yield "next backup: running, or waiting for another job; `iotdb nodetool job` on its node shows which"
    if status.failures:
        yield f"{count_of(status.failures, 'failed attempts')}, the last with: {status.error}"
    if status.prune_error:
        yield f"the last prune failed: {status.prune_error}"


def _format_rule(name: str, value: int) -> str:
    option = name.removesuffix("_ms").replace("_", "-")
    return f"--{option} {format_duration(value) if name.endswith('_ms') else value}"
