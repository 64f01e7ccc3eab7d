"""Finds the devices of mutes and retirements, and removes those that no longer matter. Importing this loads Arrow."""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.alerts.devices import DeviceGroup, all_names
from iotdb_cluster.alerts.spans import TIME_MAX
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.coordinator.alerts.episodes import read_episodes
from iotdb_cluster.coordinator.alerts.queries import AlertQueries
from iotdb_cluster.coordinator.alerts.slices import NEWS_MS
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.views.health import current_time
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS
from iotdb_cluster.tables.catalog import DeviceTests, Table
from iotdb_cluster.tables.changes import ForgetExemptions
from iotdb_cluster.tables.scans.interface import DeviceFilter, TableReader


def _counts(names: set[str], tag_count: int, conditions: Sequence[DeviceTests]) -> list[int]:
    group = DeviceGroup(names, tag_count)
    return [0 if (passes := group.matching(tests)) is None else int(passes.sum()) for tests in conditions]


async def count_devices(
    queries: AlertQueries, alert: Table, source: Table, conditions: Sequence[DeviceTests], first_end: int
) -> list[int]:
    """Count the devices that meet each condition: of the source, or with an episode that ends from `first_end` on."""

    def steps(reader: TableReader) -> Steps[set[str]]:
        devices = yield from reader.devices(source, DeviceFilter({}, {tag.name for tag in source.tags}))
        return all_names(devices)

    run = queries.node.world.workers.run
    names = await queries.scan(source, ALL_GROUPS, steps)
    counts = await run(_counts, names, len(source.tags), conditions, pool=Pool.LONG)
    if all(counts):
        return counts
    episodes = await read_episodes(queries, alert, ALL_GROUPS, (-TIME_MAX, TIME_MAX), first_end)
    return await run(lambda: _counts(names.union(episodes["device"]), len(source.tags), conditions), pool=Pool.LONG)


async def forget_obsolete_exemptions(queries: AlertQueries, alert: Table, source: Table, first_time: int) -> None:
    """Remove the mutes that no news can lie in, and the retirements that no episode from `first_time` on depends on."""
    node = queries.node
    exemptions = alert.alert.exemptions if alert.alert else ()
    first_news = current_time(node) - from_ms(NEWS_MS, node.settings.timestamp_precision)
    obsolete = [item for item in exemptions if item.end <= (first_time if item.is_retirement else first_news)]
    if retirements := [item for item in exemptions if item.is_retirement and item not in obsolete]:
        first_end = max(first_time, min(item.start for item in retirements))
        counts = await count_devices(queries, alert, source, [item.devices for item in retirements], first_end)
        obsolete += [item for item, count in zip(retirements, counts, strict=True) if not count]
    if obsolete:
        await change_catalog(node, ForgetExemptions(alert.database, alert.id, tuple(obsolete)), node.write_deadline())
