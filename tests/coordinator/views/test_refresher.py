"""A refresher with the real trackers of two groups, over a counter view in dictionaries."""

import asyncio
import copy
from collections import Counter
from contextlib import suppress
from itertools import count, product
from random import Random
from types import SimpleNamespace

import pytest

from iotdb_cluster.cluster.transport import TrackerResponse
from iotdb_cluster.common.cutoffs import Cutoffs
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.common.time_ranges import complement, subtract, unite
from iotdb_cluster.coordinator.views import ranges, refresher
from iotdb_cluster.coordinator.views.gaps import Interruption
from iotdb_cluster.coordinator.views.services import RefreshSuperseded
from iotdb_cluster.coordinator.views.slices import SliceOutcome
from iotdb_cluster.data.change_tracking import ChangeTrackers, ClaimChanges
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.errors import semantic_error
from tests.coordinator.views.lone_node import analyzed, change_of, do_nothing, hours
from tests.coordinator.views.support import HOUR
from tests.coordinator.views.test_slices import LOST, NOW, MemoryView

METERS = "abcd"
ROUTINE = Interruption(False, False, None, INT64_MIN)


class Groups:
    """Two data groups that have only trackers. The second one has the meters from `c` on."""

    def __init__(self, node):
        self.trackers = {1: ChangeTrackers(), 2: ChangeTrackers()}
        self.sequence = count(1)
        self.claims = 0
        self.loses_claim = self.is_receiving = False
        self.on_read = lambda: None
        node.send_to_leader, node.proposals = self.read, self
        node.meta.state = Membership(node.meta.state, self.trackers)

    async def read(self, group, _method, request, _deadline):
        self.on_read()
        tracker = self.trackers[group].by_view.get(request.view)
        return TrackerResponse(tracker and tracker.summary(), self.is_receiving and group == 2)

    async def propose_body_once(self, group, body, _deadline, view):
        trackers = self.trackers[group]
        if not isinstance(body, ClaimChanges):
            return trackers.release(view, body)
        self.claims += group == 1
        trackers.claim(view, body, RequestId(1, 1, next(self.sequence), 1), ())
        if self.loses_claim and group == 2:
            raise LOST
        return copy.deepcopy(trackers.by_view[view])

    def record(self, windows, meters):
        for group, own in ((1, "ab"), (2, "cd")):
            (tracker,) = self.trackers[group].by_view.values()
            if meters == METERS:
                tracker.pending = unite([tracker.pending, hours(*windows)])
            elif changed := "".join(meter for meter in meters if meter in own):
                tracker.detail.pending.append(change_of(changed, hours(*windows)))

    def unreleased(self):
        summaries = [tracker.summary() for each in self.trackers.values() for tracker in each.by_view.values()]
        return unite([times for summary in summaries for times in (summary.pending, summary.claimed)])


class Membership:
    """A meta state with other groups, whose `members_changed` can be set."""

    members_changed = 1

    def __init__(self, state, groups):
        self._state = state
        self.groups = [SimpleNamespace(id=group) for group in groups]
        self.group = dict.fromkeys(groups, True).get

    def __getattr__(self, name):
        return getattr(self._state, name)


class StepView(MemoryView):
    """A view that has each reading with the previous one of its meter. A reading of 0 cannot be computed."""

    last_readings = None
    expired = Cutoffs.uniform(INT64_MIN)

    def __init__(self, node):
        super().__init__(node)
        plan = analyzed()[1]
        self.plan = SimpleNamespace(
            windows=plan.windows,
            zone_rules=plan.zone_rules,
            hold=None,
            counters=None,
            is_window_local=False,
            has_counter_function=False,
            joined=(),
        )
        self.meters = METERS
        self.groups = Groups(node)
        self.queries_left = 10**6
        self.restart()
        self.run_refresh()

    def restart(self):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(refresher, "SliceWriter", lambda *_: self)
            self.refresher = refresher.ViewRefresher(SimpleNamespace(node=self.node), self.binding, Counter())

    def expected(self):
        rows, previous = {}, {}
        for (hour, meter), value in sorted(self.source.items()):
            rows[hour, meter] = value, previous.get(meter)
            previous[meter] = value
        return rows

    async def dependent_times(self, changed, scope=ALL_GROUPS):
        following = set()
        for (low, high), meter in product(complement(changed), self.meters_in(scope)):
            later = [hour for hour, other in self.source if other == meter and INT64_MIN < low <= hour * HOUR <= high]
            following.update(sorted(later)[:1])
        return hours(*following)

    async def next_row_time(self, low, high):
        return min((hour * HOUR for hour, _ in self.source | self.stored if low <= hour * HOUR <= high), default=None)

    async def refresh(self, low, high, scope, **_):
        windows, meters = range(low // HOUR, high // HOUR + 1), self.meters_in(scope)
        self.queries.append((windows[0] - NOW, meters))
        await asyncio.sleep(self.query_ms / 1000)
        self.queries_left -= 1
        if self.queries_left < 0:
            raise self.fault
        rows = {key: row for key, row in self.expected().items() if key[0] in windows and key[1] in meters}
        if not all(value for value, _ in rows.values()):
            raise semantic_error("a zero")
        kept = {key: row for key, row in self.stored.items() if key[0] not in windows or key[1] not in meters}
        self.stored = kept | rows
        return SliceOutcome(low, bool(rows), 1)

    def write(self, offsets, meters=METERS, value=1):
        """Set readings in the hours that lie at these offsets from the current one, or with None delete them."""
        windows = [NOW + offset for offset in offsets]
        cells = self.source | dict.fromkeys(product(windows, meters), value)
        self.source = {key: cell for key, cell in cells.items() if cell is not None}
        self.groups.record(windows, meters)

    def run_refresh(self):
        self.queries = []
        return self.node.run(self.refresher.refresh(ROUTINE))

    @property
    def missed(self):
        return self.node.table().derivation.missed


def offsets(*numbers):
    return hours(*numbers, origin=NOW * HOUR)


@pytest.fixture
def view(node, monkeypatch):
    monkeypatch.setattr(ranges, "confirm_databases", do_nothing)
    return StepView(node)


@pytest.mark.parametrize("seed", range(30))
def test_a_complete_refresh_leaves_no_stale_step_whatever_failed_before(view, seed):
    rng = Random(seed)
    for _ in range(25):
        for _ in range(rng.randrange(3)):
            meters = "".join(sorted(rng.sample(METERS, rng.choice((1, 1, 2, 4)))))
            view.write(rng.sample(range(-60, 1, 4), rng.choice((1, 1, 5))), meters, rng.choice((None, *range(1, 5))))
        if rng.random() < 0.15:
            view.restart()
        view.query_ms, view.fault = rng.choice((0, 0, 6_000)), rng.choice((LOST, RefreshSuperseded()))
        view.queries_left, view.groups.loses_claim = rng.choice((1, 2, 999, 999)), rng.random() < 0.1
        with suppress(CallerError, RefreshSuperseded):
            if view.run_refresh().is_complete:
                assert (view.stored, view.groups.unreleased(), view.missed) == (view.expected(), (), ())
    view.query_ms, view.queries_left, view.groups.loses_claim = 0, 999, False
    assert view.run_refresh().is_complete
    assert (view.stored, view.groups.unreleased(), view.missed) == (view.expected(), (), ())


@pytest.mark.parametrize(("meters", "computed"), [("a", "a"), ("bc", "bc"), (METERS, METERS)])
def test_a_change_costs_only_its_own_and_the_next_readings_of_its_meters(view, meters, computed):
    view.write([-300, -200, -100])
    view.run_refresh()
    view.write([-300], meters, 2)
    assert view.run_refresh().is_complete
    assert (view.queries, view.stored) == ([(-300, computed), (-200, computed)], view.expected())


def test_only_work_causes_a_claim(view):
    def claims():
        before = view.groups.claims
        assert view.run_refresh().is_complete
        return view.groups.claims - before

    assert claims() == 0
    view.write([-5], "d")
    assert [claims(), claims()] == [1, 0]
    view.groups.trackers[2].by_view.clear()
    assert [claims(), claims()] == [1, 0]
    view.node.meta.change(changes.RecordMissed("plant", view.node.table().id, offsets(-5), ()))
    assert (claims(), view.queries, claims(), view.missed) == (1, [(-5, METERS)], 0, ())
    view.plan.zone_rules += "later"
    view.restart()
    assert [claims(), claims()] == [1, 0]
    view.frozen_hours = NOW - 3
    view.write([-5], "d")
    assert (claims(), view.queries, claims()) == (1, [], 0)


@pytest.mark.parametrize("has_changes", [False, True])
@pytest.mark.parametrize("phase", ["receiving", "decided"])
def test_no_refresh_is_complete_while_slots_move(view, phase, has_changes):
    state = view.node.meta.state
    if has_changes:
        view.write([-1])
    view.groups.is_receiving = phase == "receiving"
    view.groups.on_read = lambda: setattr(state, "members_changed", 1 + (phase == "decided"))
    assert not view.run_refresh().is_complete
    assert view.stored == view.expected()
    view.groups.is_receiving = False
    assert view.run_refresh().is_complete


def test_current_windows_come_first_then_new_changes_then_the_backlog_then_failed_windows(view):
    view.plan.is_window_local = True
    view.write([-400], value=0)
    assert view.run_refresh().failed == view.missed == offsets(-400)
    view.write([-300])
    view.groups.loses_claim = True
    with pytest.raises(CallerError):
        view.run_refresh()
    view.groups.loses_claim = False
    view.write([-200, -2, -1, 0])
    result = view.run_refresh()
    assert list(dict.fromkeys(offset for offset, _ in view.queries)) == [-1, 0, -200, -2, -300, -400]
    assert (result.is_complete, result.current_busy_ms, result.failed) == (True, 0, offsets(-400))
    assert view.groups.unreleased() == view.missed == offsets(-400)
    view.write([-400, -500], value=2)
    assert (view.run_refresh().current_busy_ms, view.missed, view.groups.unreleased()) == (None, (), ())
    assert [offset for offset, _ in view.queries][:2] == [-500, -400]


@pytest.mark.parametrize("queries", [0, 1])
@pytest.mark.parametrize("fault", [LOST, RefreshSuperseded()])
def test_an_interrupted_refresh_releases_what_it_did_and_lists_the_rest_after_an_error(view, fault, queries):
    view.plan.is_window_local = True
    view.write([-300, -200, -100], "a")
    view.queries_left, view.fault = queries, fault
    with pytest.raises(type(fault)):
        view.run_refresh()
    rest = subtract(offsets(-300, -200, -100), offsets(*(offset for offset, _ in view.queries[:queries])))
    assert (view.groups.unreleased(), view.missed) == (rest, rest if fault is LOST else ())
    view.queries_left = 9
    assert view.run_refresh().is_complete
    assert ([meters for _, meters in view.queries], view.missed) == (["a"] * (3 - queries), ())
