"""Collects the data for `iotdb doctor`: each member's machine, disk, clock, settings and connectivity."""

from __future__ import annotations

import asyncio
import posixpath
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing
from typing import Any

from msgspec import to_builtins

from iotdb_cluster.cluster.config import comparable_values
from iotdb_cluster.cluster.maintenance import Maintenance
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, NodePeers, messages
from iotdb_cluster.common.errors import CallerError, SystemFault
from iotdb_cluster.common.limits import CHECKUP_SYNC_MS_MAX, CHECKUP_SYNCS_MAX, KIB
from iotdb_cluster.common.zone_rules import load_all_rules
from iotdb_cluster.coordinator import correction_findings
from iotdb_cluster.meta import NodeRecord
from iotdb_cluster.operations.creation_gaps import creation_gaps
from iotdb_cluster.operations.mqtt_findings import mqtt_findings
from iotdb_cluster.operations.sickness_report import SicknessReport
from iotdb_cluster.rpc.published_messages import PublishedMessages
from iotdb_cluster.runtime.world import Pool

CALL_TIMEOUT_MS = 3 * CHECKUP_SYNC_MS_MAX
MEASUREMENT_MS_MAX = 2 * CHECKUP_SYNC_MS_MAX  # a node whose disk hangs must still send its report
TEST_FILE = "doctor.tmp"  # the log removes files of this kind when it is opened
_BLOCK = bytes(4 * KIB)


class Checkup:
    """Serves the nodetool command `checkup`. `machine()` returns figures on the machine and process, by name."""

    def __init__(
        self,
        node: NodeContext,
        peers: NodePeers,
        version: str,
        machine: Callable[[], Mapping[str, float]],
        warnings: Callable[[], Awaitable[list[str]]],
        placement: Callable[[dict[str, Any]], Awaitable[dict[str, Any]]],
        sickness: SicknessReport,
        published: PublishedMessages,
        maintenance: Maintenance,
    ) -> None:
        self._maintenance = maintenance
        self._sickness = sickness
        self._published = published
        self._placement = placement
        self._node = node
        self._peers = peers
        self._version = version
        self._machine = machine
        self._warnings = warnings
        self._measurement: asyncio.Task[list[float]] | None = None
        self._measurement_began_ms = 0.0
        self.commands = {"checkup": self._run}
        node.calls.serve(messages.CHECKUP, self._serve_report)
        node.calls.serve(messages.CLOCK, self._serve_clock)

    async def _run(self, request: dict[str, Any]) -> dict[str, Any]:
        """Collect a row for each member. It has no `report` if the member is unreachable or lacks this command."""
        nodes = list(await asyncio.gather(*map(self._check_member, self._node.meta.state.nodes)))
        placement = await self._placement(request)
        return {
            "nodes": nodes,
            "creation_gaps": creation_gaps(self._node.meta.state),
            "placement": placement,
            "sickness": [finding._asdict() for finding in self._sickness.findings()],
        }

    async def _check_member(self, member: NodeRecord) -> dict[str, Any]:
        row: dict[str, Any] = {"id": member.id, "node": member.address.text, "state": str(member.state)}
        row["level"] = member.level
        clock = self._node.clock.machine
        timeout_ms = self._node.calls.patience_ms(CALL_TIMEOUT_MS)
        try:
            began_ms = clock.monotonic_ms()
            remote_ms = await self._node.send(member.id, messages.CLOCK, None, timeout_ms)
            half_ms = (clock.monotonic_ms() - began_ms) / 2
            row["clock_offset_ms"] = round(remote_ms + half_ms - clock.wall_ms())
            row["report"] = to_builtins(await self._node.send(member.id, messages.CHECKUP, None, timeout_ms))
        except CallerError as error:
            row["failure"] = error.message
        return row

    async def _serve_clock(self, _: None, __: Deadline) -> int:
        return self._node.clock.machine.wall_ms()

    async def _serve_report(self, _: None, __: Deadline) -> messages.CheckupReport:
        node, settings = self._node, self._node.settings
        sync_ms = await self._sync_ms()
        others = [member.id for member in node.meta.state.nodes if member.id != node.id]
        return messages.CheckupReport(
            version=self._version,
            sync_ms=sync_ms,
            disk_free_bytes=min(map(node.world.files.free_bytes, (*settings.data_paths, settings.wal_path))),
            disk_reserve_bytes=settings.disk_free_min_bytes,
            unreached=[other for other in others if not self._peers.traffic(other).connected],
            machine=dict(self._machine()),
            settings=comparable_values(settings),
            warnings=await self._warnings(),
            line_findings=[
                *node.line_counters.findings(node.world.clock.monotonic_ms()),
                *mqtt_findings(node, self._published),
                *correction_findings(node),
                *self._maintenance.comparison.findings(),
                *self._maintenance.scrubber.findings(),
            ],
            zone_rules=await node.world.workers.run(load_all_rules, pool=Pool.SHORT),
            scrubbed_ms=self._maintenance.scrubber.progress.completed_ms,
        )

    async def _sync_ms(self) -> float | None:
        """Return the median duration of a test sync, the time so far if the test hangs, or None if it fails."""
        world = self._node.world
        measurement = self._measurement
        if measurement is None or measurement.done():  # concurrent checkups share one, or they would distort it
            work = world.workers.run(self._measure_syncs, pool=Pool.SYNC)
            measurement = self._measurement = self._node.tasks.start(work)
            self._measurement_began_ms = world.clock.monotonic_ms()
        await asyncio.wait([measurement], timeout=MEASUREMENT_MS_MAX / 1000)
        if not measurement.done():
            return world.clock.monotonic_ms() - self._measurement_began_ms
        durations_ms = sorted(measurement.result())
        return durations_ms[len(durations_ms) // 2] if durations_ms else None

    def _measure_syncs(self) -> list[float]:
        """Return the durations, in ms, of several synced writes in the log's directory, up to the first failure."""
        files, now_ms = self._node.world.files, self._node.world.clock.monotonic_ms
        path = posixpath.join(self._node.settings.wal_path, TEST_FILE)
        durations_ms: list[float] = []
        end_ms = now_ms() + CHECKUP_SYNC_MS_MAX
        try:
            with closing(files.open(path, create=True)) as file:
                while len(durations_ms) < CHECKUP_SYNCS_MAX and now_ms() < end_ms:
                    began_ms = now_ms()
                    file.write(len(durations_ms) * len(_BLOCK), _BLOCK)
                    file.sync()
                    durations_ms.append(now_ms() - began_ms)
            files.remove(path)
        except (OSError, SystemFault):  # such as a full disk, which the other figures show
            return durations_ms
        return durations_ms
