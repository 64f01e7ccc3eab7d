"""Whole nodes in the simulated world, by name: their settings, when they serve, and whether they have what was written.

Scenarios (`powercut.py`, `swarm.py`, `growth.py`) and tests build on it.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any
from unittest.mock import patch

from iotdb_cluster.cluster.config import NodeAddress, Settings
from iotdb_cluster.cluster.node import Node
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.dialects import DIALECTS
from iotdb_cluster.runtime.world import World
from iotdb_cluster.simulation.client import UNKNOWN, Record, SimulatedClient, ask_admin
from iotdb_cluster.simulation.world import Main
from iotdb_cluster.sql import warm_up
from iotdb_cluster.storage.chunk import layout, rewrite, table_statistics

META_PORT, DATA_PORT, CLIENT_PORT, NODETOOL_PORT = 9003, 40010, 55560, 31999
PARTITION_MS = 1_000
FLEET_NODE = "fleet"  # `verify` reads all series below a node of this name with one query
SERVES_AGAIN_MS = 60_000
SHARDED_SHARE = 0.6  # of the seeds


def node_name(number: int) -> str:
    """The host of node `number`, from 1 on."""
    return f"node{number}"


NODES = 3
NAMES = tuple(node_name(number) for number in range(1, NODES + 1))


def node_address(name: str) -> NodeAddress:
    return NodeAddress(name, META_PORT, DATA_PORT, CLIENT_PORT)


def nodetool_port(name: str) -> int:
    """One port for each node: all of them listen on loopback, which the simulated nodes share."""
    return NODETOOL_PORT + int(name.removeprefix("node"))


def node_settings(name: str, founders: Iterable[str] = NAMES, **changes: Any) -> Settings:
    """Settings of a node of a small cluster, with `changes` to any of them."""
    settings = Settings(
        node_address(name),
        tuple(map(node_address, founders)),
        "/data",
        nodetool_port=nodetool_port(name),
        log_segment_bytes=256 * KIB,
        log_bytes_max=4 * MIB,
        memtable_flush_bytes=16 * KIB,
        shared_units_min=2,
        partition_interval_ms=PARTITION_MS,
        write_timeout_ms=5_000,
        read_timeout_ms=5_000,
        disk_free_min_bytes=0,
    )
    return replace(settings, **changes)


def shard_settings(seed: int, name: str) -> dict[str, Any]:
    """Return settings under which most runs divide even tiny databases. Nodes propose different layouts."""
    cleanup = {"cleanup_interval_ms": 200} if seed % 2 else {}  # partitions are retired between a delete and a write
    if random.Random(f"shards:{seed}").random() >= SHARDED_SHARE:
        return cleanup
    rng = random.Random(f"shards:{seed}:{name}")
    return {"partition_shards": rng.choice((0, 2, 3, 5)), "shard_min_devices": rng.choice((1, 1, 2)), **cleanup}


@contextmanager
def small_groups() -> Iterator[None]:
    """Lower the storage thresholds, so that tiny fleets get row groups as well as table groups of several pages."""
    with (
        patch.object(rewrite, "SHORT_ROWS", 4),
        patch.object(layout, "TABLE_PAGE_ROWS", 8),
        patch.multiple(table_statistics, TOTALS_DEVICE_ROWS_MIN=1, TOTALS_GROUP_ROWS_MIN=16, TOTALS_SHARE_MAX=100),
    ):
        yield


def warm_up_parsers() -> None:
    """Build all parsers. A node that has to build one uses a worker, so a run would depend on earlier runs."""
    for dialect in DIALECTS:
        warm_up(dialect)


def node_main(settings: Settings) -> Main:
    """What a simulated node runs."""

    async def main(world: World) -> None:
        await Node(world, settings).run()

    return main


async def ask_node(world: World, name: str, command: str, **fields: Any) -> dict[str, Any]:
    """What a node answers to a nodetool command; raises CallerError where it does not answer."""
    return await ask_admin(world, name, nodetool_port(name), {"command": command, **fields})


async def until_serving(world: World, names: Iterable[str] = NAMES) -> None:
    """Return when each of these nodes has said that it serves."""
    for name in names:
        while True:
            try:
                if (await ask_node(world, name, "health")).get("serving"):
                    break
            except CallerError:
                pass
            await asyncio.sleep(0.1)


@dataclass(slots=True)
class Written:
    """What clients wrote, by series and time: what must be there, and what may be there."""

    acknowledged: dict[str, dict[int, float]] = field(default_factory=dict)
    maybe: dict[str, dict[int, float]] = field(default_factory=dict)

    def count(self) -> int:
        """Points that must be there."""
        return sum(map(len, self.acknowledged.values()))

    async def insert(self, client: SimulatedClient, series: str, time: int, value: float) -> None:
        """Insert a point and note what became of it. Raises what the server answered."""
        device, _, measurement = series.rpartition(".")
        try:
            await client.insert(device, measurement, time, value)
        except CallerError as error:
            if error.code in UNKNOWN:
                self.maybe.setdefault(series, {})[time] = value
            raise
        self.maybe.get(series, {}).pop(time, None)
        self.acknowledged.setdefault(series, {})[time] = value

    async def insert_records(self, client: SimulatedClient, rows: Sequence[Record]) -> None:
        """Insert rows of DOUBLE values in one request and record the outcome of each. Raises the server's error."""
        try:
            await client.insert_records(rows)
        except CallerError as error:
            self._record(rows, error.parts or [error] * len(rows))
            raise
        self._record(rows, [None] * len(rows))

    def _record(self, rows: Sequence[Record], errors: Sequence[CallerError | None]) -> None:
        for row, error in zip(rows, errors, strict=True):
            if error is None or error.code in UNKNOWN:
                points = self.maybe if error else self.acknowledged
                for measurement, value in row.values.items():
                    points.setdefault(f"{row.device}.{measurement}", {})[row.time] = float(value)


async def _fleet_points(client: SimulatedClient) -> dict[str, dict[int, float]]:
    """Return the points below all fleet nodes, by series."""
    points: dict[str, dict[int, float]] = {}
    for row in await client.select(f"SELECT * FROM root.*.{FLEET_NODE}.** ALIGN BY DEVICE"):
        device, time = row.pop("Device").decode(), row.pop("Time")
        for measurement, value in row.items():
            if value is not None:
                points.setdefault(f"{device}.{measurement}", {})[time] = value
    client.drop()
    return points


async def verify(
    world: World,
    written: Written,
    names: Iterable[str] = NAMES,
    replicas: Callable[[int], int] = lambda group: NODES,  # noqa: ARG005
) -> None:
    """Every acknowledged point through each of these nodes; nothing that nobody wrote; equal replicas, all of them."""
    names = list(names)
    for name in names:
        client = SimulatedClient(world, name, CLIENT_PORT)
        fleet: dict[str, dict[int, float]] = {}
        if any(f".{FLEET_NODE}." in series for series in written.acknowledged):
            fleet = await _fleet_points(SimulatedClient(world, name, CLIENT_PORT, version="V_1_0"))
        for series in sorted({*written.acknowledged, *fleet}):
            points, maybe = written.acknowledged.get(series, {}), written.maybe.get(series, {})
            found = fleet.get(series, {}) if f".{FLEET_NODE}." in series else await client.points(series)
            lost = [time for time, value in points.items() if found.get(time) not in (value, maybe.get(time, value))]
            if lost:
                raise AssertionError(f"{len(lost)} acknowledged points of {series} are lost, seen through {name}")
            strange = [time for time, value in found.items() if value not in (points.get(time), maybe.get(time))]
            if strange:
                raise AssertionError(f"{series} has points at {strange[:5]} that nobody wrote, seen through {name}")
        client.drop()
    answer = await ask_node(world, names[0], "digest")
    unequal = [
        group["group"]
        for group in answer["groups"]
        if not group["equal"] or len(group["digests"]) != replicas(group["group"])
    ]
    if unequal:
        raise AssertionError(f"the replicas of groups {unequal} differ: {answer}")
