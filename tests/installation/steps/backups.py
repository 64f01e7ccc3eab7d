"""Steps that take backups, and restore them as the recovery guide says."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from copy import deepcopy
from random import Random

from iotdb_cluster.backup.restore.reasons import InsertReason
from tests.installation.checks import Reader, names_in, refresh_views
from tests.installation.cluster import Cluster
from tests.installation.installation import Backup, Installation
from tests.installation.model import Violation, check_rows
from tests.installation.sessions import Sessions, password_of
from tests.installation.steps.registry import Subject, step

DEFINITIONS = (
    Subject.TABLE
    | Subject.COLUMNS
    | Subject.TTL
    | Subject.CUSTOMER
    | Subject.ACCOUNTS
    | Subject.ATTRIBUTES
    | Subject.SIDE_TABLES
)
INSERTED_SHARE = 0.3  # of the restores; the others install files
NEW_PARTITIONS_SHARE_MAX = 0.5  # of a backup's points


async def _take_backup(installation: Installation) -> Backup:
    with installation.table.watch() as states:
        await installation.edge.job("backup")
    installation.backup = Backup(states, deepcopy(installation.defined))
    return installation.backup


async def restore_latest(sessions: Sessions, rng: Random, repeated: str, **selection: str) -> None:
    cluster = sessions.cluster
    listing = await sessions.nodetool("backups", cluster.members[0], repository=cluster.repository)
    snapshot = listing["snapshots"][-1]["id"]
    insert_rows = rng.random() < INSERTED_SHARE
    # A real restore outlasts the pauses of devices and the start of other steps. One of so few rows needs a slow disk.
    with cluster.machines.slowed(cluster.members[0]) if cluster.machines else nullcontext():
        result = await sessions.job(
            "restore", repeated=repeated, snapshot=snapshot, insert_rows=insert_rows, **selection
        )
    inserted_points = {part["reason"]: part["points"] for part in result.get("inserted", ())}
    reasons = inserted_points.keys() - {InsertReason.SMALL, InsertReason.UNDECLARED}
    # A backup lacks the layout of a partition that began after its schema was pinned, but that has few of the points.
    if inserted_points.get(InsertReason.UNKNOWN_BUCKETS, 0) < result.get("points", 0) * NEW_PARTITIONS_SHARE_MAX:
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
    installation.waiting.clear()  # they may have reached the lost table
    installation.table.replace(backup.states)
    installation.defined = deepcopy(backup.definitions)
    installation.at_center.has_view_break = True


async def finish_recovery(installation: Installation, *tables: str) -> None:
    """Wait until the center has noticed the break of some tables, by default of all."""
    await installation.edge.nodetool("erase-expired")  # a restored TTL has a new grace period
    await installation.edge.execute("FLUSH LINK up")
    copies = installation.at_center.copies
    for name in tables or copies:
        copies[name].record_break(installation.now_ms())


@step(2, changes=Subject.BACKUP, needs=DEFINITIONS)
async def back_up(installation: Installation, rng: Random) -> None:
    await _take_backup(installation)
    await installation.edge.job("prune", keep_last=rng.choice((1, 3)))
    await installation.edge.job("verify")


@step(2, changes=Subject.BACKUP, needs=DEFINITIONS)
async def restore_copy(installation: Installation, rng: Random) -> None:
    backup = installation.backup or await _take_backup(installation)
    await restore_latest(installation.edge, rng, "exists", database="cold", new_database="rescued")
    reader = Reader("the restored copy", installation.edge, rng)
    rows = await reader.rows(names_in("rescued", backup.definitions))
    check_rows("the restored copy", rows, backup.states)
    await refresh_views(installation.edge, "rescued")
    await reader.check_database("rescued", backup.definitions, rows)
    await installation.edge.execute("DROP DATABASE IF EXISTS rescued")


@step(changes=Subject.BACKUP | Subject.TABLE, needs=DEFINITIONS, needs_upgrade=True)
async def drop_and_restore_table(installation: Installation, rng: Random) -> None:
    backup = await _take_backup(installation)
    with installation.refusing():
        await installation.edge.execute("DROP TABLE IF EXISTS {table}")
        go_back_to(installation, backup)
        await asyncio.sleep(rng.uniform(0, 2))
        table = installation.defined.names["table"].removeprefix("cold.")
        await restore_latest(installation.edge, rng, "exists", database="cold", table=table)
    await installation.replay()
    await installation.define_views()

    # A grant on the database no longer follows a tag that was renamed in the dropped table.
    defined = installation.defined
    if defined.names["site"] not in defined.granted_tags:
        defined.granted_tags.append(defined.names["site"])
        for site in sorted(defined.customer_sites):
            await installation.edge.execute(f"GRANT ALL ON DATABASE cold WHERE {{site}} = '{site}' TO USER acme")
    await finish_recovery(installation, "rooms")


@step(1.5, changes=Subject.BACKUP | Subject.TABLE | Subject.CLUSTER, needs=DEFINITIONS)
async def restore_cluster(installation: Installation, rng: Random) -> None:
    """Lose all nodes, and restore the last backup into new ones, to which the devices connect by themselves."""
    edge = installation.edge
    backup = installation.backup or await _take_backup(installation)
    installation.note("all nodes are lost")
    lose_all_nodes(edge.cluster)
    installation.damaged_node = 0
    go_back_to(installation, backup)

    await edge.until_serving()
    await restore_latest(installation.edge, rng, "has databases")
    await edge.until_reported("paused")
    await edge.execute(f"ALTER LINK up PASSWORD '{password_of('gateway')}'")
    await edge.execute("ALTER LINK up RESUME")
    await finish_recovery(installation)
