"""Decides which frozen windows and groups of one view an undo computes again. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial, reduce
from operator import or_
from typing import NamedTuple

from iotdb_cluster.cluster.maintenance import ViewLineage
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.cutoffs import Cutoffs
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_ranges import ALL_TIME, Intervals, intersect, subtract, unite
from iotdb_cluster.coordinator.tables.view_binding import current_derived_table
from iotdb_cluster.coordinator.views.earlier_cutoffs import ViewCutoffs, cutoffs_at, present_moment
from iotdb_cluster.coordinator.views.thawing import ThawingWriter
from iotdb_cluster.meta.freezing_history import Moment
from iotdb_cluster.meta.undo_order import LaterStatement, later_changes
from iotdb_cluster.meta.undo_records import Reverted, UndoRecord
from iotdb_cluster.meta.undo_selections import Effect, Selection
from iotdb_cluster.meta.undo_views import device_selectors
from iotdb_cluster.runtime.turns import TurnBudget
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.scopes import EVERYTHING, NOTHING, GroupScope, LabelChoice

STATEMENTS_PER_TURN = 20


class _Cells(NamedTuple):
    """Some groups of a view at some times."""

    times: Intervals
    groups: LabelChoice


class _Obstacle(NamedTuple):
    """The windows that were frozen when a later statement changed their rows. They must ignore that change."""

    statement: LaterStatement
    cells: _Cells


def _reaches_expired_rows(selection: Selection) -> bool:
    """Return whether a statement can change what a TTL hides. Conditions on values select only visible rows."""
    is_unknown = selection.effect is Effect.OTHER and selection.columns is None
    return selection.effect.deletes_all or selection.effect is Effect.SETS_ATTRIBUTES or is_unknown


def _divided(windows: Intervals, obstacles: Sequence[_Obstacle]) -> list[_Cells]:
    """Divide windows into those that must spare the same groups."""
    by_times: dict[Intervals, LabelChoice] = {}
    for _, (times, groups) in obstacles:
        by_times[times] = by_times.get(times, NOTHING) | groups
    pieces = [_Cells(windows, NOTHING)]
    for times, groups in by_times.items():
        inside = [_Cells(intersect([piece.times, times]), piece.groups | groups) for piece in pieces]
        outside = [_Cells(subtract(piece.times, times), piece.groups) for piece in pieces]
        pieces = [piece for piece in inside + outside if piece.times]
    return pieces


class UndoneWindows:
    """The frozen windows of one view that an undo concerns: those of `selections`, or for a drop all."""

    def __init__(
        self,
        node: NodeContext,
        writer: ThawingWriter,
        lineage: ViewLineage,
        record: UndoRecord,
        selections: Sequence[Selection] | None,
    ) -> None:
        self._node = node
        self._run = partial(node.world.workers.run, pool=Pool.LONG)
        self._writer = writer
        self._windows = writer.windows
        self._lineage = lineage
        self._record = record
        self._selections = selections
        # A view that a drop has only stopped has kept its rows.
        self._has_lost_rows = selections is not None or (
            isinstance(record.subject, Reverted) and record.subject.is_tree
        )

    def _cutoffs(self, moment: Moment) -> ViewCutoffs:
        view = self._node.meta.state.tables.current(self._lineage.view)
        return cutoffs_at(self._node, view, self._lineage.sources, moment)

    def _cells(self, selections: Sequence[Selection]) -> _Cells:
        """Return the windows and groups that changes of these rows affect, apart from the next step of a counter."""
        binding, labels = self._writer.binding, self._writer.reads.labels
        used_ids, lookback = dict(binding.derivation.source_columns).values(), binding.derivation.lookback
        times, groups = list[Intervals](), [NOTHING]
        for item in selections:
            if item.database_id not in binding.databases:
                if reached := self._lineage.reached_times([item]):
                    times.append(((reached[0][0], INT64_MAX),))  # a view below may have counters
                    groups.append(EVERYTHING)
            elif not (
                item.effect in (Effect.SETS_FIELDS, Effect.SETS_ATTRIBUTES)
                and item.columns
                and set(item.columns).isdisjoint(used_ids)
            ):
                times.append(((max(INT64_MIN, item.low - lookback), min(INT64_MAX, item.high + lookback)),))
                groups.append(labels.groups(device_selectors(item)))
        return _Cells(self._windows.covering(unite(times)), reduce(or_, groups))

    def _time_of(self, later: LaterStatement) -> int:
        """Return when a statement ran, or a later time if that is no longer known."""
        log, now_ms = self._node.meta.state.undo, self._node.clock.wall_ms()
        record = log.by_id(later.undo) or log.endings.numbered(later.number)
        record = record or next((other for other in log.all() if other.id > later.undo), None)
        return now_ms if record is None else record.origin.started_ms(now_ms)

    async def _obstacles(self, first: Cutoffs) -> list[_Obstacle]:
        """Return the later statements that have changed rows of windows which had frozen since the cutoffs `first`."""
        scope = list(map(Selection, self._lineage.reaches))
        candidates, turn = [], TurnBudget(STATEMENTS_PER_TURN)
        for later in list(later_changes(self._node.meta.state.undo, self._record.id, scope)):
            await turn.spend()
            cutoffs = self._cutoffs(Moment(later.undo, self._time_of(later)))
            for item in later.selections:
                is_direct = item.database_id in self._writer.binding.databases
                starts = first.until(cutoffs.all if is_direct and _reaches_expired_rows(item) else cutoffs.stored)
                if starts and not item.effect.writes_rows:  # such rows are like any late ones
                    candidates.append((later, item, starts))

        def obstacles() -> Iterator[_Obstacle]:
            for later, item, starts in candidates:
                times, groups = self._cells([item])
                if times := intersect([times, self._windows.starting_in(starts)]):
                    yield _Obstacle(later, _Cells(times, groups))

        return await self._run(lambda: list(obstacles()))

    async def _changed(self) -> _Cells:
        if self._selections is None:
            return _Cells((self._windows.domain,), EVERYTHING)
        return await self._run(self._cells, self._selections)

    async def _frozen_since(self, first: Cutoffs) -> Intervals:
        return await self._run(self._windows.starting_in, first.until(self._cutoffs(present_moment(self._node)).all))

    async def newest_obstacle(self) -> int:
        """Return the number of the last statement that can be undone and would cause a gap, or 0."""
        first = self._cutoffs(self._writer.moment).all
        changed = await self._changed()
        windows = intersect([changed.times, await self._frozen_since(first)])
        obstacles = await self._obstacles(first) if windows and self._has_lost_rows else []
        numbers = (
            later.number
            for later, (times, groups) in obstacles
            if not later.is_final and intersect([times, windows]) and groups.may_meet(changed.groups)
        )
        return await self._run(lambda: max(numbers, default=0))

    async def _with_next_readings(self, changed: _Cells, first: int) -> Intervals:
        """Return the changed windows from `first` on, and those whose counters continue from them."""
        times = intersect([changed.times, ((first, INT64_MAX),)])
        if not times or self._writer.reads.plan.counters is None:
            return times
        following = await self._writer.reads.dependent_times(times, GroupScope(changed.groups))
        return unite([times, await self._run(self._windows.covering, following)])

    async def thaw(self, earlier_gaps: Intervals) -> tuple[Intervals, Intervals]:
        """Compute the windows. Return those that may stay wrong, and those that are wrongly listed as gaps."""
        node, writer = self._node, self._writer
        await writer.confirm_binding()
        first = self._cutoffs(writer.moment).all
        changed, frozen = await self._changed(), await self._frozen_since(first)
        windows = intersect([await self._with_next_readings(changed, writer.first_unfrozen()), frozen])
        obstacles = await self._obstacles(first) if windows else []
        # Any group may be stale in a gap, such as one that an earlier attempt has caused.
        stale = intersect([windows, await self._run(self._windows.covering, earlier_gaps)])
        stopped_at = self._windows.bounds(from_ms(writer.moment.time_ms, node.settings.timestamp_precision))[0]
        wrong = ALL_TIME if self._has_lost_rows else unite([stale, ((stopped_at, INT64_MAX),)])
        gaps = unite(
            [
                await self._compute(_Cells(subtract(windows, stale), changed.groups), obstacles, wrong),
                await self._compute(_Cells(stale, EVERYTHING), obstacles, wrong),
            ]
        )
        # The first unfrozen steps of counters begin at the last frozen readings, which have just changed.
        following = await self._with_next_readings(_Cells(windows, changed.groups), INT64_MIN)
        await self._compute(_Cells(subtract(following, frozen), changed.groups), (), ())

        corrected = unite([windows, await self._false_gaps(changed.times, earlier_gaps)])
        return gaps, subtract(intersect([self._missed(), corrected]), gaps)

    def _missed(self) -> Intervals:
        return current_derived_table(self._node.meta.state, self._lineage.view.database, self._lineage.view.id)[
            1
        ].missed

    async def _false_gaps(self, changed: Intervals, earlier_gaps: Intervals) -> Intervals:
        """Return the gaps that only the statement or its undo has caused, in windows that were frozen before both."""
        if not self._has_lost_rows or (end := self._writer.frozen_before()) == INT64_MIN:
            return ()
        listed = intersect([self._missed(), changed, ((INT64_MIN, end - 1),)])
        # The trackers take restored rows for late ones. An earlier gap can have other causes, so it is tested.
        # So can any gap of a view with joins, because one fact that was written meanwhile reaches many windows.
        others = ALL_TIME if self._writer.reads.plan.joined else earlier_gaps
        doubtful = await self._run(self._windows.covering, intersect([listed, others]))
        return unite([subtract(listed, doubtful), await self._writer.equal_windows(doubtful)])

    async def _compute(self, cells: _Cells, obstacles: Sequence[_Obstacle], wrong: Intervals) -> Intervals:
        """Compute cells apart from those of the obstacles. Return the `wrong` windows that this has left incomplete."""
        gaps = []
        meeting = await self._run(lambda: [item for item in obstacles if item.cells.groups.may_meet(cells.groups)])
        for windows, spared in await self._run(_divided, cells.times, meeting) if cells.times and cells.groups else ():
            if not spared.is_all and (result := await self._writer.thaw(windows, cells.groups, spared)).failed:
                gaps.append(subtract(windows, result.refreshed))
            if spared:
                gaps.append(intersect([windows, wrong]))
        return unite(gaps)
