"""Divides a slice of a materialized view by groups, if they are many or if some fail. Importing this loads Arrow."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import islice

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.time_ranges import Intervals, intersect
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.jobs.scheduler import is_permanent
from iotdb_cluster.coordinator.views.changes import StaleRange, clipped
from iotdb_cluster.coordinator.views.health import current_time
from iotdb_cluster.coordinator.views.slices import SLOW_SLICE_MS, ReadTimeout, SliceWriter
from iotdb_cluster.query.budget import is_over_budget
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS, EVERYTHING, NOTHING, SEPARATOR, GroupScope, LabelChoice

PART_DEVICES_MAX = tunable(100_000, tests=(20,), tiny_views=3)
PART_CELLS_MAX = 700_000  # devices times the columns of the view
PARTS_MAX = tunable(256, tests=(3,))  # into which a slice is divided before any of them has failed
RECOUNT_MS = 300_000  # between counts of a source in the tree, which must list its devices
DIVISIONS = 4  # of a part that has failed
SILENT_TIMEOUTS_MAX = 2  # in succession; further ones are reported, because their cause may be a node
UNFINISHED_SLICES_MAX = tunable(256, tiny_views=2)
FAILED_GROUPS_MAX = 1_000  # that are set aside in one window
RETRIED_GROUPS_MAX = 16  # of those, one by one in each refresh
# An open window is computed for all groups once this share and number of its devices have changed.
BUSY_SHARE_MIN = 0.25
BUSY_DEVICES_MIN = tunable(32, tiny_views=2)
KEPT_KEYS_MAX = tunable(100_000, tests=(2,))  # of the failed and changed groups of all unfinished slices


def is_caused_by_rows(error: CallerError) -> bool:
    """Return whether a query that has failed with this error may succeed on fewer rows."""
    return is_permanent(error) or is_over_budget(error)


@dataclass(slots=True)
class SliceProgress:
    """What remains to be computed in the windows [low, high]. Those before `valid_from` have frozen meanwhile."""

    low: int
    high: int
    is_one_window: bool
    valid_from: int
    changed: LabelChoice  # the groups for the next pass
    parts: list[GroupScope] = field(default_factory=list)  # the rest of this pass
    suspects: list[GroupScope] = field(default_factory=list)  # the divisions of its parts that have failed
    failed: dict[str, CallerError] = field(default_factory=dict)  # by key; passes leave these groups out
    unconfined: CallerError | None = None  # an error that was not traced to single groups
    has_new_changes: bool = False  # since the groups outside the suspects were last computed
    passes: int = 0  # that have begun
    failures: int = 0  # such as timeouts, since a part last succeeded
    load: float = 0  # the highest of any part
    has_rows: bool = False

    @property
    def has_work(self) -> bool:
        return bool(self.changed or self.parts or self.suspects)

    @property
    def error(self) -> CallerError | None:
        if self.unconfined or not self.failed:
            return self.unconfined
        error = self.failed[min(self.failed)]
        if len(self.failed) == 1:
            return error
        return CallerError(error.code, f"{error.message}; {len(self.failed)} groups have failed so far")


class SliceParts:
    """Computes the slices of one view part by part, and remembers the `unfinished` ones.

    If it `may_pause`, a slice can continue in a later refresh, which must first report its new changes.
    """

    def __init__(self, node: NodeContext, writer: SliceWriter) -> None:
        self._node = node
        self._writer = writer
        self._reads = writer.reads
        self.device_count = 0
        self._recount_ms = -math.inf
        self._cuts: list[str] = []  # the keys at which a pass over all groups is divided
        self._cut_count = 0  # the number of devices for which they were chosen
        self._failed_last: frozenset[str] = frozenset()  # a group that fails in one window often fails in the next
        self.unfinished: list[SliceProgress] = []
        self.may_pause = False

    # --- the size of parts --------------------------------------------------------------------------------------------

    @property
    def _part_devices(self) -> int:
        return min(PART_DEVICES_MAX, PART_CELLS_MAX // len(self._reads.view.columns))

    async def count_devices(self) -> None:
        """Adapt the parts to the size of the source. They change rarely, because each has its own settled states."""
        now_ms = self._node.world.clock.monotonic_ms()
        if not self._reads.labels.keys or now_ms < self._recount_ms:
            return
        count = self.device_count = await self._reads.device_count(ALL_GROUPS)
        if not self._cut_count / 2 <= count <= self._cut_count * 1.25:
            parts = min(PARTS_MAX, math.ceil(count / self._part_devices))
            cuts = (await self._reads.spaced_keys(ALL_GROUPS, parts))[1:] if parts > 1 else []
            if cuts != self._cuts:
                self._writer.open_windows.drop_states()
            self._cuts = cuts
            self._cut_count = count
        if self._writer.binding.source.view is not None:
            self._recount_ms = now_ms + RECOUNT_MS

    def _cuts_of(self, progress: SliceProgress) -> list[str]:
        return sorted({*self._cuts, *self._writer.open_windows.added_cuts(progress.low, progress.high)})

    async def scopes_of(self, groups: LabelChoice) -> list[GroupScope]:
        """Divide some groups into parts."""
        await self.count_devices()
        is_large = groups.is_all or (self._cuts and await self._devices_in(groups) > self._part_devices)
        return GroupScope(groups).divided(self._cuts if is_large else [])

    async def share_of(self, groups: LabelChoice) -> float:
        """Return the size of some groups relative to a part of all groups. It is above 0 and at most 1."""
        if groups.is_all:
            return 1
        return min(1, max(1, await self._devices_in(groups)) * (len(self._cuts) + 1) / max(1, self.device_count))

    async def _devices_in(self, groups: LabelChoice) -> int:
        if groups.is_all:
            return self.device_count
        is_known = self._reads.labels.names_devices(groups)
        return len(groups) if is_known else await self._reads.device_count(GroupScope(groups))

    # --- unfinished slices --------------------------------------------------------------------------------------------

    def slice_at(self, low: int, high: int, groups: LabelChoice) -> SliceProgress:
        """Return the unfinished slice that contains `low`, or a new one from there to at most `high`."""
        for progress in self.unfinished:
            if progress.low <= low <= progress.high:
                return progress
        high = min([high, *(progress.low - 1 for progress in self.unfinished if progress.low > low)])
        return SliceProgress(low, high, high == self._writer.windows.bounds(low)[1], low, groups)

    def add_changes(self, stale: Sequence[StaleRange]) -> None:
        """Add new changes to the unfinished slices, whose finished parts they may concern."""
        for progress in self.unfinished:
            for item in clipped(stale, ((progress.low, progress.high),)):
                progress.changed |= item.groups
                progress.has_new_changes = True
            if len(progress.changed) > KEPT_KEYS_MAX // len(self.unfinished):
                progress.changed = EVERYTHING

    def keep_only(self, claimed: Intervals, first_unfrozen: int) -> None:
        """Forget the unfinished slices that are no longer claimed, or that have begun to freeze."""
        unfrozen = (item for item in self.unfinished if item.low >= first_unfrozen)
        self.unfinished = [item for item in unfrozen if intersect([claimed, ((item.low, item.high),)])]

    def _remember(self, progress: SliceProgress) -> None:
        """Keep a slice for the next refresh. One that is forgotten is still claimed, and starts again."""
        slices = self.unfinished
        slices.append(progress)
        while len(slices) > UNFINISHED_SLICES_MAX or sum(len(item.failed) for item in slices[:-1]) > KEPT_KEYS_MAX:
            slices.remove(min(slices, key=lambda item: (item.has_work, item.low)))

    # --- computing ----------------------------------------------------------------------------------------------------

    async def advance(self, progress: SliceProgress, deadline: Deadline) -> None:
        """Compute parts of a slice until the deadline. The errors of its rows are raised if it has several windows."""
        self.unfinished = [item for item in self.unfinished if item is not progress]
        progress.load = 0
        may_pause = self.may_pause and progress.high < current_time(self._node)
        is_resumable = progress.is_one_window  # after an error, a longer slice starts again as shorter ones
        try:
            failed_before = list(progress.failed)
            while progress.has_work:
                await self._compute_next(progress)
                # A slice that changes during every pause would never be finished.
                if deadline.passed and (progress.error or (may_pause and progress.passes == 1)):
                    break
            if progress.suspects and progress.has_new_changes and not progress.parts:
                await self._compute_cleared(progress)
            await self._retry(progress, failed_before, deadline)
            is_resumable = True
        finally:
            is_intact = progress.valid_from == progress.low and progress.unconfined is None
            if is_resumable and is_intact and (progress.has_work or progress.failed):
                self._remember(progress)
            self._failed_last = frozenset(progress.failed) or self._failed_last

    async def _begin_pass(self, progress: SliceProgress) -> None:
        groups = progress.changed
        is_open = (progress.low, progress.high) in self._writer.open_windows.bounds
        devices = await self._devices_in(groups) if is_open or self._cuts else 0
        if is_open and devices >= max(BUSY_DEVICES_MIN, BUSY_SHARE_MIN * self.device_count):
            groups = EVERYTHING  # devices that take turns would otherwise lose their states
        cuts = self._cuts_of(progress) if groups.is_all or devices > self._part_devices else []
        progress.parts = GroupScope(groups).divided(cuts)
        progress.changed = NOTHING
        progress.has_new_changes = False
        progress.passes += 1

    async def _compute_cleared(self, progress: SliceProgress) -> None:
        """Compute the changed groups that a long search for failing ones has passed. The next pass repeats them."""
        progress.has_new_changes = False
        for part in GroupScope(progress.changed, excluded=frozenset(progress.failed)).divided(self._cuts_of(progress)):
            stop = min((item.first for item in progress.suspects if item.may_overlap(part)), default=part.stop)
            if stop is not None and stop <= part.first:
                continue
            try:
                await self._compute(progress, replace(part, stop=stop), recurs=stop == part.stop)
            except CallerError as error:
                if not is_caused_by_rows(error):  # otherwise the next pass finds and reports the group
                    raise

    async def _compute_next(self, progress: SliceProgress) -> None:
        # A pass ends before the next begins, or constant changes would keep its last parts from being computed.
        if not (progress.parts or progress.suspects):
            await self._begin_pass(progress)

        queue = progress.parts or progress.suspects
        scope = replace(queue[0], excluded=queue[0].excluded.union(progress.failed))
        patience = self._node.deadline(SLOW_SLICE_MS)
        try:
            await self._compute(progress, scope, recurs=queue is progress.parts)
        except CallerError as error:
            if not progress.is_one_window:
                raise
            if not is_caused_by_rows(error):
                # Any slow failure divides the part, but only after a read may its divisions follow at once.
                progress.failures += 1
                is_timeout = isinstance(error, ReadTimeout)
                is_divided = (is_timeout or patience.passed) and await self._divide_slow_part(progress, queue, scope)
                if is_timeout and is_divided and progress.failures <= SILENT_TIMEOUTS_MAX:
                    return
                raise
            await self._writer.confirm_binding()
            divisions = await self._isolate(progress, scope, error, is_first=queue is progress.parts)
            del queue[0]
            progress.suspects[:0] = divisions
        else:
            progress.failures = 0
            del queue[0]

    async def _divide_slow_part(self, progress: SliceProgress, queue: list[GroupScope], scope: GroupScope) -> bool:
        """Replace a queue's first part by smaller ones, which may finish in time. Return False if it is one group."""
        cuts = (await self._reads.spaced_keys(scope, DIVISIONS))[1:]
        queue[:1] = queue[0].divided(cuts)
        if cuts and queue is progress.parts and scope.chosen.is_all:
            self._writer.open_windows.divide(progress.low, progress.high, scope, cuts)
        return bool(cuts)

    async def _compute(self, progress: SliceProgress, scope: GroupScope, *, recurs: bool = False) -> None:
        outcome = await self._writer.refresh(progress.low, progress.high, scope, recurs=recurs)
        progress.valid_from = max(progress.valid_from, outcome.valid_from)
        progress.load = max(progress.load, outcome.load)
        progress.has_rows |= outcome.has_rows

    async def _isolate(
        self, progress: SliceProgress, scope: GroupScope, error: CallerError, *, is_first: bool
    ) -> list[GroupScope]:
        """Return smaller scopes in place of one that has failed, or record the error if it cannot be divided."""
        if is_first and scope.chosen.is_all and (likely := self._failed_last - scope.excluded):
            return [replace(scope, excluded=scope.excluded | likely), replace(scope, chosen=self._choice(*likely))]
        async with self._writer.working():
            keys = await self._reads.spaced_keys(scope, DIVISIONS) if len(progress.failed) < FAILED_GROUPS_MAX else []
        if len(keys) > 1:
            return scope.divided(keys[1:])
        if keys:
            progress.failed[keys[0]] = _of_group(keys[0], error)
        else:
            progress.unconfined = error
        return []

    def _choice(self, *keys: str) -> LabelChoice:
        return LabelChoice({self._reads.labels.keys: frozenset(keys)})

    async def _retry(self, progress: SliceProgress, keys: Sequence[str], deadline: Deadline) -> None:
        """Try the groups that failed in earlier refreshes: all together, and then a few in turn."""
        if not keys or await self._succeeds(progress, keys) or len(keys) == 1:
            return
        for key in islice(keys, RETRIED_GROUPS_MAX):
            await self._succeeds(progress, [key])
            if deadline.passed:
                return

    async def _succeeds(self, progress: SliceProgress, keys: Sequence[str]) -> bool:
        try:
            await self._compute(progress, GroupScope(self._choice(*keys)))
        except CallerError as error:
            if not is_caused_by_rows(error):
                raise
            await self._writer.confirm_binding()
            if len(keys) == 1:  # its next turn comes last
                del progress.failed[keys[0]]
                progress.failed[keys[0]] = _of_group(keys[0], error)
            return False
        for key in keys:
            del progress.failed[key]
        return True


def _of_group(key: str, error: CallerError) -> CallerError:
    return CallerError(error.code, f"{error.message} (in the group {', '.join(map(repr, key.split(SEPARATOR)))})")
