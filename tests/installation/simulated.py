"""Runs a plan in the deterministic simulation, on nodes that serve all their ports."""

from __future__ import annotations

import asyncio
import gc
import logging
import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import partial
from itertools import count
from random import Random
from typing import Any
from unittest.mock import patch

from iotdb_cluster.alerts import pacing
from iotdb_cluster.backup import capture
from iotdb_cluster.backup.restore.installation import FileInstallation
from iotdb_cluster.backup.restore.reasons import InsertReason
from iotdb_cluster.cluster.membership.bootstrap import NodeRemoved, NotAMember
from iotdb_cluster.cluster.replicas import CopyFailures
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.coordinator.alerts import channel, unjudged
from iotdb_cluster.runtime import job_activity
from iotdb_cluster.runtime.world import World
from iotdb_cluster.server.http.listener import WebPort
from iotdb_cluster.server.mqtt.listener import MqttPort
from iotdb_cluster.server.node import GC_THRESHOLDS
from iotdb_cluster.server.open_files import DescriptorBudget
from iotdb_cluster.server.postgres.listener import PostgresPort
from tests.installation.cluster import Address, Port
from tests.installation.line import Line, LineChannel
from tests.installation.machines import DISK_RESERVE_BYTES, GRACE_S, DiskCopy, Machines
from tests.installation.model import Violation
from tests.installation.plan import Plan
from tests.installation.presets import CENTER_PARTITION_MS
from tests.installation.scenario import LIMIT_MS, Outcome, Scenario
from tests.installation.webhooks import SimulatedWebhook
from tests.simulator import nodes
from tests.simulator.checked_node import ComparingNode
from tests.simulator.nodes import node_name
from tests.simulator.swarm import cheap_passwords
from tests.simulator.thresholds import draw_thresholds, preset, use_thresholds
from tests.simulator.world import Simulation

PORTS = {"meta": nodes.META_PORT, "client": nodes.CLIENT_PORT, "web": 18080, "mqtt": 1883, "postgres": 5432}
CENTER_NODE = 51
POWER_CUT_SHARE = 0.7  # of the crashes
FORGET_FAILURES_MS = 30_000  # of maintenance work that is no longer attempted
ABANDONED_BACKUP_MS = 60_000  # until the files that a crashed backup has pinned are released
UNJUDGED_GAP_MS = 4_000  # each check waits for that count too
MESSAGE_GAP_MS = 1_000  # each check waits for the messages of alerts
MESSAGE_DELAYS_MS = {"LATE_GAP_MS": 3_000, "STEADY_MS": 12_000, "SUMMARY_GAPS_MS": (3_000, 6_000)}
SAME_DAMAGE_MAX = 4  # failures of one transfer; the first should make the source verify its file
SUMMARY_ZONES = ("UTC", "Asia/Kathmandu", "Asia/Dubai")  # the last two have a midnight within the history
SETTINGS = {"web_plain_passwords": True, "ttl_grace_ms": GRACE_S * 1000, "disk_free_min_bytes": DISK_RESERVE_BYTES}


def _open_ports(world: World, node: ComparingNode) -> None:
    """Serve the other ports on the node's event loop. A process gives two of them their own threads."""
    descriptors = DescriptorBudget()
    host = node.settings.address.host
    for port in (
        WebPort(world.network, (host, PORTS["web"]), node, descriptors, None, None),
        MqttPort(world.network, node.settings, node.memory.buffers, node, descriptors, None),
    ):
        node.tasks.start(port.serve(lambda: None, asyncio.Event()))
    node.tasks.start(PostgresPort(node, descriptors).open(world.network, host, PORTS["postgres"]))


class SimulatedNodes:
    """Implements `Cluster`."""

    repository = "/repository"

    def __init__(
        self, simulation: Simulation, first: int, size: int, settings: Mapping[str, Any], line: Line | None = None
    ) -> None:
        self.world = simulation.world(f"clients{first}")
        self.members = list(range(first, first + size))
        self.per_ms = PER_MS[settings["timestamp_precision"]]
        self.machines = Machines(simulation)
        self._simulation = simulation
        self.founders = list(self.members)
        self._numbers = count(first + size)
        self._settings = {**SETTINGS, **settings}
        self._random = Random(f"crashes:{simulation.seed}:{first}")
        self._line = line
        self.webhook = SimulatedWebhook()
        for node in self.members:
            self._create(node, self.founders)

    def _create(self, number: int, seeds: list[int], **joining: Any) -> None:
        name = node_name(number)
        zone = Random(f"zone:{self._simulation.seed}:{number}").choice(SUMMARY_ZONES)
        settings = nodes.node_settings(
            name, map(node_name, seeds), mqtt_listen_host=name, summary_time_zone=zone, **self._settings, **joining
        )

        async def main(world: World) -> None:
            linked = replace(world, open_channel=partial(LineChannel, self._line, world)) if self._line else world
            node = self.machines.nodes[number] = ComparingNode(
                replace(linked, messenger=self.webhook.messenger), settings
            )
            await node.run(lambda: _open_ports(world, node))

        self._simulation.add_node(name, main)

    def address(self, node: int, port: Port) -> Address:
        name = node_name(node)
        return name, nodes.nodetool_port(name) if port == "nodetool" else PORTS[port]

    def start(self, node: int) -> None:
        if not self._simulation.is_running(node_name(node)):
            self._simulation.restart(node_name(node))

    def kill(self, node: int) -> None:
        if self._simulation.is_running(node_name(node)):
            self._simulation.crash(node_name(node), power_cut=self._random.random() < POWER_CUT_SHARE)

    async def stop(self, node: int) -> None:
        self._simulation.run_as(node_name(node), self.machines.nodes[node].request_stop)
        await asyncio.wait([self._simulation.nodes[node_name(node)].task])

    def add(self, replaces: int = 0) -> int:
        node = next(self._numbers)
        self._create(node, self.members, joins=True, replaces=replaces)
        self.members.append(node)
        return node

    def has_left(self, name: str, error: BaseException) -> bool:
        """Return whether a requested removal explains the error with which a node has exited."""
        # An added node restarts as one that joins, so it gets the second error if it was removed while it was down.
        return name in map(node_name, self.machines.leaving) and isinstance(error, NodeRemoved | NotAMember)

    def wipe(self) -> None:
        self.members = list(self.founders)
        for node in self.members:
            self.machines.replace_disk(node, DiskCopy({}))

    @contextmanager
    def hanging(self, node: int) -> Iterator[None]:
        if self._simulation.is_running(node_name(node)):
            self._simulation.pause(node_name(node))
        yield
        self._simulation.resume(node_name(node))

    @contextmanager
    def isolated(self, node: int) -> Iterator[None]:
        name = node_name(node)
        routes = [
            route for other in self._simulation.nodes if other != name for route in ((name, other), (other, name))
        ]
        for route in routes:
            self._simulation.network.block(*route)
        yield
        for route in routes:
            self._simulation.network.unblock(*route)

    def data_files(self, node: int) -> dict[str, int]:
        files = self.machines.disk(node).files("/data")
        return {path: size for path, size in files if path.endswith(".chunk")}

    def flip_bit(self, node: int, path: str, offset: int) -> None:
        self.machines.disk(node).flip(path, offset)


def _thresholds(plan: Plan) -> dict[str, float]:
    drawn = draw_thresholds(plan.seed, plan.choice("changed_thresholds"))
    if plan.choice("has_tiny_views"):
        drawn = preset("tiny_views") | drawn
    if plan.choice("has_tiny_shard_caches"):
        drawn |= preset("tiny_shard_caches")
    return drawn | (preset("small_groups") if plan.choice("has_small_groups") else {})


def failing_on_logged_bugs(simulation: Simulation) -> AbstractContextManager[object]:
    """Fail the run if a background job, such as the sender of a link, only logs an unexpected exception."""

    def report(_: logging.Logger, message: str, *_args: object) -> None:
        simulation.loop.call_exception_handler({"message": message, "exception": sys.exception()})

    return patch.object(logging.Logger, "exception", report)


def _failing_on_ignored_damage(simulation: Simulation) -> AbstractContextManager[object]:
    """Fail the run if a transfer keeps meeting the same damage. A scrub would hide that here, but can be days away."""
    record = CopyFailures.record
    repeats: Counter[tuple[CopyFailures, str, str]] = Counter()

    def count_and_record(failures: CopyFailures, name: str, error: Exception, *args: Any, **options: Any) -> float:
        key = (failures, name, str(error))
        repeats[key] += 1
        if "checksum" in str(error) and repeats[key] > SAME_DAMAGE_MAX:
            violation = Violation("damage that a transfer has found is not repaired", f"{name}: {error}")
            simulation.loop.call_exception_handler({"exception": violation})
        return record(failures, name, error, *args, **options)

    return patch.object(CopyFailures, "record", count_and_record)


def _recording_unknown_layouts(*clusters: Machines) -> AbstractContextManager[object]:
    """Record the partitions whose layout a restore has not found. Its result only counts their points."""

    class RecordingInstallation(FileInstallation):
        async def run(self, *arguments: Any) -> None:
            await super().run(*arguments)
            unknown = [number for number, reason in self.reasons.items() if reason is InsertReason.UNKNOWN_BUCKETS]
            for machines in clusters:
                if any(node.built and node.context is self._node for node in machines.nodes.values()):
                    machines.unknown_layouts.update((self._source.id, number) for number in unknown)

    return patch("iotdb_cluster.backup.restore.data.FileInstallation", RecordingInstallation)


@contextmanager
def _rare_collections() -> Iterator[None]:
    """Collect garbage as rarely as a real node, and once more at the end."""
    thresholds = gc.get_threshold()
    gc.set_threshold(*GC_THRESHOLDS)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)
        gc.collect()


def simulate(plan: Plan) -> Outcome:
    nodes.warm_up_parsers()
    with (
        cheap_passwords(),
        _rare_collections(),
        patch.object(job_activity, "FORGET_MS", FORGET_FAILURES_MS),
        patch.object(capture, "COPY_IDLE_MS_MAX", ABANDONED_BACKUP_MS),
        patch.object(channel, "GAP_MS", MESSAGE_GAP_MS),
        patch.object(unjudged, "GAP_MS_MIN", UNJUDGED_GAP_MS),
        patch.multiple(pacing, **MESSAGE_DELAYS_MS),
        use_thresholds(_thresholds(plan)),
        Simulation(plan.seed) as simulation,
        failing_on_logged_bugs(simulation),
        _failing_on_ignored_damage(simulation),
    ):
        center_settings = plan.center_settings | {"partition_interval_ms": CENTER_PARTITION_MS}
        center = SimulatedNodes(simulation, CENTER_NODE, plan.choice("center_nodes"), center_settings)
        line = Line(simulation, center, plan.choice("round_trip_ms"))
        edge = SimulatedNodes(simulation, 1, plan.nodes, plan.settings, line)
        simulation.expected = lambda name, error: edge.has_left(name, error) or center.has_left(name, error)
        scenario = Scenario(plan, edge, center, edge.webhook, line)
        try:
            with _recording_unknown_layouts(edge.machines, center.machines):
                simulation.run(scenario.run(), LIMIT_MS)
        except Exception as error:
            return scenario.outcome(error, simulation.digest())
        return scenario.outcome(None, simulation.digest())
