"""Faults of machines and networks, which end by themselves."""

from __future__ import annotations

import asyncio
from random import Random

from tests.installation.installation import Installation
from tests.installation.sessions import Sessions
from tests.installation.steps.registry import step
from tests.installation.subjects import Subject

STATEMENT_S = 0.03  # a fault waits up to this long, so that it strikes within the statements that start with it
POWER_CUT_WAIT_S = 3
POWER_POLL_S = 0.25


async def _interrupt(installation: Installation, sessions: Sessions, nodes: list[int], seconds: float) -> None:
    installation.note(f"nodes {nodes} are down for {seconds:.1f} s")
    for node in nodes:
        sessions.cluster.kill(node)
    await asyncio.sleep(seconds)
    for node in nodes:
        if node in sessions.cluster.members:
            sessions.cluster.start(node)


@step(3, needs=Subject.AVAILABILITY)
async def crash(installation: Installation, rng: Random) -> None:
    await asyncio.sleep(rng.uniform(0, STATEMENT_S))
    node = rng.choice(installation.edge.cluster.members)
    await _interrupt(installation, installation.edge, [node], rng.uniform(0.1, 2))


@step(needs=Subject.AVAILABILITY)
async def blackout(installation: Installation, rng: Random) -> None:
    await asyncio.sleep(rng.uniform(0, STATEMENT_S))
    await _interrupt(installation, installation.edge, list(installation.edge.cluster.members), rng.uniform(0.1, 2))


async def _cut_power_at_disk_call(installation: Installation, node: int, rng: Random) -> None:
    cluster = installation.edge.cluster
    disk = cluster.machines.disk(node)
    calls = rng.randrange(1, rng.choice((30, 120, 400)))
    installation.note(f"node {node} will lose power after {calls} disk calls")
    disk.cut_at = disk.calls + calls
    for _ in range(int(POWER_CUT_WAIT_S / POWER_POLL_S)):
        await asyncio.sleep(POWER_POLL_S)
        if not cluster.machines.is_running(node):
            break
    disk.cut_at = None
    if node in cluster.members:
        cluster.start(node)


@step(2, needs=Subject.AVAILABILITY, is_simulated=True)
async def power_cut(installation: Installation, rng: Random) -> None:
    for _ in range(rng.randint(1, 2)):
        await _cut_power_at_disk_call(installation, rng.choice(installation.edge.cluster.members), rng)


@step(4, changes=Subject.AVAILABILITY, needs=Subject.CLUSTER, nodes_min=3)
async def outage(installation: Installation, rng: Random) -> None:
    """Keep a node down for longer than a short log reaches back. It may lose power while it catches up."""
    node = rng.choice(installation.edge.cluster.members)
    await _interrupt(installation, installation.edge, [node], rng.uniform(8, 14))
    if installation.edge.cluster.machines and rng.random() < 0.5:
        await _cut_power_at_disk_call(installation, node, rng)


@step(needs=Subject.CLUSTER)
async def hang(installation: Installation, rng: Random) -> None:
    node = rng.choice(installation.edge.cluster.members)
    installation.note(f"node {node} hangs")
    with installation.edge.cluster.hanging(node):
        await asyncio.sleep(rng.uniform(0.5, 6))


@step(2)
async def isolate(installation: Installation, rng: Random) -> None:
    node = rng.choice(installation.edge.cluster.members)
    installation.note(f"node {node} is cut off")
    with installation.edge.cluster.isolated(node):
        await asyncio.sleep(rng.uniform(0.5, 7))


@step()
async def crash_center(installation: Installation, rng: Random) -> None:
    await _interrupt(
        installation, installation.center, [rng.choice(installation.center.cluster.members)], rng.uniform(0.1, 5)
    )
