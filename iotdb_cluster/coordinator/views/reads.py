"""The reads of a refresh: the view's query and its stored rows in a time range. Importing this module loads Arrow."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping
from contextlib import closing
from functools import partial

import numpy as np
import pyarrow as pa
from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.columns import Int64Array, RowBatch
from iotdb_cluster.common.cutoffs import Cutoffs
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, PATH_CHARS_MAX
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.time_ranges import Intervals, coarsen, complement, covers, unite
from iotdb_cluster.coordinator.read.queries import QueryExecutor, StatementCall
from iotdb_cluster.coordinator.table_queries.execution import TableQueries
from iotdb_cluster.coordinator.tables.view_binding import (
    DerivedTableBinding,
    check_result_types,
    query_lookup,
    unsafe_query,
)
from iotdb_cluster.coordinator.views.counter_readers import CounterSourceReader, LastReadingsReader
from iotdb_cluster.coordinator.views.health import current_time
from iotdb_cluster.coordinator.views.job_io import FETCH_ROWS, fetch_all, run_steps
from iotdb_cluster.coordinator.views.nan_gaps import NanGaps
from iotdb_cluster.coordinator.views.reader import JoinedScope, ScopedReader, ViewJoins
from iotdb_cluster.coordinator.views.reference_copies import ReferenceCopy
from iotdb_cluster.data.changed_ranges import RANGES_MAX
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.query.budget import MemoryAccount
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.rpc.handler import ResultSet, Session
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.table_sql.execute.hold.readings import ReadingSearch
from iotdb_cluster.table_sql.execute.window_grid import RowTimeProbe
from iotdb_cluster.table_sql.planner import PlanExtension
from iotdb_cluster.table_sql.views.analysis import plan_rollup
from iotdb_cluster.table_sql.views.counters import (
    HIDDEN_COLUMNS,
    KEPT_COLUMN,
    LastReadingsByWindow,
    PreviousReadings,
    ViewCounters,
)
from iotdb_cluster.table_sql.views.differences import RowDifferences
from iotdb_cluster.table_sql.views.held import ViewHold, without_silent_windows
from iotdb_cluster.table_sql.views.joins import JoinedReads, JoinedTable
from iotdb_cluster.table_sql.views.last_readings import LastReadings, is_defined_for
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS, EVERYTHING, GroupScope, LabelChoice, ViewLabels, keys_of
from iotdb_cluster.table_sql.views.settled_scans import Settlement
from iotdb_cluster.tables.arrays import integer_array
from iotdb_cluster.tables.catalog import Table, TableColumn
from iotdb_cluster.tables.scans.devices import device_count
from iotdb_cluster.tables.scans.interface import DeviceFilter, ListForm

logger = logging.getLogger(__name__)


SAMPLED_KEYS_MAX = 20_000  # of each table, from which the bounds of parts are chosen
NAMED_GROUPS_MAX = 2_000  # that are looked up for the devices of one change
SEARCHED_RANGES_MAX = 4  # of a change under HOLD; earlier ones are assumed to reach back by MAX_AGE


class RollupReads:
    """Runs the reads of one view as queries of its owner, at strong consistency. Create it on a worker.

    `latest_ms` is the highest wall-clock time at which a read has applied the TTLs. The rows have the columns of
    `view`, which include any hidden ones. `last_readings` is set if the view keeps those of its counters. For
    `ignores_ttls`, see `ScopedReader`. Joined tables are read from their `copies`, by id, if they have any.
    """

    def __init__(
        self,
        node: NodeContext,
        executor: QueryExecutor,
        queries: TableQueries,
        next_query_id: Callable[[], int],
        binding: DerivedTableBinding,
    ) -> None:
        self._node, self._executor, self._queries = node, executor, queries
        self._next_query_id, self._binding = next_query_id, binding
        self.latest_ms = 0
        self.ignores_ttls = False
        self.copies: Mapping[int, ReferenceCopy] = {}
        self._logged: set[str] = set()  # the warnings about the source's values, of which there are only a few texts
        client, database = f"materialized view {binding.table.full_name}", binding.table.database
        self._session = Session(
            0, binding.owner, binding.derivation.zone, client, CURRENT_DIALECT, tables=True, database=database
        )
        times = ParseContext(zone_info(self._session.zone), precision=node.settings.timestamp_precision)
        self._lookup = query_lookup(binding.derivation, binding.sources)
        try:
            self.plan = plan_rollup(binding.derivation.query, times, self._lookup)
        except CallerError as error:
            raise unsafe_query(error) if binding.joined else error from None
        check_result_types(binding, self.plan.columns)
        hidden: tuple[TableColumn, ...] = HIDDEN_COLUMNS if self.plan.counters else ()
        self.last_readings: LastReadings | None = None
        if binding.internal_table is not None and is_defined_for(self.plan, binding.internal_table):
            per_second = PER_SECOND[node.settings.timestamp_precision]
            self.last_readings = LastReadings(self.plan, binding.source, binding.internal_table, per_second)
            hidden = *hidden, KEPT_COLUMN
        self.view = structs.replace(binding.table, columns=(*binding.table.columns, *hidden))
        self.labels = ViewLabels(binding.source, binding.table, self.plan.key_columns)

    def _call(self, text: str = "") -> StatementCall:
        text, zone = text or self._binding.derivation.query, zone_info(self._session.zone)
        return StatementCall(self._session, text, zone, FETCH_ROWS, 0, self._next_query_id())

    def _key_columns(self, table: Table) -> dict[int, TableColumn]:
        """Return the column of the view or of its source for each label that is a key."""
        if table.id == self.view.id:
            return {label: table.columns[index] for label, index in self.plan.key_columns.items()}
        if any(table.id == item.table.id for item in self.plan.joined):
            return {}
        by_id = {column.id: column for column in table.columns}
        return {label: by_id[label] for label in self.plan.key_columns}

    def _reader(
        self, table: Table, now_ms: int, scope: GroupScope = ALL_GROUPS, settlement: Settlement | None = None
    ) -> ScopedReader:
        self.latest_ms = max(self.latest_ms, now_ms)
        if table.is_internal:
            source = self._binding.source
            return LastReadingsReader(
                self._node, self._session, now_ms, table, source, self._key_columns(source), scope
            )
        reader = ScopedReader(self._node, self._session, now_ms, table, self._key_columns(table), scope, settlement)
        reader.ignores_ttls = self.ignores_ttls
        return reader

    async def query_devices(self, text: str, table: Table, scope: GroupScope) -> ResultSet:
        """Run a query on all times of those devices of a table whose tags are in a scope."""

        def reader_at(now_ms: int) -> ScopedReader:
            return ScopedReader(self._node, self._session, now_ms, table, {tag.id: tag for tag in table.tags}, scope)

        return await self._queries.execute_in_range(self._call(text), reader_at, (INT64_MIN, INT64_MAX))

    async def computed_rows(
        self,
        low: int,
        high: int,
        account: MemoryAccount,
        scope: GroupScope = ALL_GROUPS,
        settlement: Settlement | None = None,
        cutoffs_at: Callable[[int], Cutoffs] | None = None,
    ) -> list[RowBatch]:
        """Run the view's query on the source's rows in [low, high], and charge its result to `account`.

        `cutoffs_at` returns the cutoffs at a wall-clock time. With it, steps can begin at the kept frozen readings.
        """
        if self.plan.joined:
            return await self._joined_rows(low, high, account, scope)
        extension: PlanExtension | None = without_silent_windows if self.plan.hold else None
        if (counters := self.plan.counters) is not None:
            with closing(MemoryAccount(self._node.query_budget, self._node.settings)) as searched:
                lookbacks = await self._nan_gaps(counters, searched, scope).lookbacks(low, high)
            if self.last_readings is not None and cutoffs_at is not None:
                reader_at = partial(self._counter_reader, self.last_readings, scope, cutoffs_at)
                extension = PreviousReadings(lookbacks, reads_frozen=True)
                return await self._fetch(self._call(), reader_at, (low, high), account, extension)
            extension = PreviousReadings(lookbacks, reads_frozen=False)
        return await self._select(
            self._call(), self._binding.source, (low, high), account, scope, extension, settlement
        )

    async def _joined_rows(self, low: int, high: int, account: MemoryAccount, scope: GroupScope) -> list[RowBatch]:
        scopes = {item.table.id: await self._joined_scope(item, low, high, scope) for item in self.plan.joined}
        margins = (item.margins if scopes[item.table.id].facts is None else None for item in self.plan.joined)

        def reader_at(now_ms: int) -> ScopedReader:
            reader = self._reader(self._binding.source, now_ms, scope)
            reader.joins = ViewJoins(self._lookup, scopes)
            return reader

        return await self._fetch(self._call(), reader_at, (low, high), account, JoinedReads(tuple(margins)))

    async def _joined_scope(self, joined: JoinedTable, low: int, high: int, scope: GroupScope) -> JoinedScope:
        """Return what some groups need of a joined table in the windows [low, high]."""
        tags = {joined.equal_labels.get(tag.id): tag for tag in joined.table.tags}
        keys = {label: tags[label] for label in self.plan.key_columns if label in tags}
        if len(keys) < len(self.plan.key_columns):
            scope = await self._node.world.workers.run(scope.by_some_labels, keys, pool=Pool.LONG)
        copy = self.copies.get(joined.table.id)
        return JoinedScope(
            keys, scope, None if copy is None else await copy.facts(low - joined.lasts, high, keys, scope)
        )

    def _counter_reader(
        self, kept: LastReadings, scope: GroupScope, cutoffs_at: Callable[[int], Cutoffs], now_ms: int
    ) -> CounterSourceReader:
        """Return a reader of the source that also has the kept readings which a TTL hides at the query's start."""
        frozen_rows = partial(kept.frozen_rows, self._reader(kept.table, now_ms, scope), cutoffs=cutoffs_at(now_ms))
        source = self._binding.source
        keys = self._key_columns(source)
        reader = CounterSourceReader(self._node, self._session, now_ms, source, keys, scope, frozen_rows)
        reader.ignores_ttls = self.ignores_ttls
        return reader

    async def computed_readings(self, low: int, high: int, account: MemoryAccount, scope: GroupScope) -> list[RowBatch]:
        """Return the rows that the table of last readings needs in the windows [low, high]."""
        extension = LastReadingsByWindow(tuple(self.plan.counters.counters if self.plan.counters else ()))
        return await self._select(self._call(), self._binding.source, (low, high), account, scope, extension)

    async def stored_readings(
        self, kept: LastReadings, low: int, high: int, account: MemoryAccount, scope: GroupScope
    ) -> list[RowBatch]:
        return await self._select(self._call("SELECT * FROM readings"), kept.table, (low, high), account, scope)

    async def frozen_differences(
        self, kept: LastReadings, scope: GroupScope, cutoffs_at: Callable[[int], Cutoffs]
    ) -> RowDifferences:
        def steps(now_ms: int) -> Steps[RowDifferences]:
            reader, source_reader = (self._reader(table, now_ms, scope) for table in (kept.table, self._binding.source))
            return kept.frozen_differences(reader, source_reader, cutoffs_at(now_ms))

        return await self._run(steps)

    async def merged_readings(self, kept: LastReadings, scope: GroupScope, cutoffs: Cutoffs, oldest: int) -> RowBatch:
        return await self._run(
            lambda now_ms: kept.merged_rows(self._reader(kept.table, now_ms, scope), cutoffs, oldest)
        )

    async def oldest_kept_time(self, low: int, high: int) -> int | None:
        """Return the time of the first row of last readings in [low, high], or None if there is none."""
        times = [] if self.last_readings is None else await self._edge(self.last_readings.table, low, high)
        return min(times, default=None)

    async def stored_rows(
        self, low: int, high: int, account: MemoryAccount, scope: GroupScope = ALL_GROUPS
    ) -> list[RowBatch]:
        call = self._call(f"SELECT * FROM {quote_name(self.view.name)}")
        return await self._select(call, self.view, (low, high), account, scope)

    async def dependent_times(self, changed: Intervals, scope: GroupScope = ALL_GROUPS) -> Intervals:
        """Return times in the other windows that depend on changed rows, such as a counter's next reading."""
        if self.plan.hold is not None:
            return await self._lasting_times(self.plan.hold, changed, scope)
        node = self._node
        following: Intervals = ()
        if (counters := self.plan.counters) is None:
            return following
        stale = await node.world.workers.run(self.plan.windows.covering, changed, pool=Pool.LONG)
        # A reading beyond the next changed range is also the first one after that range.
        for unchanged in complement(changed):
            if unchanged[0] == INT64_MIN or covers(stale, *unchanged):
                continue
            with closing(MemoryAccount(node.query_budget, node.settings)) as account:
                call = self._call(counters.first_reading_times())
                batches = await self._select(call, counters.source, unchanged, account, scope)
                arrays = [np.asarray(batch.columns[0].values) for batch in batches]
                if after_gaps := await self._nan_gaps(counters, account, scope).first_reading_times(*unchanged):
                    arrays.append(np.array(after_gaps, np.int64))
                for times in arrays:
                    following = await node.world.workers.run(self._with_times, following, times, pool=Pool.LONG)
        return following

    async def _lasting_times(self, hold: ViewHold, changed: Intervals, scope: GroupScope) -> Intervals:
        """Return the times for which changed readings may last, or in which values may be interpolated to them."""
        before = hold.max_age if hold.interpolated else 0
        ranges = [(max(INT64_MIN, low - before), min(INT64_MAX, high + hold.max_age)) for low, high in changed]

        def earliest_reading(low: int, end: int, now_ms: int) -> Steps[int]:
            reader = self._reader(self._binding.source, now_ms, scope)
            devices = yield from reader.devices(self._binding.source, DeviceFilter({}, (), low, end - 1))
            search = ReadingSearch(reader, hold.per_second, "last")
            _, previous = yield from search.find(devices, hold.interpolated, low, end - 1)
            return min(int(times[values.mask()].min(initial=end)) for times, values in previous.values())

        # The newest rows arrive all the time, and reach back only as far as each device's previous reading.
        for index in range(len(ranges))[-SEARCHED_RANGES_MAX:]:
            low, high = ranges[index]
            if low < changed[index][0]:
                ranges[index] = await self._run(partial(earliest_reading, low, changed[index][0])), high
        return unite([(bounds,) for bounds in ranges])

    def _with_times(self, ranges: Intervals, times: Int64Array) -> Intervals:
        return coarsen(unite([ranges, self.plan.windows.cells_of(times)]), RANGES_MAX)

    def _nan_gaps(self, counters: ViewCounters, account: MemoryAccount, scope: GroupScope) -> NanGaps:
        async def select(query: str, time_range: tuple[int, int]) -> list[RowBatch]:
            return await self._select(self._call(query), counters.source, time_range, account, scope)

        return NanGaps(self._node, counters, select)

    async def _select(
        self,
        call: StatementCall,
        table: Table,
        time_range: tuple[int, int],
        account: MemoryAccount,
        scope: GroupScope,
        extension: PlanExtension | None = None,
        settlement: Settlement | None = None,
    ) -> list[RowBatch]:
        reader_at = partial(self._reader, table, scope=scope, settlement=settlement)
        return await self._fetch(call, reader_at, time_range, account, extension)

    async def _fetch(
        self,
        call: StatementCall,
        reader_at: Callable[[int], ScopedReader],
        time_range: tuple[int, int],
        account: MemoryAccount,
        extension: PlanExtension | None,
    ) -> list[RowBatch]:
        result = await self._queries.execute_in_range(call, reader_at, time_range, extension=extension)
        for warning in set(result.header.warnings).difference(self.plan.warnings, self._logged):
            self._logged.add(warning)
            logger.warning("materialized view %s: %s", self.view.full_name, warning)
        return await fetch_all(result, account, "the rows of a window")

    async def next_row_time(self, low: int, high: int) -> int | None:
        """Return the time of the first row of the source or the view in [low, high], or None if they have none.

        Under HOLD, an earlier row that may last until `low` counts too, and the source has nothing in the future.
        """
        source, lookback = self._binding.source, self._binding.derivation.lookback
        times = await self._edge(self._binding.table, low, high)
        if self.last_readings is not None:  # HAVING can leave them without a row of the view
            times += await self._edge(self.last_readings.table, low, high)
        if low <= (last := min(high, current_time(self._node)) if lookback else high):
            times += await self._edge(source, max(INT64_MIN, low - lookback), last)
        return max(low, min(times)) if times else None

    async def newest_stored_time(self, high: int) -> int | None:
        """Return the time of the view's last row up to `high`, or None if it has none."""
        return max(await self._edge(self._binding.table, INT64_MIN, high, newest=True), default=None)

    async def stored_extent(self, low: int, high: int, groups: LabelChoice = EVERYTHING) -> Intervals:
        """Return the time range from the first to the last row that some groups of the view have in [low, high]."""
        return await self._extent(structs.replace(self._binding.table, ttl_ms=None), low, high, chosen=groups)

    async def oldest_joined_time(self, joined: JoinedTable, low: int, high: int) -> int | None:
        """Return the time of the first row of a joined table that the windows [low, high] read, if it has any."""
        return min(await self._edge(joined.table, *joined.read_range(low, high)), default=None)

    async def has_source_rows(self, low: int, high: int, devices: LabelChoice) -> bool:
        """Return whether some devices of the source have a row in [low, high]."""
        return bool(await self._edge(self._binding.source, low, high, chosen=devices))

    async def source_extent(self, low: int, high: int, devices: Collection[str] = ()) -> Intervals:
        """Return the time range from the source's first to its last row in [low, high], of some or of all devices."""
        return await self._extent(self._binding.source, low, high, devices)

    async def _extent(
        self, table: Table, low: int, high: int, devices: Collection[str] = (), chosen: LabelChoice = EVERYTHING
    ) -> Intervals:
        edge = partial(self._edge, table, low, high, devices, chosen=chosen)
        times = await edge() + await edge(newest=True)
        return ((min(times), max(times)),) if times else ()

    async def _edge(
        self,
        table: Table,
        low: int,
        high: int,
        only: Collection[str] = (),
        *,
        chosen: LabelChoice = EVERYTHING,
        newest: bool = False,
    ) -> list[int]:
        """Return the time of the oldest or newest row in a range, or an empty list.

        Devices are selected by their paths with `only`, and by any labels of the source with `chosen`.
        """

        def steps(now_ms: int) -> Steps[list[int]]:
            reader = self._reader(table, now_ms)
            if not chosen.is_all:
                labels = {column.id: column for column in (*table.tags, *table.attributes)}
                keys = self._key_columns(table) if table.id == self.view.id else labels
                reader = ScopedReader(self._node, self._session, now_ms, table, keys, GroupScope(chosen))
            unexpired = structs.replace(table, ttl_ms=None) if only else table  # a longer TTL can reveal their rows
            short_form = ListForm.COMPLETE if only else ListForm.MERGED
            devices = yield from reader.devices(unexpired, DeviceFilter({}, (), low, high, short_form))
            if only:
                devices = devices.take(np.flatnonzero(list(map(only.__contains__, devices.selection.devices))))
            times = yield from RowTimeProbe(reader, devices).edges(low, high, newest=newest, any_device=True)
            return list(map(int, times[:1]))

        return await self._run(steps)

    async def device_count(self, scope: GroupScope) -> int:
        """Return about how many devices the source has in a scope."""
        source = self._binding.source

        def steps(now_ms: int) -> Steps[int]:
            if scope.is_all and source.view is None:
                return (yield from device_count(source))
            return len((yield from self._reader(source, now_ms, scope).devices(source, DeviceFilter({}, ()))))

        return await self._run(steps)

    async def current_groups(self, selectors: set[str]) -> set[str]:
        """Return selectors of the view's groups to which the selected devices belong now, or `selectors` if many do."""
        source = self._binding.source
        names = {label: column.name for label, column in self._key_columns(source).items()}

        def steps(now_ms: int) -> Steps[set[str]]:
            self.latest_ms = max(self.latest_ms, now_ms)
            scope = GroupScope(self.labels.devices(selectors))
            reader = ScopedReader(
                self._node, self._session, now_ms, source, {tag.id: tag for tag in source.tags}, scope
            )
            devices = yield from reader.devices(source, DeviceFilter({}, set(names.values())))
            examples = devices.take(np.unique(devices.groups(names.values())))
            if len(examples) > NAMED_GROUPS_MAX:
                return selectors
            groups = self.labels.group_selectors({label: examples.labels[name] for label, name in names.items()})
            return groups if all(len(group) <= PATH_CHARS_MAX for group in groups) else selectors

        return await self._run(steps)

    async def spaced_keys(self, scope: GroupScope, count: int) -> list[str]:
        """Return up to `count` ascending keys that begin similar shares of a scope. One key means a single group."""

        def sample(table: Table, now_ms: int) -> Steps[pa.Array]:
            names = [column.name for column in self._key_columns(table).values()]
            devices = yield from self._reader(table, now_ms, scope).devices(table, DeviceFilter({}, names))
            keys = keys_of([devices.labels[name] for name in names])
            sampled = keys.take(integer_array(np.arange(0, len(keys), len(keys) // SAMPLED_KEYS_MAX + 1))).unique()
            return sampled if len(sampled) > 1 else keys.unique()

        def spaced(samples: list[pa.Array]) -> list[str]:
            keys = pa.concat_arrays(samples).unique().sort()
            return [keys[index].as_py() for index in range(0, len(keys), max(1, -(-len(keys) // count)))]

        if not self.plan.key_columns:
            return []
        # The view can have groups whose devices are gone.
        samples = [await self._run(partial(sample, table)) for table in (self._binding.source, self._binding.table)]
        return await self._node.world.workers.run(spaced, samples, pool=Pool.LONG)

    async def _run[T](self, steps: Callable[[int], Steps[T]]) -> T:
        return await run_steps(self._executor, self._call(), steps)
