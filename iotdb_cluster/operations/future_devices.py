"""Finds the devices with points dated in the future, which queries for latest values return instead of current ones."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterator
from typing import NamedTuple

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, SystemFault
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.runtime.turns import next_turn
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.storage import ShardId, ShardReader
from iotdb_cluster.storage.read.live_devices import live_devices
from iotdb_cluster.tables.display import DisplayNames

logger = logging.getLogger(__name__)

CLOCK_ERROR_MS_MAX = 300_000  # as in the console and in docs/recipes.md
COUNT_AGE_MS_MAX = 300_000  # of the metric
DEVICES_MAX = 1_000  # counted in each database or table
SHARDS_MAX = 256  # read of each database or table in a group, the latest first
EXAMPLES_MAX = 3
FINDINGS_MAX = 10
_REMEDY = (
    "unless they are forecasts, correct the senders' clocks and delete these points, which queries for the latest "
    "values return: see docs/recipes.md, Readings dated in the future"
)


class _Matches(NamedTuple):
    """The devices with future points in one database or table, and the paths of the first few."""

    device_count: int
    examples: list[str]


class FutureDevices:
    """Searches the groups that this node leads, but only when `iotdb doctor` or a scrape of the metrics asks."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._matches: list[_Matches] = []
        self._began_ms = -math.inf
        self._is_due = asyncio.Event()
        self._is_done = asyncio.Event()

    async def run(self) -> None:
        """Run the requested searches, one at a time."""
        while True:
            await self._is_due.wait()
            self._began_ms = self._node.world.clock.monotonic_ms()
            await self._search()
            self._is_due.clear()
            self._is_done.set()

    async def refresh(self) -> None:
        """Request a search unless one is running, and wait for it. It continues if the caller is cancelled."""
        self._is_done.clear()
        self._is_due.set()
        await self._is_done.wait()

    def count(self) -> int:
        """Return the number of devices that the last search found, and request another one if that is due."""
        if self._node.world.clock.monotonic_ms() - self._began_ms > COUNT_AGE_MS_MAX:
            self._is_due.set()
        return sum(matches.device_count for matches in self._matches)

    def findings(self) -> Iterator[Finding]:
        """Yield advice on the databases and tables in which the last search found devices."""
        names = DisplayNames(self._node.meta.state.tables.all_tables())
        for count, examples in self._matches[:FINDINGS_MAX]:
            devices = ("at least " if count == DEVICES_MAX else "") + count_of(count, "devices")
            shown = ", ".join(map(names.of, examples)) + (" and others" if count > len(examples) else "")
            yield Finding.advice(f"{devices} with points dated in the future: {shown}", _REMEDY)
        if others := sum(matches.device_count for matches in self._matches[FINDINGS_MAX:]):
            yield Finding.advice(f"{count_of(others, 'more devices')} with points dated in the future", _REMEDY)

    async def _search(self) -> None:
        node = self._node
        low = from_ms(node.world.clock.wall_ms() + CLOCK_ERROR_MS_MAX, node.settings.timestamp_precision)
        skipped = {
            table.storage_path
            for table in node.meta.state.tables.all_tables()
            if table.derivation or table.is_internal or table.is_reference  # a tariff can be entered in advance
        }
        matches = []
        for database in node.meta.state.databases(hidden=True):
            if database.path not in skipped and (devices := await self._search_database(database.id, low)):
                matches.append(_Matches(min(len(devices), DEVICES_MAX), sorted(devices)[:EXAMPLES_MAX]))
            await next_turn()
        self._matches = matches

    async def _search_database(self, database_id: int, low: int) -> set[str]:
        node = self._node
        partition = low // node.partition_interval
        shards = [
            (group_id, shard)
            for group_id, machine in node.machines.items()
            if group_id in node.driver.groups and node.driver.groups[group_id].leads
            for shard in reversed(machine.data.store.shards_from(database_id, partition)[-SHARDS_MAX:])
        ]
        devices: set[str] = set()
        for group_id, shard in shards:
            devices |= await self._search_shard(group_id, shard, low)
            if len(devices) >= DEVICES_MAX:
                break
        return devices

    async def _search_shard(self, group_id: int, shard: ShardId, low: int) -> set[str]:
        machine = self._node.machines.get(group_id)
        if machine is None or not machine.data.store.is_readable(shard):
            return set()
        try:
            with machine.data.store.reader(shard) as reader:
                return await self._node.world.workers.run(_devices_from, reader, low, pool=Pool.LONG)
        except (CallerError, SystemFault, OSError) as error:  # a diagnosis must not stop the node
            logger.warning("could not search %s for points dated in the future: %s", shard, error)
            return set()


def _devices_from(reader: ShardReader, low: int) -> set[str]:
    """Return the devices with a point at or after a time, but not many more than `DEVICES_MAX`."""
    devices: set[str] = set()
    for batch in live_devices([reader], low=low):
        devices.update(batch[:DEVICES_MAX])
        if len(devices) >= DEVICES_MAX:
            break
    return devices
