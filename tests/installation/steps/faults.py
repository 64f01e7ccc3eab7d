"""Faults of machines, disks and networks. All but a flipped bit end by themselves."""

from __future__ import annotations

import asyncio
from random import Random

from tests.installation.installation import Installation
from tests.installation.sessions import Sessions
from tests.installation.steps.registry import Subject, step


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
    node = rng.choice(installation.edge.cluster.members)
    await _interrupt(installation, installation.edge, [node], rng.uniform(0.1, 2))


@step(needs=Subject.AVAILABILITY)
async def blackout(installation: Installation, rng: Random) -> None:
    await _interrupt(installation, installation.edge, list(installation.edge.cluster.members), rng.uniform(0.1, 2))


@step(2, changes=Subject.AVAILABILITY, needs=Subject.CLUSTER, nodes_min=3)
async def outage(installation: Installation, rng: Random) -> None:
    """Keep a node down for longer than a short log reaches back."""
    node = rng.choice(installation.edge.cluster.members)
    await _interrupt(installation, installation.edge, [node], rng.uniform(8, 14))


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
    await _interrupt(installation, installation.center, installation.center.cluster.members, rng.uniform(0.1, 5))


@step(3, needs=Subject.CLUSTER, nodes_min=3)
async def flip_bits(installation: Installation, rng: Random) -> None:
    cluster = installation.edge.cluster
    if installation.damaged_node not in cluster.members:
        if installation.damaged_node:
            return  # its replacement may not have all data yet
        installation.damaged_node = rng.choice(cluster.members)
    files = [(path, size) for path, size in sorted(cluster.data_files(installation.damaged_node).items()) if size]
    for path, size in rng.sample(files, min(len(files), rng.choice((1, 3, 8)))):
        offset = rng.randrange(size)
        installation.note(f"a bit flips on node {installation.damaged_node}, at byte {offset} of {path}")
        cluster.flip_bit(installation.damaged_node, path, offset)
