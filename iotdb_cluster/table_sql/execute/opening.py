"""Opens the scans of a query and reads their first rows, in an order in which small ones can narrow large ones.

Scans that can be opened together advance side by side, so that their requests share round trips.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import pyarrow as pa

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, MIB
from iotdb_cluster.common.time_units import SECOND_US
from iotdb_cluster.query.requests import Concurrent, Steps
from iotdb_cluster.table_sql.execute import versions
from iotdb_cluster.table_sql.execute.engine import EngineConnection
from iotdb_cluster.table_sql.execute.footprint import Footprint
from iotdb_cluster.table_sql.execute.inputs import ClusterRead, DeclinedScansError, OpenInput, Reads, SparseWindowsError
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.types import INSTANTS, TIMESTAMP, Type
from iotdb_cluster.table_sql.plan.query import Lookup, Probe, WindowEnd
from iotdb_cluster.table_sql.plan.scans import AllRows, EndRows, EventWindows, LatestValues, NearestRows, ScanPlan
from iotdb_cluster.table_sql.planner import Translation
from iotdb_cluster.tables.scans.fragments import FragmentDeclinedError

PROBED_LABEL_BYTES_MAX = MIB  # longer values do not narrow a scan
LATEST_READ_AHEAD_FACTOR = 8  # for the latest values that a probe reads, which are one row for each device

CONCURRENT_SCANS_MAX = 16  # bounds the responses that arrive before their memory is reserved


class UnknownBoundError(Exception):
    """An exact probe has failed, or its input is too large, so the query itself must compare the times."""


@dataclass(eq=False)
class InputOpener:
    """Opens the inputs of one attempt to run a query. `open_scan` opens a scan, and `bytes_max` limits its read-ahead.

    A probe runs only over inputs that were read ahead completely. The query later gets the same batches, so rows that
    arrive in between cannot make the two disagree.
    """

    query: Translation
    scans: Sequence[ScanPlan]
    connection: EngineConnection
    open_scan: Callable[[ScanPlan], Reads[OpenInput]]
    bytes_max: float

    def __post_init__(self) -> None:
        self._plans = {scan.name: scan for scan in self.scans}
        self._inputs: dict[str, OpenInput] = {}
        self._probes = list(self.query.probes)  # those that have not run

    def open(self) -> Reads[dict[str, OpenInput]]:
        """Return the input of each scan. Raises CallerError, or an error that asks for a plan with less pushdown."""
        try:
            while names := self._next_scans():
                yield from self._read(names)
            versions.check_versions(self._inputs)
        except DeclinedScansError, SparseWindowsError, UnknownBoundError:
            for opened in self._inputs.values():
                opened.discard()
            raise
        return {name: self._inputs[name] for name in self._plans}

    def _next_scans(self) -> list[str]:
        """Run the probes that can run. Return the scans to open next: narrowed ones, and those that wait for none."""
        complete = {name for name, opened in self._inputs.items() if opened.is_complete}
        ready = [probe for probe in self._probes if probe.inputs <= complete and probe.target not in complete]
        ready = [probe for probe in ready if probe.is_awaited or probe.target in self._inputs]
        self._probes = [probe for probe in self._probes if probe not in ready]
        narrowed = {probe.target for probe in ready if self._run(probe)}
        unopened = [name for name in self._plans if name not in self._inputs]
        waiting = {probe.target for probe in self._probes if probe.is_awaited and not probe.inputs.isdisjoint(unopened)}
        reopened = [name for name in self._inputs if name in narrowed]
        unbounded = {probe.target for probe in self._probes if probe.is_exact}
        allowed = [name for name in unopened if name not in unbounded]
        if unbounded and not (allowed or reopened):
            raise UnknownBoundError
        return [*reopened, *(name for name in allowed if name not in waiting)] or allowed

    def _run(self, probe: Probe) -> bool:
        """Narrow the plan of a probe's target, and return whether the probe had a result with which to do so."""
        plan = self._plans[probe.target]
        form = plan.form
        if probe.lookup is not None and (isinstance(form, NearestRows) or plan.events is not None):
            return False
        inputs = {name: self._inputs[name] for name in sorted(probe.inputs)}
        versions.check_versions(inputs)
        footprint = Footprint(self.query, inputs)
        sources = {name: opened.as_input(None) for name, opened in inputs.items()}
        result = self.connection.try_table(self.query.probes[probe], sources)
        footprint.release()
        if result is None and probe.is_exact:
            raise UnknownBoundError
        if result is None or (probe.end is None and _is_long(probe, result)):
            return False
        if probe.end is not None:
            plan = _within_windows(plan, probe, probe.end, result, self.query.calendar)
        elif probe.is_exact:
            plan = _within_bound(plan, probe, result, self.query.calendar)
        elif probe.lookup is not None and isinstance(form, AllRows):
            plan = _with_lookups(plan, form, probe, probe.lookup, result, self.query.calendar)
        elif probe.type in INSTANTS:
            plan = _within_times(plan, probe, result, self.query.calendar)
        else:
            plan = replace(plan, choices=dict(plan.choices))  # the original belongs to a cached translation
            plan.choose(probe.column, frozenset(result[0].to_pylist()))
        self._plans[probe.target] = plan
        return True

    def _read(self, names: Sequence[str]) -> Reads[None]:
        """Open scans and read ahead. An earlier input of a scan stays if the new one would read the same rows."""
        unread = []
        stored = [name for name in names if self._plans[name].is_stored]
        inputs = yield from _interleave([self.open_scan(self._plans[name]) for name in stored], _combine_reads)
        by_name = dict(zip(stored, inputs, strict=True))
        for name in names:
            opened = by_name.get(name) or (yield from self.open_scan(self._plans[name]))
            if (earlier := self._inputs.get(name)) is not None:
                if _extent(opened) == _extent(earlier):
                    continue
                opened.rows += earlier.rows
                earlier.discard()
            self._inputs[name] = opened
            unread.append(opened)
        accepted = yield ClusterRead(
            _concurrently([_read_ahead(opened, self._bytes_of(opened.plan)) for opened in unread])
        )
        if declined := [opened.plan.name for opened, is_read in zip(unread, accepted, strict=True) if not is_read]:
            raise DeclinedScansError(frozenset(declined))

    def _bytes_of(self, plan: ScanPlan) -> float:
        """Return how much of a scan to read ahead."""
        if plan.expects_few_versions:
            return self.bytes_max * versions.READ_AHEAD_FACTOR
        is_probed = any(plan.name in probe.inputs for probe in self._probes)
        return self.bytes_max * (LATEST_READ_AHEAD_FACTOR if is_probed and isinstance(plan.form, LatestValues) else 1)


def _combine_reads(reads: Sequence[ClusterRead]) -> ClusterRead:
    return ClusterRead(_concurrently([read.steps for read in reads]))


def _extent(opened: OpenInput) -> tuple[int, int, int, NearestRows | EventWindows | None]:
    plan = opened.plan
    return opened.devices, plan.low, plan.high, plan.form if isinstance(plan.form, NearestRows) else plan.events


def _is_long(probe: Probe, result: pa.Table) -> bool:
    return bool(len(result) > probe.values_max or result.nbytes > PROBED_LABEL_BYTES_MAX)


def _within_times(plan: ScanPlan, probe: Probe, result: pa.Table, calendar: Calendar) -> ScanPlan:
    """Narrow a scan by the least and the greatest value of a probe."""
    least, greatest = (column[0].as_py() for column in result.columns)
    if least is None:
        return plan.within(1, 0)
    if probe.type is not TIMESTAMP:  # microseconds
        least = _stored_time(least, calendar)
        greatest = _stored_time(greatest + 1, calendar)
    return plan.within(
        INT64_MIN if probe.symbol[0] == "<" else least, INT64_MAX if probe.symbol[0] == ">" else greatest
    )


def _nearest_time(kind: Type, symbol: str, value: int, calendar: Calendar) -> int:
    """Return the stored time nearest to a probed value for which the inequality `time symbol value` holds."""
    # Each comparison divides the stored times after the greatest that is at most, or less than, the probed time.
    last = value - 1 if symbol in ("<", ">=") else value
    last = last if kind is TIMESTAMP else ((last + 1) * calendar.per_second - 1) // SECOND_US
    return last if symbol[0] == "<" else last + 1


def _within_bound(plan: ScanPlan, probe: Probe, result: pa.Table, calendar: Calendar) -> ScanPlan:
    """Narrow a scan to exactly the times that satisfy the comparison with a probe's only value."""
    if not len(result) or (value := result[0][0].as_py()) is None:
        return plan.within(1, 0)
    lower, upper = (">=", "<=") if probe.symbol == "=" else (probe.symbol, probe.symbol)
    low = _nearest_time(probe.type, lower, value, calendar) if lower[0] == ">" else INT64_MIN
    high = _nearest_time(probe.type, upper, value, calendar) if upper[0] == "<" else INT64_MAX
    return plan.within(1, 0) if low > INT64_MAX or high < INT64_MIN else plan.within(low, high)


def _within_windows(plan: ScanPlan, probe: Probe, end: WindowEnd, result: pa.Table, calendar: Calendar) -> ScanPlan:
    """Narrow a scan to the windows of a probe, or to their extent if they are too many."""
    if not len(result):
        return plan.within(1, 0)

    def span(first: int, last: int) -> tuple[int, int]:
        return _nearest_time(probe.type, probe.symbol, first, calendar), _nearest_time(
            end.type, end.symbol, last, calendar
        )

    starts, ends, *labels, least, greatest = result.columns
    low, high = span(least[0].as_py(), greatest[0].as_py())
    plan = plan.within(low, high) if low <= INT64_MAX and high >= INT64_MIN else plan.within(1, 0)
    if _is_long(probe, result) or not isinstance(plan.form, AllRows):
        return plan
    spans = list(map(span, starts.to_pylist(), ends.to_pylist()))
    return _with_events(
        plan, EventWindows(spans, [(key, values.to_pylist()) for key, values in zip(probe.keys, labels, strict=True)])
    )


def _with_events(plan: ScanPlan, events: EventWindows) -> ScanPlan:
    plan = plan.changed(events=events)
    for label, values in events.labels:
        plan.choose(label, frozenset(value for value in values if value is not None))
    return plan


def _with_lookups(
    plan: ScanPlan, rows: AllRows, probe: Probe, lookup: Lookup, result: pa.Table, calendar: Calendar
) -> ScanPlan:
    """Narrow a scan to the rows that are nearest to the times of a probe."""
    if not len(result):
        return plan.within(1, 0)
    is_equal = probe.symbol == "="
    symbol = "<=" if is_equal else probe.symbol
    newest = symbol[0] == "<"
    values, *others = (column.to_pylist() for column in result.columns)
    times = [max(INT64_MIN, min(_nearest_time(probe.type, symbol, value, calendar), INT64_MAX)) for value in values]
    plan = plan.within(times[0] if is_equal or not newest else INT64_MIN, times[-1] if newest else INT64_MAX)
    if plan.low >= plan.high:
        return plan
    are_all = bool(probe.keys) or others[0][0] == len(times)
    labels = list(zip(probe.keys, others, strict=False))
    if lookup.rows == 1:
        return replace(plan, form=NearestRows(rows, times, newest, are_all, labels, bool(lookup.field), is_equal))
    spans = [(INT64_MIN, time) if newest else (time, INT64_MAX) for time in times]
    events = EventWindows(spans, labels, EndRows(lookup.rows, newest, calendar.per_second))
    return _with_events(plan, events) if are_all else plan


def _stored_time(micros: int, calendar: Calendar) -> int:
    return max(INT64_MIN, min(calendar.units_of(micros), INT64_MAX))


def _read_ahead(opened: OpenInput, bytes_max: float) -> Steps[bool]:
    """Read the first batches of an input. Return False if it was declined."""
    try:
        yield from opened.read_ahead(bytes_max)
    except FragmentDeclinedError:
        return False
    return True


def _interleave[Q, T](
    generators: Sequence[Generator[Q, Any, T]], combine: Callable[[list[Q]], Q]
) -> Generator[Q, Any, list[T]]:
    """Run generators and return their results. `combine` makes one request whose response is a list of theirs."""
    if len(generators) == 1:
        return [(yield from generators[0])]
    results: dict[int, T] = {}
    for first in range(0, len(generators), CONCURRENT_SCANS_MAX):
        responses: dict[int, Any] = dict.fromkeys(range(len(generators))[first : first + CONCURRENT_SCANS_MAX])
        while responses:
            requests: dict[int, Q] = {}
            for index in list(responses):
                try:
                    requests[index] = generators[index].send(responses.pop(index))
                except StopIteration as stop:
                    results[index] = stop.value
            if requests:
                responses = dict(zip(requests, (yield combine(list(requests.values()))), strict=True))
    return [results[index] for index in range(len(generators))]


def _concurrently[T](reads: Sequence[Steps[T]]) -> Steps[list[T]]:
    """Run independent reads at the same time, and return their results."""
    return _interleave(reads, Concurrent)
