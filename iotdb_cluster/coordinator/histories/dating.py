"""Computes and stores the entries that one write adds to a history. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from datetime import UTC
from functools import partial
from itertools import islice, repeat

import numpy as np

from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.blocks import Devices, Tablet
from iotdb_cluster.common.columns import Array, BoolArray, Column, Int64Array, pick
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.coordinator.access.loads import RecordedLoad
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.table_queries.reader import ClusterTableReader
from iotdb_cluster.coordinator.tables.attributes import AttributeValues, AttributeWriter
from iotdb_cluster.coordinator.views.job_io import FETCH_ROWS, run_steps, store_differences
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.dialects.write_outcomes import most_severe
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.differences import RowDifferences
from iotdb_cluster.tables.arrays import to_arrow
from iotdb_cluster.tables.catalog import AHEAD_MS, Table
from iotdb_cluster.tables.histories.carried import CarriedAttributes
from iotdb_cluster.tables.histories.entries import (
    NewEntries,
    StoredState,
    WrittenValues,
    as_entries,
    is_set,
    presents_of,
)
from iotdb_cluster.tables.histories.expiry import RANGES_MAX
from iotdb_cluster.tables.histories.marks import UNCHECKED, checked_mark
from iotdb_cluster.tables.histories.reads import edge_times, following_rows, read_history, stored_among
from iotdb_cluster.tables.histories.timelines import NO_ENTRIES, NO_VALUE, Timeline
from iotdb_cluster.tables.layout import history_mark_key, moved_paths
from iotdb_cluster.tables.rows import stored_shape
from iotdb_cluster.tables.scans.devices import named_devices
from iotdb_cluster.tables.writes.deletes import device_pattern
from iotdb_cluster.tables.writes.table_mapping import row_markers

type Written = dict[int, WrittenValues]  # by attribute id


async def delete_entries(
    services: RefreshServices, source: Table, history: Table, ranges: Mapping[tuple[int, int], Collection[str]]
) -> None:
    """Delete the rows that some devices of a table have in its history, by time range."""
    roots = source.storage_path, history.storage_path
    deletes = {times: list(map(device_pattern, moved_paths(paths, *roots))) for times, paths in ranges.items()}
    await store_differences(services, history, RowDifferences([], deletes, np.empty(0, np.int64)))


class Dating:
    """One write of some devices, whose `stored` attributes are in the order of their paths. Raises CallerError.

    The marks are written first, and then the entries. An alert thus never sees a row without its entry, and whatever
    interrupts the write makes the device's next one read the history.
    """

    has_news = True

    def __init__(
        self,
        services: RefreshServices,
        attributes: AttributeWriter,
        table: Table,
        stored: dict[str, dict[str, str]],
        load: RecordedLoad | None,
    ) -> None:
        self._services = services
        self._node = node = services.node
        self._attributes = attributes
        self._table = table
        if (history := node.meta.state.tables.history_of(table)) is None:
            raise CallerError(Status.STORAGE_GROUP_NOT_READY, "the table's history was just dropped: try again")
        self._history = history
        self._stored = stored
        self._paths = list(stored)
        self._load = load
        now_ms = node.world.clock.wall_ms()
        self._now = from_ms(now_ms, node.settings.timestamp_precision)
        self._horizon = from_ms(now_ms + AHEAD_MS, node.settings.timestamp_precision)
        self._visible_from = max(INT64_MIN, node.valid_from(now_ms, table.ttl_ms))
        self._states: dict[int, tuple[StoredState, Timeline]] = {}  # with the stored rows that follow the written ones
        self._rewritten: dict[int, Timeline] = {}  # the written rows that were stored before, and keep their values
        self._existing = NO_ENTRIES  # the history's rows that were read
        self._early: dict[int, NewEntries] = {}  # those that were written before the rows
        self._written: Callable[[BoolArray | None], Written] = lambda _: {}
        self._has_deferred = False

    async def _work[*Args, T](self, function: Callable[[*Args], T], *arguments: *Args) -> T:
        return await self._node.world.workers.run(function, *arguments, pool=Pool.SHORT)

    def _values(self, key: str) -> Array:
        return np.array([attributes.get(key) for attributes in self._stored.values()], object)

    # --- the kinds of writes ------------------------------------------------------------------------------------------

    async def before_values(self, values: AttributeValues, deadline: Deadline) -> None:
        """Write the entries for new values, in which None removes an attribute."""

        def written() -> Written:
            lasts = {
                key: [(own[path] or NO_VALUE) if path in own else None for path in self._paths]
                for key, own in values.items()
            }
            return {int(key): WrittenValues(NO_ENTRIES, np.array(last, object)) for key, last in lasts.items()}

        await self._prepare(await self._work(written), deadline, defers=False)

    async def before_rows(
        self, carried: CarriedAttributes, doubtful: Mapping[str, set[str]], deadline: Deadline, *, replaces: bool
    ) -> None:
        """Write the entries for the rows of the `doubtful` devices, which are given by key."""
        self._written = partial(self._carried_values, carried, doubtful, replaces)
        await self._prepare(await self._work(self._written, None), deadline, defers=True)

    def _carried_values(
        self, carried: CarriedAttributes, doubtful: Mapping[str, set[str]], replaces: bool, among: BoolArray | None
    ) -> Written:
        written = {}
        for key, devices in doubtful.items():
            own = {path: number for number, path in enumerate(self._paths) if path in devices}
            numbers = np.fromiter(map(own.get, carried.names, repeat(-1)), np.int64)[carried.numbers]
            rows = carried.rows_with(key, numbers >= 0 if among is None else among & (numbers >= 0))
            texts = np.array(to_arrow(carried.columns[key][rows], ClientType.STRING).to_pylist(), object)
            last = Timeline.of(numbers[rows], np.zeros(len(rows), np.int64), texts).values_at(
                np.arange(len(self._paths)), 0
            )
            if not replaces:
                last = np.where(is_set(last) & is_set(current := self._values(key)), current, last)
            timeline = Timeline.of(numbers[rows], carried.times[rows].astype(np.int64), texts)
            written[int(key)] = WrittenValues(timeline[timeline.times >= self._visible_from], last)
        return written

    async def after_rows(self, stored: BoolArray, deadline: Deadline) -> None:
        """Add the entries of new devices, and take back those of the rows that are not `stored`."""
        if stored.all() and not self._has_deferred:
            return
        entries, surplus = await self._work(self._corrections, stored)
        marks: AttributeValues = {
            history_mark_key(number): dict.fromkeys(pick(self._paths, np.unique(own.changes.devices)), UNCHECKED)
            for number, own in entries.items()
        }
        await self._store(marks, entries, deadline)
        await delete_entries(self._services, self._table, self._history, surplus)

    def _corrections(self, stored: BoolArray) -> tuple[dict[int, NewEntries], dict[tuple[int, int], list[str]]]:
        """Return the entries that make the history what the stored rows need, and the rows that it can do without."""
        corrections, needed, early_rows = {}, self._existing, NO_ENTRIES
        for number, written in self._written(stored).items():
            (state, following), early = self._states[number], self._early[number]
            origins, changes = state.new_entries(self._without_rewritten(number, written), following)
            known = state.history | early.origins
            origins = origins[~known.has_times_of(origins)]
            mistaken = early.changes[~changes.has_times_of(early.changes)]
            values = as_entries((known | origins | changes).values_at(mistaken.devices, mistaken.times))
            corrections[number] = NewEntries(origins, changes | Timeline(mistaken.devices, mistaken.times, values))
            needed, early_rows = needed | early.origins | origins | changes, early_rows | mistaken
        surplus: dict[tuple[int, int], list[str]] = {}
        rows = early_rows[~needed.has_times_of(early_rows)]
        for device, time in zip(rows.devices.tolist(), rows.times.tolist(), strict=True):
            surplus.setdefault((time, time), []).append(self._paths[device])
        return corrections, dict(islice(surplus.items(), RANGES_MAX))  # the others only repeat a value

    # --- reading and planning -----------------------------------------------------------------------------------------

    async def _prepare(self, written: Written, deadline: Deadline, *, defers: bool) -> None:
        """Write the first entries. If it `defers`, those of new devices wait, because their rows may be refused."""
        node, text = self._node, f"date the attributes of {self._table.full_name}"
        session = Session(0, node.meta.state.auth.administrator, "Z", text, CURRENT_DIALECT, tables=True)
        call = StatementCall(
            session, text, UTC, FETCH_ROWS, max(1, int(deadline.left_ms)), self._services.next_query_id()
        )
        try:
            await run_steps(
                self._services.executor,
                call,
                lambda now_ms: self._read(ClusterTableReader(node, session, now_ms), written),
            )
        except (
            CallerError
        ) as error:  # no error of this query is the fault of the rows, so their sender must repeat them
            text = f"cannot read the history of the attributes ({error.message}): try again"
            raise CallerError(Status.STORAGE_GROUP_NOT_READY, text) from None
        marks, entries = await self._work(self._plan, written, defers)
        await self._store(marks, entries, deadline)

    def _read(self, reader: ClusterTableReader, written: Written) -> Steps[None]:
        low = min(int(own.rows.times.min(initial=self._now)) for own in written.values())
        times = max(low, INT64_MIN + 1) - 1, INT64_MAX
        history = yield from read_history(reader, self._history, self._table, self._paths, times)
        self._existing = NO_ENTRIES
        for timeline in history.timelines.values():
            self._existing |= timeline
        devices = yield from named_devices(self._table, self._paths)
        last_times = yield from edge_times(reader, devices, self._now, self._horizon, "last")
        for number, own in written.items():
            timeline = history.timeline(number)
            presents = presents_of(timeline, own.rows, last_times, self._now, self._horizon)
            state = StoredState(timeline, self._values(str(number)), presents, self._visible_from)
            rows, shortest = state.differing_rows(own), self._horizon - self._now
            # A query or an export gives each stored row the latest value, which says nothing about its time.
            rewritten = rows[is_set(state.current)[rows.devices]]
            self._rewritten[number] = yield from stored_among(reader, devices, rewritten, self._horizon, shortest)
            own = written[number] = self._without_rewritten(number, own)
            rows = state.differing_rows(own)
            self._states[number] = state, (yield from following_rows(reader, devices, rows, self._horizon, shortest))

    def _without_rewritten(self, number: int, written: WrittenValues) -> WrittenValues:
        return written._replace(rows=written.rows[~self._rewritten[number].has_times_of(written.rows)])

    def _plan(self, written: Written, defers: bool) -> tuple[AttributeValues, dict[int, NewEntries]]:
        """Return the marks that change, and the entries to write before the rows."""
        marks: AttributeValues = {}
        entries = {}
        for number, own in written.items():
            (state, following), key = self._states[number], history_mark_key(number)
            origins, changes = state.new_entries(own, following)
            old = self._values(key)
            new, confirmed = _marks(state, own.last, np.union1d(origins.devices, changes.devices), old)
            is_early = is_set(state.current) | is_set(old) | (not defers)
            is_early[state.history.devices] = True
            self._has_deferred |= not is_early[changes.devices].all()
            self._early[number] = early = NewEntries(*(part[is_early[part.devices]] for part in (origins, changes)))
            differing = np.flatnonzero(is_early & (new != old))
            marks[key] = dict(zip(pick(self._paths, differing), new[differing].tolist(), strict=True))
            # An undo keeps a value that rows have repeated since its statement, so it must keep the entry too.
            entries[number] = early._replace(changes=early.changes | confirmed) if len(own.rows) else early
        return marks, entries

    # --- writing ------------------------------------------------------------------------------------------------------

    async def _store(self, marks: AttributeValues, entries: dict[int, NewEntries], deadline: Deadline) -> None:
        writes = self._services.writes
        await self._attributes.store(self._services.catalog.table_storage(self._table.storage_path), marks, deadline)
        # Later entries depend on an origin, so no undo removes it.
        for part, service in enumerate((writes, writes if self._load is None else writes.recording(self._load))):
            if tablets := await self._work(self._tablets, {number: own[part] for number, own in entries.items()}):
                failures = await service.write_table_rows(tablets, deadline, compared=False)
                if error := most_severe(failure.error for failure in failures):
                    raise error

    def _tablets(self, entries: Mapping[int, Timeline]) -> list[Tablet]:
        tablets = []
        for field in self._history.fields:
            if len(own := entries.get(field.id, NO_ENTRIES)):
                used, numbers = np.unique(own.devices, return_inverse=True)
                names = moved_paths(pick(self._paths, used), self._table.storage_path, self._history.storage_path)
                columns = [Column.of(DataType.TEXT, own.values.tolist()), row_markers(len(own))]
                tablets.append(
                    Tablet(Devices(names, numbers.astype(np.int32)), stored_shape([field]), own.times, columns)
                )
        return tablets


def _marks(state: StoredState, last: Array, changed: Int64Array, old: Array) -> tuple[Array, Timeline]:
    """Return the new mark of each device, and the entries that have just been found to have the `last` values."""
    new = np.where(is_set(last), np.array(None), old)
    found = state.history.latest(np.arange(len(last)), state.presents)
    found[changed] = -1
    checked = state.history[found[(found >= 0) & is_set(last)]]
    new[checked.devices] = list(map(checked_mark, checked.times.tolist(), checked.values))
    new[changed] = UNCHECKED
    return new, checked[(checked.times > 0) & (new != old)[checked.devices]]
