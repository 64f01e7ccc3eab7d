"""Steps that add, remove, replace and restart nodes."""

from __future__ import annotations

import asyncio
from random import Random
from typing import Any

from tests.installation.installation import Installation
from tests.installation.sessions import Sessions, retry
from tests.installation.steps.registry import Subject, step
from tests.installation.wire import RequestFailed


def _prefix(edge: Sessions, node: int) -> str:
    return "{}:{}".format(*edge.cluster.address(node, "meta"))


async def _identifier(edge: Sessions, node: int) -> int:
    """Return a node's identifier, or 0 if it is not a member."""
    members = (await edge.nodetool("ring", edge.cluster.members[0]))["nodes"]
    return next((number for number, address, _ in members if address.startswith(f"{_prefix(edge, node)}:")), 0)


async def _until_settled(edge: Sessions) -> None:
    def has_settled(migration: dict[str, Any]) -> bool:
        return migration["change"] is None and len(migration["nodes"]) == len(edge.cluster.members)

    await edge.nodetool("migration", edge.cluster.members[0], has_settled)


async def _join(installation: Installation, replaces: int = 0) -> None:
    edge = installation.edge
    node = edge.cluster.add(replaces)
    installation.note(f"node {node} joins")
    await edge.until_serving(node)
    await _until_settled(edge)


@step(2, changes=Subject.MEMBERS, needs=Subject.CLUSTER)
async def resize(installation: Installation, rng: Random) -> None:
    """Add a node, or remove one if the cluster has grown."""
    edge = installation.edge
    members = edge.cluster.members
    if len(members) == (await edge.nodetool("migration"))["replication"]:
        await _join(installation)
        return
    node = rng.choice(members[1:])

    async def remove() -> None:
        if await _identifier(edge, node):
            await edge.send("remove-node", members[0], target=_prefix(edge, node))
            raise RequestFailed(f"node {node} is still a member")

    installation.note(f"node {node} leaves")
    await retry("the removal of a node", remove)
    members.remove(node)
    await _until_settled(edge)
    edge.cluster.kill(node)


@step(2, changes=Subject.MEMBERS | Subject.AVAILABILITY, needs=Subject.CLUSTER, nodes_min=3)
async def replace_node(installation: Installation, rng: Random) -> None:
    edge = installation.edge
    node = rng.choice(edge.cluster.members[1:])
    identifier = await _identifier(edge, node)
    installation.note(f"node {node} is lost")
    edge.cluster.kill(node)
    edge.cluster.members.remove(node)
    await edge.until_reported("does not respond")
    await asyncio.sleep(rng.uniform(2, 6))
    await _join(installation, identifier)


@step(changes=Subject.MEMBERS, needs=Subject.CLUSTER)
async def rebalance(installation: Installation, _: Random) -> None:
    await installation.edge.nodetool("rebalance")
    await _until_settled(installation.edge)


@step(changes=Subject.AVAILABILITY, needs=Subject.CLUSTER | Subject.MEMBERS)
async def rolling_restart(installation: Installation, rng: Random) -> None:
    """Restart one node after another. This upgrades processes of the previous release."""
    cluster = installation.edge.cluster
    for node in rng.sample(cluster.members, len(cluster.members)):
        installation.note(f"node {node} restarts")
        await cluster.stop(node)
        cluster.start(node)
        await installation.edge.until_serving(node)
        await asyncio.sleep(rng.uniform(0, 2))
