"""The stored episodes of an alert, and the recent spans that its leader remembers. Importing this loads Arrow."""

from __future__ import annotations

from functools import partial

import numpy as np

from iotdb_cluster.alerts.devices import DeviceGroup, tags_of
from iotdb_cluster.alerts.rows import episode_rows, stored_episodes, with_hidden_columns
from iotdb_cluster.alerts.spans import OPEN, TIME_MAX, Spans, joined, no_spans, overlapping
from iotdb_cluster.common.columns import BoolArray, RowBatch, concat_rows
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.alerts.queries import AlertQueries
from iotdb_cluster.coordinator.tables.view_binding import DerivedTableBinding
from iotdb_cluster.coordinator.views.job_io import store_differences
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.differences import RowDifferences, compare_rows
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS, GroupScope
from iotdb_cluster.tables.arrays import to_arrow
from iotdb_cluster.tables.catalog import Table

REMEMBERED_SPANS_MAX = tunable(250_000, tests=(2,))  # of about 200 bytes; beyond that, each round reads its look-back
LOADED_EPISODES_MAX = tunable(100_000, tests=(2,))  # that start in one time range of the past


async def read_episodes(
    queries: AlertQueries, alert: Table, scope: GroupScope, starts: tuple[int, int], first_end: int | None = None
) -> Spans:
    """Return the episodes that start in a time range, and have not ended before `first_end`."""
    table, end = with_hidden_columns(alert), quote_name(alert.fields[0].name)
    where = "" if first_end is None else f" WHERE {end} IS NULL OR {end} >= {first_end}"
    return await queries.select(f"SELECT * FROM episodes{where}", table, scope, starts, partial(stored_episodes, table))


def _numbers(batches: list[RowBatch]) -> list[int]:
    return [int(column.values[0]) for column in concat_rows(batches).columns]


def _are_among(spans: Spans, others: Spans) -> BoolArray:
    """Return which spans have the device and the start of one of the others."""
    are_among = np.isin(spans["start"], others["start"])
    if are_among.any():
        keys = set(zip(others["device"], others["start"].tolist(), strict=True))
        pairs = zip(spans["device"][are_among], spans["start"][are_among].tolist(), strict=True)
        are_among[are_among] = list(map(keys.__contains__, pairs))
    return are_among


class EpisodeStore:
    """Reads and replaces the spans of one alert.

    It remembers all spans that end at or after `recent`, also those that are no episodes. That is `OPEN` while it
    remembers nothing.
    """

    def __init__(self, services: RefreshServices, queries: AlertQueries, binding: DerivedTableBinding) -> None:
        self._services = services
        self._run = partial(services.node.world.workers.run, pool=Pool.LONG)
        self._queries = queries
        self._binding = binding
        self._table = with_hidden_columns(binding.table)
        self._remembered = no_spans()
        self._has_overflowed = False  # since the present was last evaluated, so some spans are missing
        self.recent = OPEN

    def forget(self) -> None:
        self._remembered = no_spans()
        self.recent = OPEN

    async def forget_before(self, time: int) -> None:
        """Raise `recent`. Call this before `replace` with that time, which keeps no earlier spans."""
        if time > self.recent:
            self.recent = time
            self._remembered = await self._run(overlapping, self._remembered, time, TIME_MAX)

    async def remember_from(self, time: int, last: int) -> None:
        """Lower `recent`. The caller has evaluated all devices from that time up to `last`."""
        if self._has_overflowed:
            self._has_overflowed = False
            self.forget()
        elif time < self.recent:  # if the clocks were set back, later episodes are stored already
            later = await read_episodes(self._queries, self._binding.table, ALL_GROUPS, (last + 1, TIME_MAX))
            known = self._remembered
            self._remembered = await self._run(lambda: joined([known[~_are_among(known, later)], later]))
            self.recent = time
        if len(self._remembered) > REMEMBERED_SPANS_MAX:
            self.forget()

    async def reload(self) -> None:
        """Replace the remembered episodes by the stored ones."""
        if self.recent != OPEN:
            self._remembered = await self._with_stored(ALL_GROUPS, (-TIME_MAX, TIME_MAX), self.recent)

    async def overlapping(self, scope: GroupScope, low: int, high: int) -> Spans:
        """Return the spans that a change in [low, high] can affect."""
        if low >= self.recent:
            return await self._run(self._recall, scope, (-TIME_MAX, high), low)
        return await self._with_stored(scope, (-TIME_MAX, high), low)

    async def starting(self, scope: GroupScope, low: int, high: int) -> tuple[Spans, int]:
        """Return the spans that start in the loadable part of [low, high], and the last time of that part."""
        if low >= self.recent:
            return await self._run(self._recall, scope, (low, high), low), high
        high = await self.loadable_until(scope, low, high)
        return await self._with_stored(scope, (low, high), low), high

    async def loadable_until(self, scope: GroupScope, low: int, high: int) -> int:
        """Return a time up to `high` such that the episodes which start from `low` up to it fit in memory."""
        time = quote_name(self._table.time.name)
        query = f"SELECT count(*), min({time}), max({time}) FROM episodes"
        while low < self.recent:
            count, first, last = await self._queries.select(query, self._table, scope, (low, high), _numbers)
            if count <= LOADED_EPISODES_MAX or first == last:
                break
            high = first + (last - first) * LOADED_EPISODES_MAX // (2 * count)
        return high

    def next_episode(self, delay: int) -> int:
        """Return the time at which a remembered open span becomes an episode, or `OPEN` if none does."""
        spans = self._remembered
        starts = spans["start"][(spans["end"] == OPEN) & ~spans["is_stored"]]
        return int(starts.min()) + delay if len(starts) else OPEN

    async def _with_stored(self, scope: GroupScope, starts: tuple[int, int], first_end: int) -> Spans:
        stored = await read_episodes(self._queries, self._binding.table, scope, starts, first_end)

        def merged() -> Spans:
            remembered = self._recall(scope, starts, first_end)
            short = remembered[~remembered["is_stored"]]
            return joined([stored, short[~_are_among(short, stored)]])

        return await self._run(merged)

    def _recall(self, scope: GroupScope, starts: tuple[int, int], first_end: int) -> Spans:
        spans = overlapping(self._remembered, first_end, starts[1])
        spans = spans[spans["start"] >= starts[0]]
        if scope.is_all or not len(spans):
            return spans
        tags = self._binding.source.tags
        values = (to_arrow(column, ClientType.STRING) for column in tags_of(spans["device"], len(tags)))
        return spans[scope.matches(dict(zip((tag.id for tag in tags), values, strict=True)), len(spans))]

    async def replace(self, scope: GroupScope, group: DeviceGroup, old: Spans, new: Spans, recent: int) -> int:
        """Replace some spans of a group of devices, and remember those that end from `recent` on.

        Return the number of rows that were written.
        """
        changes, removed = await self._run(self._differences, old[old["is_stored"]], new[new["is_stored"]])
        await self._store(changes)
        if len(removed):
            await self._store(await self._removal(scope, group, removed))

        def remembered() -> Spans:
            others = self._remembered[~_are_among(self._remembered, old)]
            return joined([others, new[new["end"] >= recent]])

        self._remembered = await self._run(remembered)
        if len(self._remembered) > REMEMBERED_SPANS_MAX:
            self._has_overflowed = True
            self.forget()
        return sum(map(len, changes.tablets))

    async def _store(self, differences: RowDifferences) -> None:
        binding = self._binding
        await store_differences(self._services, binding.table, differences, ignores_ttl=binding.has_pending_ttl)

    def _differences(self, old: Spans, new: Spans) -> tuple[RowDifferences, Spans]:
        """Return the changes that store the new episodes, and the old ones whose rows must then be deleted."""
        is_kept = _are_among(old, new)
        computed, stored = ([episode_rows(self._table, part)] if len(part) else [] for part in (new, old[is_kept]))
        return compare_rows(self._table, computed, stored, -TIME_MAX, TIME_MAX, 1, False), old[~is_kept]

    async def _removal(self, scope: GroupScope, group: DeviceGroup, removed: Spans) -> RowDifferences:
        """Return deletes of some episodes. Devices share a delete if it can span the times between their other rows."""
        state, times = self._services.node.meta.state, (int(removed["start"].min()), int(removed["start"].max()))
        # A center removes all that the deletes select, and may have rows that this alert never had.
        is_exact = times[0] == times[1] or state.links.sends(state.tables, self._binding.table)
        others = no_spans() if is_exact else await read_episodes(self._queries, self._binding.table, scope, times)

        def compare() -> RowDifferences:
            own = group.own(others)
            kept = own[~_are_among(own, removed)]
            computed = [episode_rows(self._table, kept)] if len(kept) else []
            stored = [*computed, episode_rows(self._table, removed)]
            return compare_rows(self._table, computed, stored, *times, 1 if is_exact else None, False)

        return await self._run(compare)
