"""Steps in which one end of the link returns to an earlier state, or is replaced."""

from __future__ import annotations

import asyncio
from random import Random

from tests.installation.cluster import Cluster
from tests.installation.installation import Installation
from tests.installation.machines import DiskCopy
from tests.installation.refusals import LOST_CLUSTER
from tests.installation.set_up import set_up_edge
from tests.installation.state import Backup, Definitions
from tests.installation.steps.backups import (
    DEFINITIONS,
    finish_recovery,
    go_back_to,
    lose_all_nodes,
    restore_latest,
    run_backup,
)
from tests.installation.steps.registry import step
from tests.installation.subjects import Subject

RENEWALS = 2  # of the link's connection; an earlier rollback is not noticed


async def _copy_disks(installation: Installation, cluster: Cluster) -> dict[int, DiskCopy]:
    """Copy all disks at this instant, and return the copies once the link can tell that they are outdated."""
    installation.note(f"the disks of nodes {cluster.members} are copied")
    copies = {node: cluster.machines.copy_disk(node) for node in cluster.members}
    for _ in range(RENEWALS):
        await installation.edge.execute("ALTER LINK up PAUSE")
        await asyncio.sleep(1)
        await installation.edge.execute("ALTER LINK up RESUME")
        await installation.edge.execute("FLUSH LINK up")
    return copies


def _roll_back(installation: Installation, cluster: Cluster, copies: dict[int, DiskCopy]) -> None:
    installation.note(f"nodes {cluster.members} are rolled back")
    for node, copy in copies.items():
        cluster.kill(node)
        cluster.machines.replace_disk(node, copy)
        cluster.start(node)


async def _refill_center(installation: Installation) -> None:
    await installation.center.until_serving()
    await installation.edge.execute("FLUSH LINK up")
    installation.at_center.has_view_break = True
    for copy in installation.at_center.copies.values():
        copy.record_center_loss(installation.now_ms())


@step(changes=Subject.TABLE | Subject.CLUSTER | Subject.LINK, needs=DEFINITIONS | Subject.CENTER, is_simulated=True)
async def roll_back_edge(installation: Installation, _: Random) -> None:
    edge = installation.edge
    earlier = installation.snapshot(dict(installation.table.states))
    _roll_back(installation, edge.cluster, await _copy_disks(installation, edge.cluster))
    go_back_to(installation, earlier)
    installation.inbox.record_loss()
    await edge.until_reported("the link 'up' is paused")
    await edge.execute("ALTER LINK up RESUME")
    await finish_recovery(installation)


@step(changes=Subject.TABLE | Subject.CLUSTER | Subject.BACKUP, needs=DEFINITIONS)
async def replace_edge(installation: Installation, rng: Random) -> None:
    """Lose all nodes and their backups, and set up a new edge for the same site."""
    installation.note("all nodes are lost")
    lose_all_nodes(installation.edge.cluster)
    installation.damaged_node = 0
    installation.backup = None
    go_back_to(installation, Backup({}, Definitions(installation.defined.oldest_hour)))
    with installation.edge.refusals.predicting(*LOST_CLUSTER):
        await set_up_edge(installation, rng)
    installation.inbox.record_loss()
    await finish_recovery(installation)


@step(changes=Subject.CENTER)
async def restore_center(installation: Installation, rng: Random) -> None:
    center = installation.center
    await run_backup(center)
    await asyncio.sleep(rng.uniform(0, 2))
    await installation.edge.execute("FLUSH LINK up")
    installation.note("the center is lost")
    lose_all_nodes(center.cluster)
    await center.until_serving()
    await restore_latest(center, rng, "has databases")
    await _refill_center(installation)


@step(changes=Subject.CENTER | Subject.LINK, needs=Subject.CLUSTER, is_simulated=True)
async def roll_back_center(installation: Installation, _: Random) -> None:
    cluster = installation.center.cluster
    _roll_back(installation, cluster, await _copy_disks(installation, cluster))
    await _refill_center(installation)
