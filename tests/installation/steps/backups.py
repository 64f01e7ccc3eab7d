"""Steps that take backups, and restore the whole cluster as the recovery guide says."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from copy import deepcopy
from random import Random
from typing import Any

from iotdb_cluster.backup.restore.reasons import InsertReason
from tests.installation.alerts import RECEIVER
from tests.installation.cluster import Cluster
from tests.installation.installation import Installation
from tests.installation.model import Violation
from tests.installation.refusals import LOST_CLUSTER
from tests.installation.screens import resume_after_restore, share_before_backup
from tests.installation.sessions import JOB_BUGS, Sessions, password_of
from tests.installation.state import Backup
from tests.installation.steps.registry import step
from tests.installation.subjects import Subject
from tests.installation.times import HOUR

DEFINITIONS = (
    Subject.TABLE
    | Subject.COLUMNS
    | Subject.TTL
    | Subject.CUSTOMER
    | Subject.ACCOUNTS
    | Subject.ATTRIBUTES
    | Subject.SIDE_TABLES
    | Subject.VIEWS
    | Subject.DEFAULTS
    | Subject.ALERTS
)
INSERTED_SHARE = 0.3  # of the restores; the others install files
NEW_PARTITIONS_SHARE_MAX = 0.5  # of a backup's points, on real processes, whose partitions are not known


def _backing_up(cluster: Cluster) -> AbstractContextManager[None]:
    return cluster.machines.backing_up(cluster.members) if cluster.machines else nullcontext()


async def run_backup(sessions: Sessions) -> None:
    with _backing_up(sessions.cluster):
        await sessions.job("backup")


async def take_backup(installation: Installation) -> Backup:
    with installation.table.watch() as states:
        await run_backup(installation.edge)
    installation.backup = installation.snapshot(states)
    return installation.backup


async def restore_latest(sessions: Sessions, rng: Random, repeated: str, **selection: object) -> None:
    cluster = sessions.cluster
    listing = await sessions.nodetool("backups", cluster.members[0], repository=cluster.repository)
    snapshot = listing["snapshots"][-1]["id"]
    insert_rows = rng.random() < INSERTED_SHARE
    # A real restore outlasts the pauses of devices and the start of other steps. One of so few rows needs a slow disk.
    with cluster.machines.slowed(cluster.members[0]) if cluster.machines else nullcontext():
        result = await sessions.job(
            "restore", repeated=repeated, snapshot=snapshot, insert_rows=insert_rows, ignore_undo=True, **selection
        )

    # A backup lacks the layout of a partition that began after its schema was pinned, and of no other.
    if (machines := cluster.machines) and (partitions := machines.unknown_layouts & machines.older_than_backup):
        raise Violation("a backup lacks the layout of a partition that is older", partitions)
    inserted_points = {part["reason"]: part["points"] for part in result.get("inserted", ())}
    reasons = inserted_points.keys() - {InsertReason.SMALL, InsertReason.UNDECLARED}
    points_max = result.get("points", 0) * NEW_PARTITIONS_SHARE_MAX
    if machines or inserted_points.get(InsertReason.UNKNOWN_BUCKETS, 0) < points_max:
        reasons.discard(InsertReason.UNKNOWN_BUCKETS)
    if reasons and not insert_rows:
        raise Violation("a restore inserts rows although it could install files", reasons)


def lose_all_nodes(cluster: Cluster) -> None:
    """Replace a cluster with a new, empty one."""
    for node in cluster.members:
        cluster.kill(node)
    cluster.wipe()
    for node in cluster.members:
        cluster.start(node)


def go_back_to(installation: Installation, backup: Backup) -> None:
    installation.restores += 1
    installation.round.waiting.clear()  # they may have reached the lost table
    installation.table.replace(backup.states)
    installation.defined = deepcopy(backup.definitions)
    installation.at_center.has_view_break = True


async def finish_recovery(installation: Installation, *tables: str) -> None:
    """Wait until the center has noticed the break of some tables, by default of all."""
    await installation.edge.nodetool("erase-expired")  # a restored TTL has a new grace period
    if not tables:
        await installation.center.execute("ALTER SITE depot ACCEPT NEW EDGE")
    await installation.edge.execute("FLUSH LINK up")
    copies = installation.at_center.copies
    for name in tables or copies:
        copies[name].record_break(installation.now_ms())


@step(2, changes=Subject.BACKUP, needs=DEFINITIONS)
async def back_up(installation: Installation, rng: Random) -> None:
    await take_backup(installation)
    await installation.edge.job("prune", keep_last=rng.choice((1, 3)))
    await installation.edge.job("verify")


async def _follow_schedule(edge: Sessions, snapshot_count: int, interval_ms: int, **options: Any) -> dict[str, Any]:
    """Set a schedule. Return its status once it has taken some snapshots, and is waiting for its interval."""
    node = edge.cluster.members[0]
    earlier = (await edge.nodetool("set-schedule", node, interval_ms=interval_ms, **options))["schedule"]["snapshot"]
    taken: set[str] = set()

    def is_done(response: dict[str, Any]) -> bool:
        if (status := response["schedule"]) is None or status["interval_ms"] != interval_ms:
            return False  # the node has restarted, and is applying its log
        if JOB_BUGS.search(status["error"] + status["prune_error"]):
            raise Violation("the backup schedule fails", status)
        taken.add(status["snapshot"])
        is_resting = not status["failures"] and (interval_ms < HOUR or status["due_in_ms"] > interval_ms / 2)
        return len(taken - {earlier, ""}) >= snapshot_count and is_resting

    return dict((await edge.nodetool("schedule", node, is_done))["schedule"])


@step(changes=Subject.BACKUP, needs=DEFINITIONS | Subject.CLOCKS, needs_upgrade=True)
async def schedule_backups(installation: Installation, rng: Random) -> None:
    """Let the cluster back itself up. A long interval comes last, so that the model knows the newest snapshot."""
    edge, keep_last = installation.edge, rng.choice((1, 3))
    with installation.table.watch() as states, _backing_up(edge.cluster):
        await _follow_schedule(edge, 2, 1_000, repository=edge.cluster.repository, keep_last=keep_last, confirmed=True)
        status = await _follow_schedule(edge, 0, HOUR)  # the other options stay
        await edge.nodetool("end-schedule")
    installation.backup = installation.snapshot(states)
    installation.backup.is_scheduled = True

    listing = await edge.nodetool("backups", edge.cluster.members[0], repository=edge.cluster.repository)
    newest = listing["snapshots"][-1]
    own = [snapshot["id"] for snapshot in listing["snapshots"] if snapshot["cluster_id"] == newest["cluster_id"]]
    if newest["id"] != status["snapshot"] or (len(own) != keep_last and not status["prune_error"]):
        raise Violation("the repository does not have the snapshots of the schedule", f"{own}: {status}")
    await edge.job("verify")


async def _end_restored_schedule(edge: Sessions, backup: Backup) -> None:
    """Check that a restored cluster has a paused schedule if its backup had one, and otherwise none."""

    def is_expected(response: dict[str, Any]) -> bool:
        status = response["schedule"]
        return bool(status and status["paused"]) if backup.is_scheduled else status is None

    await edge.nodetool("schedule", until=is_expected)
    if backup.is_scheduled:
        await edge.nodetool("end-schedule")


async def _resume_receiver(installation: Installation) -> None:
    """Check that a restored cluster has sent nothing although its alerts run, and give its receiver the URL again."""
    edge, inbox = installation.edge, installation.inbox
    for name in installation.defined.alerts:
        await edge.execute(f"REFRESH ALERT cold.{name}")
    await edge.until_reported(f"the receiver {RECEIVER} gets no messages")
    if bodies := inbox.webhook.bodies(inbox.message_count):
        raise Violation("a restored copy sends messages", bodies[0])
    await edge.execute(f"ALTER RECEIVER {RECEIVER} URL '{inbox.webhook.url}'")


@step(1.5, changes=Subject.BACKUP | Subject.TABLE | Subject.CLUSTER, needs=DEFINITIONS)
async def restore_cluster(installation: Installation, rng: Random) -> None:
    """Lose all nodes, and restore the last backup into new ones, to which the devices connect by themselves."""
    edge = installation.edge
    screen_tokens = [] if installation.backup else await share_before_backup(edge)
    backup = installation.backup or await take_backup(installation)
    installation.note("all nodes are lost")
    lose_all_nodes(edge.cluster)
    installation.damaged_node = 0
    go_back_to(installation, backup)

    with edge.refusals.predicting(*LOST_CLUSTER):
        await edge.until_serving()
        installation.inbox.record_loss()
        await restore_latest(installation.edge, rng, "has databases")
    await _end_restored_schedule(edge, backup)
    if screen_tokens:
        await resume_after_restore(edge, screen_tokens)
    await edge.until_reported("the link 'up' is paused")
    await edge.execute(f"ALTER LINK up PASSWORD '{password_of('gateway')}'")
    await edge.execute("ALTER LINK up RESUME")
    await finish_recovery(installation)
    if installation.defined.alerts:
        await _resume_receiver(installation)
