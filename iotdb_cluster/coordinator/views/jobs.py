"""Schedules the refreshes of all materialized views and alerts on the meta leader, and reports their state."""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Protocol

from msgspec import UNSET

from iotdb_cluster.cluster.transport import (
    AWAIT_REFRESH,
    DERIVED_TABLE_STATUS,
    AwaitRefresh,
    Deadline,
    DerivedTableStatus,
    RefreshFailure,
    RefreshOutcome,
    UnjudgedDevices,
)
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.coordinator.jobs.scheduler import RecurringJob, is_permanent
from iotdb_cluster.coordinator.jobs.time_shares import fair_share
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.tables.view_binding import (
    DerivedTableBinding,
    RefreshStopped,
    bind_derived_table,
    current_derived_table,
    is_filling,
)
from iotdb_cluster.coordinator.tables.view_gaps import gaps_of
from iotdb_cluster.coordinator.views.gaps import Interruption
from iotdb_cluster.coordinator.views.health import INCOMPLETE, STUCK, Defect, find_defect, frozen_suspects
from iotdb_cluster.coordinator.views.nesting import NestingAudit
from iotdb_cluster.coordinator.views.rests import Rest, ended_rests
from iotdb_cluster.coordinator.views.services import RefreshServices, RefreshSuperseded
from iotdb_cluster.coordinator.views.suspects import assess_view, needs_assessment
from iotdb_cluster.runtime.tasks import completes_within
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.changes import RecordRefresh

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.views.ranges import RefreshResult
    from iotdb_cluster.table_sql.views.windows import RollupWindows

logger = logging.getLogger(__name__)

PAUSE_MS_MIN, LAG_TARGET_MS = 5_000, 50_000
PAUSE_PER_DURATION = 1_000  # costly refreshes run less often, because each one rewrites the current window
TIME_SHARE = 1 / 3  # for all views together, and for all alerts, unless a client waits or windows would freeze
ALERT_PAUSE_MS_MAX = 20_000  # so that a message follows its reading within 30 s
ALERT_PAUSE_PER_DURATION = 20
SHARED_PERIODS_MS = (PAUSE_MS_MIN, 2 * PAUSE_MS_MIN, ALERT_PAUSE_MS_MAX)  # each divides the next
SOURCE_OFFSET_MS = 1_237  # per table id, so that the rounds of different sources begin at different times
RETRY_MS = 1_000
CURRENT_LAG_MS_MAX = 60_000
ROUND_MS_MIN = 200  # between the starts of refreshes that leave work
VIEWS_NAMED_MAX = 5  # in a warning
AWAIT_MS = 2_000  # longest wait within one `AWAIT_REFRESH` call
LATE_MS = 300_000  # after which an alert that has not evaluated the newest rows counts as failing
LATE = (
    "it has not evaluated the newest rows for five minutes: check the load of the cluster, and any view that it reads"
)
SOURCE_FAILS = "its source cannot be refreshed: see that materialized view"


class Refresher(Protocol):
    """Keeps a materialized view or an alert current, for as long as its binding stays the same."""

    binding: DerivedTableBinding

    @property
    def windows(self) -> RollupWindows | None:
        """The windows of a view. An alert has none."""

    @property
    def busy_ms(self) -> float:
        """The time that the last refresh has worked."""

    async def refresh(self, interruption: Interruption, /) -> RefreshResult: ...

    def close(self) -> None: ...


@dataclass(slots=True)
class RefreshProgress:
    """The leader's state of one view or alert. It reflects all changes before the wall-clock time `current_ms`.

    Refreshes are numbered as they begin. `finished` is the last one that ended, `completed` the last one that left
    nothing to do, and a client is waiting for one from `requested` on. `due_ms` is on the monotonic clock.
    `attempted_ms` is like `current_ms`, but also advances while some windows fail.
    """

    table: Table
    current_ms: int
    attempted_ms: int | None = None
    erased_before: int = INT64_MIN  # the view's stored cutoff at the last attempt that was not late
    was_stopped: bool = False
    due_ms: float = 0
    finished: int = 0
    completed: int = 0
    requested: int = 0
    awaited_ms: float = -math.inf  # when that client last asked
    prompted: int = 0  # the first refresh that begins after the last one of its source
    demand: float = 0  # the share of time that would keep it current
    rested_ms: float = 0  # when its last work is within its share
    is_taking_over: bool = True  # until this leader has refreshed a current window
    failure: RefreshFailure | None = None
    is_first_failure: bool = False  # the refresh before the failed one did not fail
    failing_since_ms: float = 0  # on the monotonic clock
    timely_ms: float = math.inf  # when an alert last evaluated the newest rows, on the monotonic clock
    unjudged: UnjudgedDevices | None = None
    filled_revision: int | None = None  # of the last query that was computed in full, from a filled source
    refresher: Refresher | None = None
    rest: Rest | None = None  # of an alert that is watched instead of refreshed
    counters: Counter[str] = field(default_factory=Counter)
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    def retire_refresher(self) -> None:
        if self.refresher is not None:
            self.refresher.close()
        self.refresher = None
        self.demand = 0


class DerivedTableJobs:
    """Provides the scheduler with one job per materialized view or alert. `progress` is by table id, on the leader.

    The components of alerts set `create_alert_refresher`, which is called on a worker.
    """

    create_alert_refresher: Callable[[DerivedTableBinding, Counter[str]], Refresher]

    def __init__(self, services: RefreshServices) -> None:
        self._services, self._node, self._clock = services, services.node, services.node.world.clock
        self.progress: dict[int, RefreshProgress] = {}
        self._begun = 0
        self._watch_due_ms = 0.0
        self._nesting = NestingAudit(services)
        services.scheduler.sources.append(self._jobs)
        self._node.calls.serve(AWAIT_REFRESH, self._await_refresh)
        self._node.calls.serve(DERIVED_TABLE_STATUS, self._serve_status)

    def _jobs(self) -> list[RecurringJob]:
        current, jobs, is_active = {}, [], self._services.scheduler.is_active
        for view in self._node.meta.state.tables.derived_tables():
            stale_since_ms = view.derivation.stale_since_ms if view.derivation else None
            progress = self.progress.get(view.id) or RefreshProgress(view, stale_since_ms or self._clock.wall_ms())
            current[view.id], progress.table = progress, view
            if progress.timely_ms == math.inf or not is_active:
                progress.timely_ms = self._clock.monotonic_ms()
            if progress.rest is not None and progress.requested <= progress.finished:
                continue
            if progress.failure is None and needs_assessment(view):  # it must not pass as current meanwhile
                progress.completed = 0
                progress.due_ms = 0
            run = partial(self._catch_up, progress)
            jobs.append(RecurringJob(("view", view.id), self._delay_ms(progress), run, title=_task_name(view)))
        previous, self.progress = self.progress, current if self._node.meta.leads else {}
        for view_id, progress in previous.items():
            if view_id not in self.progress:
                progress.retire_refresher()
        if len(jobs) < len(current):
            jobs.append(RecurringJob("resting alerts", self._watch_due_ms - self._clock.monotonic_ms(), self._watch))
        return jobs

    async def _watch(self) -> None:
        """Record that the resting alerts are current, and start a round of those whose rest has ended."""
        self._watch_due_ms, current_ms = self._clock.monotonic_ms() + PAUSE_MS_MIN, self._clock.wall_ms()
        resting = {progress.rest: progress for progress in self.progress.values() if progress.rest is not None}
        ended = await ended_rests(self._node, list(resting))
        for rest, progress in resting.items():
            if progress.rest is rest and rest in ended:
                progress.rest, progress.due_ms = None, 0
            elif progress.rest is rest:
                progress.current_ms = progress.attempted_ms = current_ms
                progress.timely_ms = self._clock.monotonic_ms()
        if ended:
            self._services.scheduler.start_due()

    def _delay_ms(self, progress: RefreshProgress) -> float:
        if progress.requested > progress.finished:
            return 0
        now_ms = self._clock.monotonic_ms()
        due_ms = now_ms if progress.prompted > progress.finished else progress.due_ms
        is_awaited = progress.requested > progress.completed and now_ms < progress.awaited_ms + 2 * AWAIT_MS
        return (due_ms if is_awaited else max(due_ms, progress.rested_ms)) - now_ms

    async def _catch_up(self, progress: RefreshProgress) -> None:
        while (
            self._services.scheduler.is_active
            and self.progress.get(progress.table.id) is progress
            and (delay_ms := self._delay_ms(progress)) <= ROUND_MS_MIN
        ):
            if delay_ms > 0:  # the scheduler would start the job again only at its next poll
                await asyncio.sleep(max(delay_ms, 1) / 1000)
                self._services.scheduler.start_due()  # which also renews `progress.table`
                continue
            number = self._begun = self._begun + 1
            failure = await self._attempt(progress, number)
            if failure is not None and failure != progress.failure and progress.table.id in self.progress:
                logger.warning(
                    "%s %s is not current: %s", progress.table.noun, progress.table.full_name, failure.message
                )
            if progress.failure is None:
                progress.failing_since_ms = self._clock.monotonic_ms()
            progress.is_first_failure = failure is not None and progress.failure is None
            progress.failure, progress.finished = failure, number
            await self._record(progress)
            progress.ended.set()
            progress.ended.clear()

    async def _attempt(self, progress: RefreshProgress, number: int) -> RefreshFailure | None:
        """Run one refresh and schedule the next. Return its failure, if any."""
        began_ms, upstream = self._clock.monotonic_ms(), self._upstream(progress)
        current_ms = min((other.current_ms for other in upstream), default=self._clock.wall_ms())
        progress.due_ms, progress.rest = began_ms + ROUND_MS_MIN, None
        source_ids = progress.table.source_ids
        has_whole_sources = not any(is_filling(self._node.meta.state, other.table) for other in upstream)
        try:
            refresher = await self._refresher(progress)
            began_ms = self._clock.monotonic_ms()  # loading the libraries is not a recurring cost
            result = await self._refresh_in_share(progress, refresher)
        except RefreshSuperseded:
            return None
        except CallerError as error:
            is_lasting = is_permanent(error)
            if isinstance(error, RefreshStopped):
                progress.retire_refresher()
            progress.was_stopped |= isinstance(error, RefreshStopped)
            progress.due_ms = self._clock.monotonic_ms() + (PAUSE_MS_MIN if is_lasting else RETRY_MS)
            return RefreshFailure(error.message, is_lasting, not isinstance(error, RefreshStopped))
        except Exception as error:
            tasks, name = self._node.tasks, _task_name(progress.table)
            tasks.record_failure(name, error)
            progress.due_ms = self._clock.monotonic_ms() + max(LAG_TARGET_MS, tasks.pause_ms(name))
            return RefreshFailure(f"internal error: {error!r}", is_lasting=True, may_quote_rows=True)
        progress.was_stopped = False
        if result.has_present:
            progress.unjudged = result.unjudged
            if all(self._clock.wall_ms() - (other.attempted_ms or current_ms) < LATE_MS for other in upstream):
                progress.timely_ms = self._clock.monotonic_ms()
        if result.is_complete:
            progress.attempted_ms = current_ms
            if self._clock.wall_ms() - current_ms < CURRENT_LAG_MS_MAX and progress.table.derivation:
                progress.erased_before = progress.table.derivation.expired.earliest
            now_ms = self._clock.monotonic_ms()
            progress.due_ms = now_ms + self._pause_ms(refresher, result, now_ms - began_ms)
            if progress.table.alert and not upstream:
                self._align(progress, now_ms)
        for downstream in self.progress.values():
            if progress.table.id in downstream.table.source_ids:  # otherwise the pauses along a chain would add up
                downstream.prompted = self._begun + 1
        if result.window_error is not None:
            return RefreshFailure(result.window_error.message, is_lasting=True, may_quote_rows=True)
        if result.is_complete:
            progress.completed, progress.current_ms = number, current_ms
            progress.rest = None if upstream else result.rest
            if has_whole_sources and refresher.binding.derivation.source_ids == source_ids:
                progress.filled_revision = refresher.binding.derivation.revision
        return None

    def _align(self, progress: RefreshProgress, now_ms: float) -> None:
        """Let the next round of an alert begin with those of the others on its source, so that they share work."""
        sources = [other.table.source_ids for other in self.progress.values() if other.table.alert]
        if sources.count(own := progress.table.source_ids) > 1:
            pause_ms = min(max(progress.due_ms, progress.rested_ms) - now_ms, ALERT_PAUSE_MS_MAX)
            period_ms = next(period_ms for period_ms in SHARED_PERIODS_MS if period_ms >= int(pause_ms))
            progress.due_ms = progress.rested_ms = (
                now_ms + period_ms - (now_ms + SOURCE_OFFSET_MS * min(own)) % period_ms
            )

    async def _refresh_in_share(self, progress: RefreshProgress, refresher: Refresher) -> RefreshResult:
        """Run a refresh, and let the view rest until the time of that work is within its share."""
        result = None
        try:
            result = await refresher.refresh(self._interruption(progress))
            return result
        finally:
            progress.demand = 1 if result is not None and not result.is_complete else refresher.busy_ms / LAG_TARGET_MS
            share = fair_share(TIME_SHARE, self._rival_demands(progress))
            charged_ms = refresher.busy_ms
            if progress.is_taking_over and result is not None and result.current_busy_ms is not None:
                progress.is_taking_over = False
                charged_ms -= result.current_busy_ms  # only this read begins at the start of the window
            rest_ms = min(charged_ms * (1 / share - 1), self._pause_ms_max(refresher))
            if result is None:  # it has probably waited for another node, and not worked
                rest_ms = min(rest_ms, refresher.busy_ms)
            progress.rested_ms = self._clock.monotonic_ms() + rest_ms

    def _rival_demands(self, progress: RefreshProgress) -> Iterator[float]:
        """Yield the demands of the other views, or of the other alerts.

        Alerts have a share of their own. They never rest for long, so a common one would be saved by the views alone.
        """
        for other in self.progress.values():
            if other is not progress and other.table.has_windows == progress.table.has_windows:
                yield other.demand

    def _interruption(self, progress: RefreshProgress) -> Interruption:
        since_ms = progress.current_ms if progress.attempted_ms is None else progress.attempted_ms
        is_late = self._clock.wall_ms() - since_ms >= CURRENT_LAG_MS_MAX
        return Interruption(
            progress.attempted_ms is None, progress.was_stopped, since_ms if is_late else None, progress.erased_before
        )

    def _upstream(self, progress: RefreshProgress) -> list[RefreshProgress]:
        """Return the progress of those sources of a view that are materialized views too."""
        return [self.progress[key] for key in sorted(progress.table.source_ids) if key in self.progress]

    def refreshed_windows(self, view_id: int) -> tuple[RollupWindows, int] | None:
        """Return the windows of a view, and the Unix time before which it has attempted all changes, if known."""
        progress = self.progress.get(view_id)
        windows = progress and progress.refresher and progress.refresher.windows
        return None if not (progress and windows) or progress.attempted_ms is None else (windows, progress.attempted_ms)

    async def _refresher(self, progress: RefreshProgress) -> Refresher:
        await self._node.meta.barrier(self._node.write_deadline())
        await assess_view(self._services, progress.table)
        binding = bind_derived_table(self._node.meta.state, progress.table)

        def create() -> Refresher:
            from iotdb_cluster.coordinator.views.refresher import ViewRefresher

            if binding.table.alert:
                return self.create_alert_refresher(binding, progress.counters)
            return ViewRefresher(self._services, binding, progress.counters)

        if progress.refresher is None or progress.refresher.binding != binding:
            progress.retire_refresher()
            await self._services.queries.load()
            progress.refresher = await self._node.world.workers.run(create, pool=Pool.LONG)
        return progress.refresher

    def _pause_ms(self, refresher: Refresher, result: RefreshResult, duration_ms: float) -> float:
        if refresher.windows is None:
            return min(max(PAUSE_MS_MIN, result.pause_ms, ALERT_PAUSE_PER_DURATION * duration_ms), ALERT_PAUSE_MS_MAX)
        pause_ms = max(PAUSE_MS_MIN, min(PAUSE_PER_DURATION * duration_ms, LAG_TARGET_MS - 2 * duration_ms))
        return min(pause_ms, self._pause_ms_max(refresher))

    def _pause_ms_max(self, refresher: Refresher) -> float:
        """Return the longest pause after which each window is still refreshed before a TTL freezes it."""
        if refresher.windows is None:
            return ALERT_PAUSE_MS_MAX
        reach = refresher.windows.length + refresher.binding.derivation.lookback
        window_ms = reach / PER_MS[self._node.settings.timestamp_precision]
        ttls_ms = {refresher.binding.ttl_ms, *refresher.binding.source_ttls.by_path.values()}
        margins_ms = [ttl_ms - window_ms for ttl_ms in ttls_ms if ttl_ms is not None and ttl_ms > window_ms]
        for item in refresher.binding.joined:
            needed_ms = window_ms + item.link.reach / PER_MS[self._node.settings.timestamp_precision]
            margins_ms += [item.ttl_ms - needed_ms] if item.ttl_ms is not None and item.ttl_ms > needed_ms else []
        return min([math.inf, *(max(ROUND_MS_MIN, margin_ms / 4) for margin_ms in margins_ms)])

    async def _record(self, progress: RefreshProgress) -> None:
        """Store in the catalog that a view is filled, and since when it is stale, so that both outlast this leader."""
        try:
            view, derivation = current_derived_table(self._node.meta.state, progress.table.database, progress.table.id)
            stale_since_ms = derivation.stale_since_ms
            if progress.failure is not None or progress.completed == progress.finished:
                stale_since_ms = progress.current_ms if progress.failure else None
            ends_fill = derivation.is_filling and progress.filled_revision == derivation.revision
            if (ends_fill or stale_since_ms != derivation.stale_since_ms) and self._services.scheduler.is_active:
                change = RecordRefresh(
                    view.database, view.id, stale_since_ms, derivation.revision if ends_fill else UNSET
                )
                await change_catalog(self._node, change, self._node.write_deadline())
        except CallerError as error:
            logger.info("cannot record the state of %s: %s", progress.table.full_name, error.message)

    # --- requests of other nodes --------------------------------------------------------------------------------------

    async def _await_refresh(self, request: AwaitRefresh, deadline: Deadline) -> RefreshOutcome:
        await self._services.scheduler.require_leadership(deadline)
        progress = self.progress[current_derived_table(self._node.meta.state, request.database, request.table)[0].id]
        process, ticket = (self._node.id, self._node.requests.start), request.ticket
        if ticket is None or ticket[:2] != process:
            ticket = *process, self._begun
        if not self._services.scheduler.is_active:
            return RefreshOutcome(ticket, False, RefreshFailure("the cluster is read-only or being restored", True))
        if progress.completed <= ticket[2]:
            progress.requested = max(progress.requested, ticket[2] + 1)
            progress.awaited_ms = self._clock.monotonic_ms()
            self._services.scheduler.start_due()
            await completes_within(progress.ended.wait(), min(AWAIT_MS, deadline.left_ms / 2))
        failure = progress.failure if progress.finished > ticket[2] else None
        return RefreshOutcome(ticket, progress.completed > ticket[2], failure, progress.is_first_failure)

    async def _serve_status(self, _: None, deadline: Deadline) -> list[DerivedTableStatus]:
        await self._services.scheduler.require_leadership(deadline)
        return list(map(self.status, self.progress.values()))

    def warnings(self) -> Iterator[Finding]:
        """Yield warnings for the operator about views that need a user's action."""
        views = [item for item in self.progress.values() if not item.table.alert]
        count = sum(item.failure is not None and item.failure.is_lasting for item in views)
        advice = "see last_error in information_schema.materialized_views"
        if count:
            yield Finding.problem(f"{count} of {len(views)} materialized views cannot be refreshed", advice)
        yield from self._alert_findings()
        defects = [(item.table.full_name, defect) for item in views if (defect := self._defect(item))]
        for state, problem in ((STUCK, "are stuck and ignore new rows"), (INCOMPLETE, "have gaps in their history")):
            if names := [name for name, defect in defects if defect.state == state and not defect.is_suspect]:
                listed = ", ".join(names[:VIEWS_NAMED_MAX])
                what = f"{len(names)} of {len(views)} materialized views {problem} ({listed})"
                yield Finding.problem(what, advice)
        if names := [item.table.full_name for item in self.progress.values() if self._stays_suspect(item)]:
            what = f"materialized views may have wrong values from release 0.6.0 ({', '.join(names)})"
            yield Finding.problem(what, "recompute or accept them; see docs/upgrade-notes.md, Wrong values of 0.6.0")
        yield from self._nesting.findings()

    def _alert_findings(self) -> Iterator[Finding]:
        alerts = [item for item in self.progress.values() if item.table.alert]
        if names := [item.table.full_name for item in alerts if self._is_failing(item) or self.hindrance(item)]:
            what = f"alerts cannot run ({', '.join(names[:VIEWS_NAMED_MAX])})"
            yield Finding.problem(what, "see last_error in SHOW ALERTS")
        if names := [item.table.full_name for item in alerts if item.unjudged]:
            what = f"alerts cannot judge some devices ({', '.join(names[:VIEWS_NAMED_MAX])})"
            yield Finding.problem(what, "see unjudged_reason in SHOW ALERTS")

    def _stays_suspect(self, progress: RefreshProgress) -> bool:
        """Return whether a view has suspect windows that are frozen, or that it cannot refresh."""
        view = self._node.meta.state.tables.by_id(progress.table.database, progress.table.id)
        if view is None or view.derivation is None or not view.derivation.suspect:
            return False
        return bool(frozen_suspects(self._node, view) or (progress.failure and progress.failure.is_lasting))

    def gap_count(self, progress: RefreshProgress) -> int:
        view = self._node.meta.state.tables.by_id(progress.table.database, progress.table.id)
        return 0 if view is None else len(gaps_of(self._node, view))

    def _defect(self, progress: RefreshProgress) -> Defect | None:
        """Return the defect of a view, or else that of the view from which it is computed."""
        view = self._node.meta.state.tables.by_id(progress.table.database, progress.table.id)
        windows = None if progress.refresher is None else progress.refresher.windows
        if view is not None and not view.alert and (defect := find_defect(self._node, view, windows)):
            return defect
        if (defect := next(filter(None, map(self._defect, self._upstream(progress))), None)) is None:
            return None
        return defect._replace(message=f"its source is {defect.state}: repair that materialized view")

    def _is_failing(self, progress: RefreshProgress | None) -> bool:
        """Return whether a view, or one from which it is computed, has an error that needs a user's action."""
        if progress is None:
            return False
        return bool(progress.failure and progress.failure.is_lasting) or any(
            map(self._is_failing, self._upstream(progress))
        )

    def has_lasting_error(self, view_id: int) -> bool:
        return self._is_failing(self.progress.get(view_id))

    def hindrance(self, progress: RefreshProgress) -> str | None:
        """Return why a view or an alert misses new rows, apart from an error of its own."""
        if any(map(self._is_failing, self._upstream(progress))):
            return SOURCE_FAILS
        is_late = progress.table.alert and self._clock.monotonic_ms() - progress.timely_ms >= LATE_MS
        return LATE if is_late and self._services.scheduler.is_active else None

    def status(self, progress: RefreshProgress) -> DerivedTableStatus:
        lag_ms = max(0, self._clock.wall_ms() - progress.current_ms)
        failure = progress.failure
        if not self._services.scheduler.is_active:
            state = "PAUSED"
        elif failure is not None:
            state = "FAILING"
        elif (defect := self._defect(progress)) is not None:
            state = defect.state
            failure = RefreshFailure(defect.message, is_lasting=True)
        elif is_filling(self._node.meta.state, progress.table):
            state = "REFRESHING"
        elif 0 < progress.completed == progress.finished and lag_ms < CURRENT_LAG_MS_MAX:
            state = "CURRENT"
        else:
            state = "REFRESHING"
        if failure is None and (hindrance := self.hindrance(progress)):
            failure = RefreshFailure(hindrance, is_lasting=True)
        return DerivedTableStatus(progress.table.id, state, lag_ms, failure, progress.unjudged)


def _task_name(view: Table) -> str:
    return f"{view.noun} {view.full_name}"
