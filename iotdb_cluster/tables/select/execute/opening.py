"""Opens the scans of a query and reads their first rows, in an order in which small ones can narrow large ones."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

import pyarrow as pa

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, MIB
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.tables.fragments import FragmentDeclinedError
from iotdb_cluster.tables.select.execute.concurrency import concurrently, interleave
from iotdb_cluster.tables.select.execute.engine import EngineConnection
from iotdb_cluster.tables.select.execute.footprint import Footprint
from iotdb_cluster.tables.select.execute.inputs import ClusterRead, OpenInput, Reads, SparseWindowsError
from iotdb_cluster.tables.select.expressions.times import Calendar
from iotdb_cluster.tables.select.expressions.types import INSTANTS, TIMESTAMP
from iotdb_cluster.tables.select.plan.probes import PROBED_VALUES_MAX, Probe
from iotdb_cluster.tables.select.plan.scans import NearestRows, ScanPlan
from iotdb_cluster.tables.select.planner import Translation

PROBED_LABEL_BYTES_MAX = MIB  # longer values do not narrow a scan


class DeclinedScansError(Exception):
    """The data groups declined to aggregate the rows of the scans `names`."""

    def __init__(self, names: frozenset[str]) -> None:
        super().__init__(names)
        self.names = names


class InputOpener:
    """Opens the inputs of one attempt to run a query. `open_scan` opens a scan, and `bytes_max` limits its read-ahead.

    A probe runs only over inputs that were read ahead completely. The query later gets the same batches, so rows that
    arrive in between cannot make the two disagree.
    """

    def __init__(
        self,
        query: Translation,
        scans: Sequence[ScanPlan],
        connection: EngineConnection,
        open_scan: Callable[[ScanPlan], Reads[OpenInput]],
        bytes_max: float,
    ) -> None:
        self._query = query
        self._plans = {scan.name: scan for scan in scans}
        self._connection = connection
        self._open_scan = open_scan
        self._bytes_max = bytes_max
        self._inputs: dict[str, OpenInput] = {}
        self._probes = list(query.probes)  # those that have not run

    def open(self) -> Reads[dict[str, OpenInput]]:
        """Return the input of each scan. Raises SparseWindowsError, DeclinedScansError and CallerError."""
        try:
            while names := self._next_scans():
                yield from self._read(names)
        except (DeclinedScansError, SparseWindowsError):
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
        return [*reopened, *(name for name in unopened if name not in waiting)] or unopened

    def _run(self, probe: Probe) -> bool:
        """Narrow the plan of a probe's target, and return whether the probe had a result with which to do so."""
        inputs = {name: self._inputs[name] for name in sorted(probe.inputs)}
        footprint = Footprint(self._query, inputs)
        sources = {name: opened.as_input(None) for name, opened in inputs.items()}
        result = self._connection.try_table(self._query.probes[probe], sources)
        footprint.release()
        plan = self._plans[probe.target]
        if result is None or len(result) > PROBED_VALUES_MAX or result.nbytes > PROBED_LABEL_BYTES_MAX:
            return False
        if probe.finds_nearest:
            plan = _with_lookups(plan, probe, result, self._query.calendar)
        elif probe.type in INSTANTS:
            plan = _within_times(plan, probe, result, self._query.calendar)
        else:
            plan = replace(plan, choices=dict(plan.choices))  # the original belongs to a cached translation
            plan.choose(probe.column, frozenset(result[0].to_pylist()))
        self._plans[probe.target] = plan
        return True

    def _read(self, names: Sequence[str]) -> Reads[None]:
        """Open scans and read ahead. An earlier input of a scan stays if the new one would read the same rows."""
        unread = []
        stored = [name for name in names if self._plans[name].is_stored]
        inputs = yield from interleave([self._open_scan(self._plans[name]) for name in stored], _combine_reads)
        by_name = dict(zip(stored, inputs, strict=True))
        for name in names:
            opened = by_name.get(name) or (yield from self._open_scan(self._plans[name]))
            if (earlier := self._inputs.get(name)) is not None:
                if _extent(opened) == _extent(earlier):
                    continue
                opened.rows += earlier.rows
                earlier.discard()
            self._inputs[name] = opened
            unread.append(opened)
        accepted = yield ClusterRead(concurrently([_read_ahead(opened, self._bytes_max) for opened in unread]))
        if declined := [opened.plan.name for opened, is_read in zip(unread, accepted, strict=True) if not is_read]:
            raise DeclinedScansError(frozenset(declined))


def _combine_reads(reads: Sequence[ClusterRead]) -> ClusterRead:
    return ClusterRead(concurrently([read.steps for read in reads]))


def _extent(opened: OpenInput) -> tuple[int, int, int, NearestRows | None]:
    return opened.devices, opened.plan.low, opened.plan.high, opened.plan.nearest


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


def _with_lookups(plan: ScanPlan, probe: Probe, result: pa.Table, calendar: Calendar) -> ScanPlan:
    """Narrow a scan to the rows that are nearest to the times of a probe."""
    if not len(result):
        return plan.within(1, 0)
    newest = probe.symbol[0] == "<"
    # Each comparison divides the stored times after the greatest that is at most, or less than, the probed time.
    below = 1 if probe.symbol in ("<", ">=") else 0
    lasts = [time - below for time in result[0].to_pylist()]
    lasts = lasts if probe.type is TIMESTAMP else [calendar.units_of(micros) for micros in lasts]
    times = sorted({max(INT64_MIN, min(last if newest else last + 1, INT64_MAX)) for last in lasts})
    plan = plan.within(INT64_MIN, times[-1]) if newest else plan.within(times[0], INT64_MAX)
    return replace(plan, nearest=NearestRows(times, newest, are_all=result[1][0].as_py() == len(result)))


def _stored_time(micros: int, calendar: Calendar) -> int:
    return max(INT64_MIN, min(calendar.units_of(micros), INT64_MAX))


def _read_ahead(opened: OpenInput, bytes_max: float) -> Steps[bool]:
    """Read the first batches of an input. Return False if it was declined."""
    try:
        yield from opened.read_ahead(bytes_max)
    except FragmentDeclinedError:
        return False
    return True
