"""Steps that must change no row: flushes, merges, read-only mode and listings."""

from __future__ import annotations

import asyncio
from random import Random

from iotdb_cluster.node import ClusterNode
from iotdb_cluster.storage import MergeRequest
from tests.installation.installation import Installation
from tests.installation.sessions import until
from tests.installation.steps.registry import step
from tests.installation.subjects import Subject

LISTINGS = (
    "SHOW DATABASES",
    "SHOW TABLES FROM cold",
    "DESCRIBE {table}",
    "SHOW CREATE TABLE {table}",
    "SHOW DEVICES FROM {table}",
    "COUNT DEVICES FROM {table}",
    "SHOW MATERIALIZED VIEWS FROM cold",
    "SHOW MQTT RULES",
    "SHOW MQTT REJECTIONS",
    "SHOW LINKS",
    "LIST PRIVILEGES OF USER acme",
)
REPORTS = ("status", "host", "snapshots", "placement", "clients", "load", "hottest")


@step(3)
async def flush(installation: Installation, _: Random) -> None:
    await installation.edge.execute("FLUSH")


@step(2)
async def merge(installation: Installation, rng: Random) -> None:
    await installation.edge.execute("FLUSH")
    await installation.edge.execute(rng.choice(("MERGE", "FULL MERGE")), tables=False)


@step(needs=Subject.MEMBERS, nodes_min=2, is_simulated=True)
async def merge_one_node(installation: Installation, rng: Random) -> None:
    """Flush and merge on one node, so that the replicas have different files."""
    cluster = installation.edge.cluster

    async def flush_and_merge(node: ClusterNode) -> None:
        for group in list(node.context.machines):
            await node.maintenance.checkpointer.checkpoint(group)
        for machine in node.context.machines.values():
            machine.data.store.compaction.request_merge(MergeRequest.FULL)

    await until("a merge", lambda: cluster.machines.try_on(rng.choice(cluster.members), flush_and_merge))


@step(changes=Subject.MODE, needs=Subject.CLUSTER)
async def read_only(installation: Installation, rng: Random) -> None:
    await installation.edge.execute("SET SYSTEM TO READONLY", tables=False)
    await installation.edge.until_reported("read-only")
    await asyncio.sleep(rng.uniform(0, 3))
    await installation.edge.execute("SET SYSTEM TO WRITABLE", tables=False)


@step()
async def inspect(installation: Installation, _: Random) -> None:
    """Check that listings and reports respond. Their contents are compared after the round."""
    for statement in LISTINGS:
        await installation.edge.select(statement)
    await installation.center.select("SHOW SITES")
    for command in REPORTS:
        await installation.edge.nodetool(command)
