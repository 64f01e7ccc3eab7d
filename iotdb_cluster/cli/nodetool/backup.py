"""The nodetool commands for backups, their repositories and restores. The work runs on the connected node."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import click
import msgspec

from iotdb_cluster.cli.client.admin_client import NodetoolClient, exit_with
from iotdb_cluster.cli.nodetool.backup_options import (
    given,
    new_repository_option,
    repository_option,
    retention_options,
    text_option,
    time_option,
)
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.warning_text import WarningText, labeled
from iotdb_cluster.common.wording import format_size, format_utc
from iotdb_cluster.server.exit_codes import REFUSED

POLL_S = 0.2
POLL_TIMEOUT_S = 60.0
CANCEL_TIMEOUT_S = 600.0  # the job waits for its running transfers
LISTING_TIMEOUT_S = 600.0
CONTENT_TIMEOUT_S = 3_600.0  # the digest reads all data


def _require_one_location(options: dict[str, Any]) -> None:
    if (options["directory"] is None) == (options["repository"] is None):
        raise click.UsageError("give either DIRECTORY or --repository")


@click.command()
@click.argument("directory", required=False)
@repository_option()
@click.option("--local-replicas", is_flag=True, help="Copy the connected node's replicas instead of the leaders'.")
@click.option("--new-history", is_flag=True, help="Continue under a new label if this cluster was copied or moved.")
@new_repository_option
@click.pass_obj
def backup(client: NodetoolClient, /, **options: Any) -> None:
    """Add a snapshot to a repository, or back up to a new directory on the connected node"""
    _require_one_location(options)
    if (options["new_history"] or options["new_repository"]) and not options["repository"]:
        raise click.UsageError("--new-history and --new-repository need --repository")
    _run_job(client, nodetool.Backup, options)


def _backup_report(result: nodetool.BackupResult, request: nodetool.Backup) -> list[str]:
    groups = "1 group" if result.groups == 1 else f"{result.groups} groups"
    location = request.repository or result.directory
    lines = [f"created a new repository in {location}"] if result.created else []
    lines.append(f"backup of {groups}, {format_size(result.bytes)}, in {location}")
    if request.local_replicas:
        lines.append(f"it has the metadata and the replicas of node {result.replicas_of}")
    if result.snapshot:
        lines.append(f"snapshot {result.snapshot} added {format_size(result.added_bytes or 0)}")
    return lines + _warning_lines(result.warnings or ())


@click.command()
@repository_option(required=True)
@click.pass_obj
def backups(client: NodetoolClient, repository: str) -> None:
    """List the snapshots of a backup repository, oldest first"""
    response = client(nodetool.ListBackups(repository), LISTING_TIMEOUT_S)
    row = "{:<27}{:<21}{:<10}{:>15}{:>15}".format
    lines = [row("Snapshot", "Taken (UTC)", "Cluster", "Size", "Added")]
    for item in response.snapshots:
        taken = f"{datetime.fromtimestamp(item.taken_ms // 1000, UTC):%Y-%m-%d %H:%M:%S}"
        lines.append(row(item.id, taken, item.cluster_id, format_size(item.bytes), format_size(item.added_bytes)))
    client.show(lines + [f"{name}  corrupt" for name in response.corrupt_snapshots])


@click.command()
@repository_option(required=True)
@text_option("--snapshot", metavar="ID", help="Verify only this snapshot.")
@click.pass_obj
def verify(client: NodetoolClient, /, **options: Any) -> None:
    """Read the snapshots of a backup repository and report missing or corrupt objects"""
    _run_job(client, nodetool.Verify, options)


def _verify_report(result: nodetool.VerifyResult) -> list[str]:
    lines = [
        *result.problems,
        *(f"missing: {item.text} (snapshot {', '.join(item.snapshots or ())})" for item in result.missing),
    ]
    if more := result.missing_count - len(result.missing):
        lines.append(f"missing: {more} more, which `restore --salvage` lists")
    lines += [f"snapshot {name} is damaged, and needs `restore --salvage`" for name in result.corrupt_snapshots]
    if not result.ok:
        lines.append("if this repository is a copy, it may be incomplete: copy it again first")
    outcome = "all intact" if result.ok else f"{result.problem_count} missing or corrupt"
    size = format_size(result.bytes)
    lines.append(f"verified {result.snapshots} snapshots, {result.objects} objects, {size}: {outcome}")
    return lines


@click.command()
@repository_option(required=True)
@retention_options(count_min=1)
@click.option("--snapshot", "snapshots", metavar="ID", multiple=True, help="Remove this snapshot; can be repeated.")
@click.option("--dry-run", is_flag=True, help="Only show what would be removed.")
@click.pass_obj
def prune(client: NodetoolClient, /, **options: Any) -> None:
    """Remove old snapshots and unused objects from a backup repository"""
    _run_job(client, nodetool.Prune, options)


def _prune_report(result: nodetool.PruneResult, request: nodetool.Prune) -> list[str]:
    verb = "would remove" if request.dry_run else "removed"
    lines = [f"{verb} snapshot {name}" for name in result.removed]
    size = format_size(result.freed_bytes)
    lines.append(f"{verb} {result.objects} objects, {size}; snapshots kept: {len(result.kept)}")
    return lines


@click.command()
@click.argument("directory", required=False)
@repository_option()
@text_option("--snapshot", metavar="ID", help="Restore this snapshot instead of the newest.")
@time_option("--before", "before_ms", help="Restore the last snapshot before a time, such as '2026-03-01 09:30+01:00'.")
@text_option("--database", metavar="NAME", help="Restore only this database, into a cluster that may be in use.")
@text_option("--table", metavar="NAME", help="Restore only this table of the database.")
@text_option("--as", "new_database", metavar="NEW_DATABASE", help="Restore into this database instead.")
@click.option("--without-ttl", is_flag=True, help="Leave out the TTLs, so that no restored row expires.")
@click.option("--salvage", is_flag=True, help="Restore the intact data of a damaged backup, and list what is missing.")
@click.option("--insert-rows", is_flag=True, help="Insert all rows, which is slow but divides them for this cluster.")
@click.option("--merge", is_flag=True, help="Add the values that an existing table or database lacks.")
@click.option("--ignore-undo", is_flag=True, help="Restore although UNDO can still revert a change of this data.")
@click.option("--abort", is_flag=True, help="Discard an incomplete restore of the database or table.")
@click.pass_obj
def restore(client: NodetoolClient, /, abort: bool, **options: Any) -> None:
    """Restore a backup into this new cluster, or one database or table into any cluster"""
    if not options["database"] and (abort or options["table"] or options["new_database"]):
        raise click.UsageError("--table, --as and --abort need --database")
    if options["merge"] and (not options["database"] or abort or options["salvage"] or options["without_ttl"]):
        raise click.UsageError("--merge needs --database, and excludes --abort, --salvage and --without-ttl")
    if abort:
        response = client(nodetool.AbortRestore(options["database"], options["table"] or ""))
        client.show([f"aborted the restore of {name}" for name in response.aborted])
        return
    _require_one_location(options)
    if options["snapshot"] and not options["repository"]:
        raise click.UsageError("--snapshot needs --repository")
    if options["before_ms"] and (options["snapshot"] or not options["repository"]):
        raise click.UsageError("--before needs --repository, and excludes --snapshot")
    _run_job(client, nodetool.Restore, options)


def restore_report(result: nodetool.RestoreResult, request: nodetool.Restore) -> list[str]:
    """Return the lines that describe the result of a restore."""
    databases = result.storage_groups if result.databases is msgspec.UNSET else result.databases
    subject = ", ".join(result.restored or ()) or request.new_database or request.database or f"{databases} databases"
    rows = f"{result.rows} table rows, " if result.rows else ""
    lines = [f"snapshot {result.snapshot}"] if result.snapshot else []
    if request.before_ms:
        lines.append(f"it was chosen as the last one before {format_utc(request.before_ms)}")
    if result.merged:
        lines.append(f"merged {result.points} points into {', '.join(result.merged)}, except where it had a value")
        lines += [result.undo] if result.undo else []
        return lines + _warning_lines(result.warnings or ())
    if result.installed_points:
        lines.append(f"installed {result.installed_points} points as files, verified by checksum")
    lines += [f"inserted {item.points} points as rows, because {item.reason}" for item in result.inserted]
    if result.users is not msgspec.UNSET:
        lines.append(
            f"restored {result.users} users, {result.roles} roles, {result.templates} templates, "
            f"{result.ttl_rules} TTL rules, {result.continuous_queries} continuous queries"
        )
    lines.append(
        f"restored {subject}, {result.series} series, {rows}"
        f"{result.points} points; content matches the backup: {'yes' if result.equal else 'NO'}"
    )
    if result.resumed_points:
        lines.append(f"an earlier attempt had already written {result.resumed_points} of these points")
    if result.left_out:
        more = result.left_out_count - len(result.left_out)
        names = ", ".join(result.left_out) + (f" and {more} more" if more > 0 else "")
        lines.append(f"skipped because they were created or deleted during the backup: {names}")
        lines.append("everything else written before the backup began is restored; send later writes again")
    if result.broken_views:
        lines.append(f"not readable until you run CREATE OR REPLACE VIEW: {', '.join(result.broken_views)}")
    if result.stopped_views:
        lines.append(
            f"not refreshed until you run CREATE OR REPLACE MATERIALIZED VIEW: {', '.join(result.stopped_views)}"
        )
        lost = "the missing rows" if result.missing else "rows written since the backup"
        lines.append(f"to keep their aggregates of {lost}, first run ALTER MATERIALIZED VIEW ... FREEZE BEFORE")
    return lines + _warning_lines(result.warnings or ()) + _absent_data_lines(result)


def _absent_data_lines(result: nodetool.RestoreResult) -> list[str]:
    """Return the lines about data that a user may expect after a restore, and will not find."""
    lines = [] if result.points or result.rows else _warning_lines([WarningText("no data was restored")])
    if result.expired:
        lines += [f"expired: {item.name}: {item.count} of {item.total} {item.unit}" for item in result.expired]
        lines.append("expired data is older than its TTL and cannot be queried: to keep it, restore with --without-ttl")
    if result.missing:
        lines += [f"missing: {item.text}" for item in result.missing]
        lines.append("the backup is damaged: everything that is not listed as missing was restored and verified")
    return lines


def _warning_lines(warnings: Sequence[WarningText]) -> list[str]:
    return [labeled(warning, lower=True) for warning in warnings]


@click.command()
@click.pass_obj
def content(client: NodetoolClient) -> None:
    """Print a digest of each database's content, for comparing clusters"""
    response = client(nodetool.GetContents(), CONTENT_TIMEOUT_S)
    names = response.table_names
    client.show(
        [f"{digest}  {path}  {names.get(path, '')}".rstrip() for path, digest in sorted(response.digests.items())]
    )


@click.command()
@click.option("--cancel", is_flag=True, help="Stop the running job instead.")
@click.pass_obj
def job(client: NodetoolClient, cancel: bool) -> None:
    """Follow or cancel the connected node's latest backup, restore, verify or prune"""
    if cancel:
        state = client(nodetool.CancelJob(), CANCEL_TIMEOUT_S, forming_exit_code=REFUSED)
    else:
        state = client(nodetool.GetJob(), forming_exit_code=REFUSED)
    if cancel and state.failure:
        client.show([f"cancelled the {state.name}"])
    else:
        _follow_job(client, state, msgspec.convert(state.arguments, _JOB_REQUESTS[state.name]))


COMMANDS = (backup, backups, verify, prune, restore, job, content)
_JOB_REQUESTS = {kind.command(): kind for kind in nodetool.JobRequest.__subclasses__()}


def _run_job(client: NodetoolClient, kind: type[nodetool.JobRequest], options: dict[str, Any]) -> None:
    request = kind(**given(options))
    _follow_job(client, client(request, forming_exit_code=REFUSED), request)


def _follow_job(client: NodetoolClient, state: nodetool.JobProgress, request: nodetool.JobRequest) -> None:
    """Show a job's progress and then its result. Exit with code 3 if it fails or finds corrupt data."""
    try:
        state = _wait_for_job(client, state)
    except KeyboardInterrupt:
        advice = "follow it with `iotdb nodetool job`, or stop it with `iotdb nodetool job --cancel`"
        click.echo(f"interrupted, but the {state.name} continues on the node: {advice}", err=True)
        raise
    if state.failure:
        exit_with(f"error: {state.failure}", REFUSED)
    lines, is_intact = _job_report(state.result, request)
    client.show(lines, state.result)
    if not is_intact:
        sys.exit(REFUSED)


def _wait_for_job(client: NodetoolClient, state: nodetool.JobProgress) -> nodetool.JobProgress:
    """Show a job's progress until it ends, and return its final state."""
    from iotdb_cluster.cli.nodetool.job_progress import progress_display  # slow to load

    job_id = state.job
    advice = (
        f"The {state.name} may be incomplete. If the node has stopped, start it and run the {state.name} again; "
        "otherwise follow it with `iotdb nodetool job`."
    )
    reported_outage = ""
    reported_notes = {""}
    with progress_display(quiet=client.as_json) as display:
        while not state.ended:
            if state.total:  # a job has no total before its first phase
                display.show(state)
            if state.outage not in ("", reported_outage):
                reported_outage = state.outage
                click.echo(f"waiting for the repository: {reported_outage}", err=True)
            if state.note not in reported_notes and not client.as_json:
                reported_notes.add(state.note)
                click.echo(state.note, err=True)
            time.sleep(POLL_S)
            state = client(nodetool.GetJob(job_id), POLL_TIMEOUT_S, forming_exit_code=REFUSED, advice=advice)
    return state


def _job_report(result: object, request: nodetool.JobRequest) -> tuple[list[str], bool]:
    """Decode the result of a job. Return the lines that describe it, and whether the data that it read was intact."""
    if isinstance(request, nodetool.Backup):
        return _backup_report(msgspec.convert(result, nodetool.BackupResult), request), True
    if isinstance(request, nodetool.Prune):
        return _prune_report(msgspec.convert(result, nodetool.PruneResult), request), True
    if isinstance(request, nodetool.Restore):
        restored = msgspec.convert(result, nodetool.RestoreResult)
        return restore_report(restored, request), restored.ok
    verified = msgspec.convert(result, nodetool.VerifyResult)
    return _verify_report(verified), verified.ok
