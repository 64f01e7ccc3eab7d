"""Faults of disks: flipped bits, lost and outdated files, and a lack of space."""

from __future__ import annotations

import asyncio
from random import Random

from tests.installation.installation import Installation
from tests.installation.machines import DISK_RESERVE_BYTES, SPACE_NEWS_S
from tests.installation.refusals import NO_SPACE_FOR_UNDO
from tests.installation.sessions import until
from tests.installation.steps.faults import STATEMENT_S
from tests.installation.steps.registry import step
from tests.installation.subjects import Subject
from tests.simulator.file_loss import Damage, possible_losses, put_back, take_image

DATA = "/data/data"


def _faulty_node(installation: Installation, rng: Random) -> int:
    """Return the node with the faulty disk, or 0 if it has left, since its successor may not have all data yet."""
    members = installation.edge.cluster.members
    installation.damaged_node = installation.damaged_node or rng.choice(members)
    return installation.damaged_node if installation.damaged_node in members else 0


@step(3, needs=Subject.CLUSTER, nodes_min=3)
async def flip_bits(installation: Installation, rng: Random) -> None:
    """Flip a bit in some files. As on a real disk, a larger file is more likely to be hit."""
    cluster = installation.edge.cluster
    await asyncio.sleep(rng.uniform(0, STATEMENT_S))
    if not (node := _faulty_node(installation, rng)):
        return
    sizes = {path: size for path, size in sorted(cluster.data_files(node).items()) if size}
    for _ in range(min(len(sizes), rng.choice((1, 3, 8, 16)))):
        (path,) = rng.choices(list(sizes), list(sizes.values()))
        offset = rng.randrange(sizes.pop(path))
        installation.note(f"a bit flips on node {node}, at byte {offset} of {path}")
        cluster.flip_bit(node, path, offset)


@step(2, changes=Subject.AVAILABILITY, needs=Subject.CLUSTER, nodes_min=3, is_simulated=True)
async def lose_files(installation: Installation, rng: Random) -> None:
    """Delete, truncate or roll back files of a node's shards. With an older log, it would refuse to start."""
    cluster = installation.edge.cluster
    await asyncio.sleep(rng.uniform(0, rng.choice((STATEMENT_S, 1))))
    if not (node := _faulty_node(installation, rng)):
        return
    disk = cluster.machines.disk(node)
    older = take_image(disk, DATA)
    await asyncio.sleep(rng.uniform(0, 2))
    await installation.edge.execute("FLUSH")
    cluster.kill(node)

    current = take_image(disk, DATA)
    losses = [loss for loss in possible_losses(current, older, DATA) if "/units" in loss.path]
    if candidates := rng.choice((losses, [loss for loss in losses if loss.damage is Damage.OUTDATED], [])):
        loss = rng.choice(candidates)
        installation.note(f"on node {node}, {loss.path} is {loss.damage}")
        put_back(disk, loss.applied_to(current, older), DATA)
    else:
        installation.note(f"on node {node}, all shards and staged files are outdated")
        for path in (f"{DATA}/{name}" for name in disk.list(DATA) if name.startswith("group-")):
            if path.endswith(".restores"):
                put_back(disk, older, path)
            elif disk.exists(f"{path}/units"):
                put_back(disk, older, f"{path}/units")

    await asyncio.sleep(rng.choice((0.1, 10)))
    if node in cluster.members:
        cluster.start(node)


@step(changes=Subject.AVAILABILITY, needs=Subject.CLUSTER | Subject.MEMBERS, nodes_min=3, is_simulated=True)
async def roll_back_disk(installation: Installation, rng: Random) -> None:
    """Start a node from a copy that precedes its last start, which must be refused, and undo that."""
    edge = installation.edge
    machines = edge.cluster.machines
    node = rng.choice(edge.cluster.members)
    edge.cluster.kill(node)
    older = machines.copy_disk(node)
    edge.cluster.start(node)
    await edge.until_serving()
    await edge.execute("FLUSH")

    installation.note(f"node {node} starts from an old copy of its disk")
    edge.cluster.kill(node)
    current = machines.copy_disk(node)
    machines.replace_disk(node, older)
    with machines.expecting_rejection(node):
        edge.cluster.start(node)
        await until("the rejection of an outdated node", lambda: not machines.is_running(node))
    machines.replace_disk(node, current)
    edge.cluster.start(node)


# Without space, a cluster gives up the expired rows that a link has yet to send or to compare.
@step(changes=Subject.SPACE, needs=Subject.TABLE | Subject.MEMBERS | Subject.TTL | Subject.CENTER, is_simulated=True)
async def fill_disk(installation: Installation, rng: Random) -> None:
    """Leave a node less than its reserve of disk space."""
    edge = installation.edge
    node = rng.choice(edge.cluster.members)
    installation.note(f"the disk of node {node} is nearly full")
    disk = edge.cluster.machines.disk(node)
    disk.capacity = disk.used_bytes + DISK_RESERVE_BYTES // 2
    installation.counts["shortages"] += 1
    with edge.refusals.predicting(NO_SPACE_FOR_UNDO):  # of a load that overwrites
        await edge.until_reported("disk space is free")
        await asyncio.sleep(rng.uniform(1, 6))
        disk.capacity = None
        await asyncio.sleep(SPACE_NEWS_S)
