"""Steps that add, remove, replace and restart nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random
from typing import Any

from iotdb_cluster.meta import commands
from iotdb_cluster.node import ClusterNode
from tests.installation.installation import Installation
from tests.installation.sessions import Sessions, retry, until
from tests.installation.steps.registry import step
from tests.installation.subjects import Subject
from tests.installation.wire import RequestFailed


def _prefix(sessions: Sessions, node: int) -> str:
    return "{}:{}".format(*sessions.cluster.address(node, "meta"))


async def _identifier(sessions: Sessions, node: int) -> int:
    """Return a node's identifier, or 0 if it is not a member."""
    members = (await sessions.nodetool("ring", sessions.cluster.members[0]))["nodes"]
    return next((number for number, address, _ in members if address.startswith(f"{_prefix(sessions, node)}:")), 0)


async def _until_settled(sessions: Sessions) -> None:
    def has_settled(migration: dict[str, Any]) -> bool:
        return migration["change"] is None and len(migration["nodes"]) == len(sessions.cluster.members)

    await sessions.nodetool("migration", sessions.cluster.members[0], has_settled)


async def _join(installation: Installation, sessions: Sessions, replaces: int = 0) -> None:
    node = sessions.cluster.add(replaces)
    installation.note(f"node {node} joins")
    await sessions.until_serving(node)
    await _until_settled(sessions)


async def _resize(installation: Installation, sessions: Sessions, rng: Random) -> None:
    """Add a node, or remove one if the cluster has grown."""
    members = sessions.cluster.members
    if len(members) == len(sessions.cluster.founders):
        await _join(installation, sessions)
        return
    node = rng.choice(members[1:])

    async def remove() -> None:
        if await _identifier(sessions, node):
            await sessions.send("remove-node", members[0], target=_prefix(sessions, node))
            raise RequestFailed(f"node {node} is still a member")

    installation.note(f"node {node} leaves")
    if machines := sessions.cluster.machines:
        machines.leaving.add(node)
    await retry("the removal of a node", remove)
    members.remove(node)
    await _until_settled(sessions)
    sessions.cluster.kill(node)


@step(2, changes=Subject.MEMBERS, needs=Subject.CLUSTER)
async def resize(installation: Installation, rng: Random) -> None:
    await _resize(installation, installation.edge, rng)


@step(changes=Subject.CENTER)
async def resize_center(installation: Installation, rng: Random) -> None:
    await _resize(installation, installation.center, rng)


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
    await _join(installation, edge, identifier)


@step(changes=Subject.MEMBERS, needs=Subject.CLUSTER)
async def rebalance(installation: Installation, _: Random) -> None:
    await installation.edge.nodetool("rebalance")
    await _until_settled(installation.edge)


@step(changes=Subject.MEMBERS, needs=Subject.CLUSTER, nodes_min=2, is_simulated=True)
async def move_slot(installation: Installation, rng: Random) -> None:
    """Move the slot of a shard to another group, and perhaps back."""
    edge = installation.edge
    routes: list[tuple[int, int]] = []  # of a slot to a group

    async def choose(node: ClusterNode) -> None:
        state = node.context.meta.state
        slots = [shard.slot for machine in node.context.machines.values() for shard in machine.data.shards().values()]
        slot = rng.choice(slots or [0])
        source, _ = state.table.owner(slot)
        target = rng.choice([group.id for group in state.groups if group.id != source])
        routes[:] = [(slot, target), (slot, source)][: rng.randint(1, 2)]

    async def move(slot: int, target: int, node: ClusterNode) -> None:
        source, _ = node.context.meta.state.table.owner(slot)
        if source != target:
            command = commands.Rebalance([(source, target, [slot])])
            await node.context.meta.propose(command, node.context.deadline(node.settings.write_timeout_ms))

    def on_any_node(work: Callable[[ClusterNode], Awaitable[None]]) -> Awaitable[None]:
        return until("a slot move", lambda: edge.cluster.machines.try_on(rng.choice(edge.cluster.members), work))

    await on_any_node(choose)
    for slot, target in routes:
        installation.note(f"slot {slot} moves to group {target}")
        await on_any_node(partial(move, slot, target))
        await _until_settled(edge)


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
