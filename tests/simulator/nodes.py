"""Helpers for simulated clusters: node names and settings, waiting for readiness, and verifying written data.

Scenarios (`powercut.py`, `swarm.py`, `growth.py`) and tests build on it.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from typing import Any

from iotdb_cluster.cluster.config import NodeAddress, Settings
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.dialects import DIALECTS
from iotdb_cluster.runtime.world import World
from iotdb_cluster.sql import warm_up
from tests.simulator.checked_node import CheckedNode
from tests.simulator.client import UNKNOWN_OUTCOME_CODES, InsertRow, SimulatedClient, send_admin_request
from tests.simulator.thresholds import draw_thresholds, preset, use_thresholds
from tests.simulator.world import NodeMain

META_PORT, DATA_PORT, CLIENT_PORT, NODETOOL_PORT = 9003, 40010, 55560, 31999
PARTITION_MS = 1_000
FLEET_NODE = "fleet"  # `verify` reads all series below a node of this name with one query
SERVES_AGAIN_MS = 60_000
SHARDED_SHARE = 0.6  # fraction of the seeds that divide databases into shards


def node_name(number: int) -> str:
    """Return the host name of a node; numbers start at 1."""
    return f"node{number}"


NODES = 3
NAMES = tuple(node_name(number) for number in range(1, NODES + 1))


def node_address(name: str) -> NodeAddress:
    return NodeAddress(name, META_PORT, DATA_PORT, CLIENT_PORT)


def nodetool_port(name: str) -> int:
    """Return a node's nodetool port. Each needs its own, because simulated nodes share the loopback address."""
    return NODETOOL_PORT + int(name.removeprefix("node"))


def node_settings(name: str, initial_members: Iterable[str] = NAMES, **changes: Any) -> Settings:
    """Return the settings of a node of a small simulated cluster, overridden by `changes`."""
    settings = Settings(
        node_address(name),
        tuple(map(node_address, initial_members)),
        "/data",
        nodetool_port=nodetool_port(name),
        log_segment_bytes=256 * KIB,
        log_bytes_max=4 * MIB,
        memtable_flush_bytes=16 * KIB,
        shared_shards_min=2,
        partition_interval_ms=PARTITION_MS,
        write_timeout_ms=5_000,
        read_timeout_ms=5_000,
        disk_free_min_bytes=0,
        ttl_grace_ms=0,
    )
    return replace(settings, **changes)


def shard_settings(seed: int, name: str) -> dict[str, Any]:
    """Return settings under which most runs shard even tiny databases. Nodes propose different layouts."""
    cleanup = {"cleanup_interval_ms": 200} if seed % 2 else {}  # partitions are retired between a delete and a write
    if random.Random(f"shards:{seed}").random() >= SHARDED_SHARE:
        return cleanup
    rng = random.Random(f"shards:{seed}:{name}")
    return {"partition_shards": rng.choice((0, 2, 3, 5)), "shard_min_devices": rng.choice((1, 1, 2)), **cleanup}


def scrub_settings(seed: int) -> dict[str, Any]:
    """Return settings under which two thirds of the runs scrub every few seconds. The others leave damage unnoticed."""
    return {"scrub_interval_ms": 4_000} if seed % 3 else {}


def small_groups(seed: int | None = None) -> AbstractContextManager[None]:
    """Lower the storage thresholds, so that tiny fleets get groups of several pages.

    A seed also draws test values for the other thresholds.
    """
    drawn = {} if seed is None else draw_thresholds(seed)
    return use_thresholds(drawn | preset("small_groups"))


def warm_up_parsers() -> None:
    """Build all parsers. A node that has to build one uses a worker, so a run would depend on earlier runs."""
    for dialect in DIALECTS:
        warm_up(dialect)


def node_main(settings: Settings) -> NodeMain:
    """Return the main function of a simulated node with these settings."""

    async def main(world: World) -> None:
        await CheckedNode(world, settings).run()

    return main


async def send_nodetool_command(world: World, name: str, command: str, **fields: Any) -> dict[str, Any]:
    """Send a nodetool command to a node, and return its response. Raises CallerError if there is none."""
    return await send_admin_request(world, name, nodetool_port(name), {"command": command, **fields})


async def until_serving(world: World, names: Iterable[str] = NAMES) -> None:
    """Wait until each of these nodes reports that it is serving."""
    for name in names:
        while True:
            try:
                if (await send_nodetool_command(world, name, "health")).get("serving"):
                    break
            except CallerError:
                pass
            await asyncio.sleep(0.1)


@dataclass(slots=True)
class WrittenPoints:
    """The points that clients wrote, by series and time: `acknowledged` ones must exist, and `maybe` ones may."""

    acknowledged: dict[str, dict[int, float]] = field(default_factory=dict)
    maybe: dict[str, dict[int, float]] = field(default_factory=dict)

    def count(self) -> int:
        """Return the number of acknowledged points."""
        return sum(map(len, self.acknowledged.values()))

    async def insert(self, client: SimulatedClient, series: str, time: int, value: float) -> None:
        """Insert a point and record the outcome. Raises the server's error."""
        device, _, measurement = series.rpartition(".")
        try:
            await client.insert(device, measurement, time, value)
        except CallerError as error:
            if error.code in UNKNOWN_OUTCOME_CODES:
                self.maybe.setdefault(series, {})[time] = value
            raise
        self.maybe.get(series, {}).pop(time, None)
        self.acknowledged.setdefault(series, {})[time] = value

    async def insert_records(self, client: SimulatedClient, rows: Sequence[InsertRow]) -> None:
        """Insert rows of DOUBLE values in one request and record the outcome of each. Raises the server's error."""
        try:
            await client.insert_records(rows)
        except CallerError as error:
            self._record(rows, error.parts or [error] * len(rows))
            raise
        self._record(rows, [None] * len(rows))

    def _record(self, rows: Sequence[InsertRow], errors: Sequence[CallerError | None]) -> None:
        for row, error in zip(rows, errors, strict=True):
            if error is None or error.code in UNKNOWN_OUTCOME_CODES:
                points = self.maybe if error else self.acknowledged
                for measurement, value in row.values.items():
                    points.setdefault(f"{row.device}.{measurement}", {})[row.time] = float(value)


async def _fleet_points(client: SimulatedClient) -> dict[str, dict[int, float]]:
    """Query the points of all devices below `root.*.<FLEET_NODE>`, and return them by series and time."""
    points: dict[str, dict[int, float]] = {}
    for row in await client.select(f"SELECT * FROM root.*.{FLEET_NODE}.** ALIGN BY DEVICE"):
        device, time = row.pop("Device").decode(), row.pop("Time")
        for measurement, value in row.items():
            if value is not None:
                points.setdefault(f"{device}.{measurement}", {})[time] = value
    client.disconnect()
    return points


async def verify(
    world: World,
    written: WrittenPoints,
    names: Iterable[str] = NAMES,
    replicas: Callable[[int], int] = lambda group: NODES,  # noqa: ARG005
) -> None:
    """Check that each node returns all acknowledged points and no unwritten ones, and that all replicas are equal."""
    names = list(names)
    for name in names:
        client = SimulatedClient(world, name, CLIENT_PORT)
        fleet: dict[str, dict[int, float]] = {}
        if any(f".{FLEET_NODE}." in series for series in written.acknowledged):
            fleet = await _fleet_points(SimulatedClient(world, name, CLIENT_PORT, version="V_1_0"))
        for series in sorted({*written.acknowledged, *fleet}):
            points, maybe = written.acknowledged.get(series, {}), written.maybe.get(series, {})
            stored = fleet.get(series, {}) if f".{FLEET_NODE}." in series else await client.points(series)
            lost = [time for time, value in points.items() if stored.get(time) not in (value, maybe.get(time, value))]
            if lost:
                raise AssertionError(f"{len(lost)} acknowledged points of {series} are lost, seen through {name}")
            unexpected = [time for time, value in stored.items() if value not in (points.get(time), maybe.get(time))]
            if unexpected:
                raise AssertionError(
                    f"{series} has points at {unexpected[:5]} that no client wrote, seen through {name}"
                )
        client.disconnect()
    response = await send_nodetool_command(world, names[0], "digest")
    unequal = [
        group["group"]
        for group in response["groups"]
        if not group["equal"] or len(group["digests"]) != replicas(group["group"])
    ]
    if unequal:
        raise AssertionError(f"the replicas of groups {unequal} differ: {response}")
