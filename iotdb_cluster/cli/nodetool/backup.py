"""The nodetool commands for backups, their repositories and restores. The work runs on the connected node."""

from __future__ import annotations

import sys
import time
from datetime import UTC, datetime
from functools import partial
from typing import Any

import click

from iotdb_cluster.cli.client.admin_client import NodetoolClient
from iotdb_cluster.cli.nodetool.sizes import format_size
from iotdb_cluster.server.exit_codes import REFUSED

POLL_S = 0.2
POLL_TIMEOUT_S = 60.0
CANCEL_TIMEOUT_S = 600.0  # the job waits for its running transfers
LISTING_TIMEOUT_S = 600.0
CONTENT_TIMEOUT_S = 3_600.0  # the digest reads all data
_RESTORED = {
    "users": "users",
    "roles": "roles",
    "templates": "templates",
    "ttl_rules": "TTL rules",
    "continuous_queries": "continuous queries",
}


def _not_empty(_context: click.Context, _option: click.Parameter, value: str | None) -> str | None:
    """Reject an empty value, such as an unset shell variable, which would otherwise select everything."""
    if value == "":
        raise click.BadParameter("must not be empty")
    return value


_option = partial(click.option, callback=_not_empty)
_repository_option = partial(
    _option, "--repository", metavar="LOCATION", help="An absolute path on the connected node, or s3://bucket/prefix."
)
_keep_option = partial(click.option, type=click.IntRange(min=1), metavar="N")


def _require_one_location(options: dict[str, Any]) -> None:
    if (options["directory"] is None) == (options["repository"] is None):
        raise click.UsageError("give either DIRECTORY or --repository")


@click.command()
@click.argument("directory", required=False)
@_repository_option()
@click.option("--local-replicas", is_flag=True, help="Copy the connected node's replicas instead of the leaders'.")
@click.pass_obj
def backup(client: NodetoolClient, /, **options: Any) -> None:
    """Add a snapshot to a repository, or back up to a new directory on the connected node"""
    _require_one_location(options)
    _run_job(client, "backup", options)


def _backup_report(result: dict[str, Any], arguments: dict[str, Any]) -> list[str]:
    groups = "1 group" if result["groups"] == 1 else f"{result['groups']} groups"
    location = arguments.get("repository") or result["directory"]
    lines = [f"created a new repository in {location}"] if result.get("created") else []
    lines.append(f"backup of {groups}, {format_size(result['bytes'])}, in {location}")
    if arguments.get("local_replicas"):
        if "replicas_of" not in result:
            click.echo("error: the node has copied the leaders' replicas: upgrade it for --local-replicas", err=True)
            sys.exit(REFUSED)
        lines.append(f"it has the metadata and the replicas of node {result['replicas_of']}")
    if "snapshot" in result:
        lines.append(f"snapshot {result['snapshot']} added {format_size(result['added_bytes'])}")
    return lines + _warning_lines(result)


@click.command()
@_repository_option(required=True)
@click.pass_obj
def backups(client: NodetoolClient, repository: str) -> None:
    """List the snapshots of a backup repository, oldest first"""
    response = client("backups", repository=repository, timeout_s=LISTING_TIMEOUT_S)
    row = "{:<27}{:<21}{:<10}{:>15}{:>15}".format
    lines = [row("Snapshot", "Taken (UTC)", "Cluster", "Size", "Added")]
    for item in response.get("snapshots", ()):
        taken = f"{datetime.fromtimestamp(item['taken_ms'] // 1000, UTC):%Y-%m-%d %H:%M:%S}"
        lines.append(
            row(item["id"], taken, item["cluster_id"], format_size(item["bytes"]), format_size(item["added_bytes"]))
        )
    client.show(response, lines + [f"{name}  corrupt" for name in response.get("corrupt_snapshots", ())])


@click.command()
@_repository_option(required=True)
@_option("--snapshot", metavar="ID", help="Verify only this snapshot.")
@click.pass_obj
def verify(client: NodetoolClient, /, **options: Any) -> None:
    """Read the snapshots of a backup repository and report missing or corrupt objects"""
    _run_job(client, "verify", options)


def _verify_report(result: dict[str, Any], _arguments: dict[str, Any]) -> list[str]:
    missing = result.get("missing", ())  # older nodes do not report this
    lines = [
        *result["problems"],
        *(f"missing: {item['text']} (snapshot {', '.join(item['snapshots'])})" for item in missing),
    ]
    if more := result.get("missing_count", 0) - len(missing):
        lines.append(f"missing: {more} more, which `restore --salvage` lists")
    lines += [f"snapshot {name} is damaged, and needs `restore --salvage`" for name in result["corrupt_snapshots"]]
    outcome = "all intact" if result["ok"] else f"{result['problem_count']} missing or corrupt"
    size = format_size(result["bytes"])
    lines.append(f"verified {result['snapshots']} snapshots, {result['objects']} objects, {size}: {outcome}")
    return lines


@click.command()
@_repository_option(required=True)
@_keep_option("--keep-last", help="Keep the N newest snapshots.")
@_keep_option("--keep-daily", help="Keep the newest snapshot of each of the last N days that have one.")
@_keep_option("--keep-weekly", help="The same for weeks.")
@_keep_option("--keep-monthly", help="The same for months.")
@_keep_option("--keep-yearly", help="The same for years.")
@click.option("--snapshot", "snapshots", metavar="ID", multiple=True, help="Remove this snapshot; can be repeated.")
@click.option("--dry-run", is_flag=True, help="Only show what would be removed.")
@click.pass_obj
def prune(client: NodetoolClient, /, **options: Any) -> None:
    """Remove old snapshots and unused objects from a backup repository"""
    _run_job(client, "prune", options)


def _prune_report(result: dict[str, Any], arguments: dict[str, Any]) -> list[str]:
    verb = "would remove" if arguments.get("dry_run") else "removed"
    lines = [f"{verb} snapshot {name}" for name in result["removed"]]
    size = format_size(result["freed_bytes"])
    lines.append(f"{verb} {result['objects']} objects, {size}; snapshots kept: {len(result['kept'])}")
    return lines


@click.command()
@click.argument("directory", required=False)
@_repository_option()
@_option("--snapshot", metavar="ID", help="Restore this snapshot instead of the newest.")
@_option("--database", metavar="NAME", help="Restore only this database, into a cluster that may be in use.")
@_option("--table", metavar="NAME", help="Restore only this table of the database.")
@_option("--as", "new_database", metavar="NEW_DATABASE", help="Restore into this database instead.")
@click.option("--without-ttl", is_flag=True, help="Leave out the TTLs, so that no restored row expires.")
@click.option("--salvage", is_flag=True, help="Restore the intact data of a damaged backup, and list what is missing.")
@click.option("--abort", is_flag=True, help="Discard an incomplete restore of the database or table.")
@click.pass_obj
def restore(client: NodetoolClient, /, abort: bool, **options: Any) -> None:
    """Restore a backup into this new cluster, or one database or table into any cluster"""
    if not options["database"] and (abort or options["table"] or options["new_database"]):
        raise click.UsageError("--table, --as and --abort need --database")
    if abort:
        response = client("abort-restore", database=options["database"], table=options["table"] or "")
        client.show(response, [f"aborted the restore of {name}" for name in response.get("aborted", ())])
        return
    _require_one_location(options)
    if options["snapshot"] and not options["repository"]:
        raise click.UsageError("--snapshot needs --repository")
    _run_job(client, "restore", options)


def restore_report(result: dict[str, Any], arguments: dict[str, Any]) -> list[str]:
    """Return the lines that describe the result of a restore."""
    database = arguments.get("new_database") or arguments.get("database")
    databases = result.get("databases", result.get("storage_groups"))  # older nodes report only the latter
    subject = ", ".join(result.get("restored", ())) or database or f"{databases} databases"
    rows = f"{result['rows']} table rows, " if result.get("rows") else ""
    lines = [
        f"restored {subject}, {result.get('series')} series, {rows}"
        f"{result.get('points')} points; content matches the backup: {'yes' if result.get('equal') else 'NO'}"
    ]
    if "users" in result:  # older nodes do not report these
        counts = (f"{result[key]} {name}" for key, name in _RESTORED.items())
        lines.insert(0, f"restored {', '.join(counts)}")
    if "snapshot" in result:
        lines.insert(0, f"snapshot {result['snapshot']}")
    if result.get("resumed_points"):
        lines.append(f"an earlier attempt had already written {result['resumed_points']} of these points")
    if skipped := result.get("left_out"):
        more = result.get("left_out_count", len(skipped)) - len(skipped)
        names = ", ".join(skipped) + (f" and {more} more" if more else "")
        lines.append(f"skipped because they were created or deleted during the backup: {names}")
        lines.append("everything else written before the backup began is restored; send later writes again")
    if views := result.get("stopped_views"):
        lines.append(f"not refreshed until you run CREATE OR REPLACE MATERIALIZED VIEW: {', '.join(views)}")
        if result.get("missing"):
            lines.append(
                "to keep their aggregates of the missing rows, first run ALTER MATERIALIZED VIEW ... FREEZE BEFORE"
            )
    return lines + _warning_lines(result) + _absent_data_lines(result)


def _absent_data_lines(result: dict[str, Any]) -> list[str]:
    """Return the lines about data that a user may expect after a restore, and will not find."""
    lines = [] if result.get("points") or result.get("rows") else ["warning: no data was restored"]
    if expired := result.get("expired"):
        lines += [f"expired: {item['name']}: {item['count']} of {item['total']} {item['unit']}" for item in expired]
        lines.append("expired data is older than its TTL and cannot be queried: to keep it, restore with --without-ttl")
    if missing := result.get("missing"):
        lines += [f"missing: {item['text']}" for item in missing]
        lines.append("the backup is damaged: everything that is not listed as missing was restored and verified")
    return lines


def _warning_lines(result: dict[str, Any]) -> list[str]:
    return [f"warning: {text}" for text in result.get("warnings", ())]


@click.command()
@click.pass_obj
def content(client: NodetoolClient) -> None:
    """Print a digest of each database's content, for comparing clusters"""
    response = client("content", timeout_s=CONTENT_TIMEOUT_S)
    client.show(response, [f"{digest}  {path}" for path, digest in sorted(response.get("storage_groups", {}).items())])


@click.command()
@click.option("--cancel", is_flag=True, help="Stop the running job instead.")
@click.pass_obj
def job(client: NodetoolClient, cancel: bool) -> None:
    """Follow or cancel the connected node's latest backup, restore, verify or prune"""
    state = client("cancel-job", timeout_s=CANCEL_TIMEOUT_S) if cancel else client("job")
    if cancel and state.get("failure"):
        client.show(state, [f"cancelled the {state['name']}"])
    else:
        _follow_job(client, state, state.get("arguments", {}))


COMMANDS = (backup, backups, verify, prune, restore, job, content)
_REPORTS = {"backup": _backup_report, "verify": _verify_report, "prune": _prune_report, "restore": restore_report}


def _run_job(client: NodetoolClient, command: str, options: dict[str, Any]) -> None:
    arguments = {name: value for name, value in options.items() if value}
    _follow_job(client, client(command, **arguments), arguments)


def _follow_job(client: NodetoolClient, state: dict[str, Any], arguments: dict[str, Any]) -> None:
    """Show a job's progress and then its result. Exit with code 3 if it fails or finds corrupt data."""
    from iotdb_cluster.cli.nodetool.job_progress import progress_display  # slow to load

    if state.get("forming"):
        client.show(state, [])
        sys.exit(REFUSED)
    job_id = state["job"]
    reported_outage = ""
    with progress_display(quiet=client.as_json) as display:
        while not state["ended"]:
            if state["total"]:  # a job has no total before its first phase
                display.show(state)
            if state.get("outage", "") not in ("", reported_outage):
                reported_outage = state["outage"]
                click.echo(f"waiting for the repository: {reported_outage}", err=True)
            time.sleep(POLL_S)
            state = client("job", job=job_id, timeout_s=POLL_TIMEOUT_S)
            if state["job"] != job_id:  # older nodes report only their latest job
                click.echo(
                    f"error: another {state['name']} has started since, so the result of this one is unknown", err=True
                )
                sys.exit(REFUSED)
    if state["failure"]:
        click.echo(f"error: {state['failure']}", err=True)
        sys.exit(REFUSED)
    client.show(state["result"], _REPORTS[state["name"]](state["result"], arguments))
    if not state["result"].get("ok", True):
        sys.exit(REFUSED)
