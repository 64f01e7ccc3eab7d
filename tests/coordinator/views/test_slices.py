"""Slices and parts cover every change, confine failures, and adapt their size. The rows are kept in dictionaries."""

import asyncio
import math
from contextlib import nullcontext, suppress
from itertools import product
from random import Random

import pytest

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.common.time_ranges import intersect, subtract
from iotdb_cluster.coordinator.views import changes, parts, ranges
from iotdb_cluster.coordinator.views.changes import ViewChanges, stale_ranges
from iotdb_cluster.coordinator.views.open_windows import OpenWindows
from iotdb_cluster.coordinator.views.ranges import RangeRefresher, RefreshResult
from iotdb_cluster.coordinator.views.services import RefreshSuperseded
from iotdb_cluster.coordinator.views.slices import ReadTimeout, SliceOutcome
from iotdb_cluster.tables.errors import semantic_error
from tests.coordinator.views.lone_node import START, analyzed, change_of, do_nothing, hours
from tests.coordinator.views.support import HOUR

METERS = "abcdefghijklmnop"
NOW = START // HOUR
TIMEOUT, LOST = ReadTimeout(Status.TIME_OUT, "timed out"), OutcomeUnknown("the write was lost")


class MemoryView:
    """A slice writer that copies values by hour and meter. It fails for a 0, and with `fault` above `rows_max` rows."""

    working = nullcontext

    def __init__(self, node):
        self.node = node
        self.binding, self.plan, self.labels = analyzed()
        self.reads, self.view, self.windows = self, self.binding.table, self.plan.windows
        self.open_windows = OpenWindows(node, Cache("view_states", bytes_max=1), self.plan, self.labels)
        self.ranges = RangeRefresher(node, self)
        self.ranges.parts.may_pause = True
        self.meters = METERS
        self.source, self.stored = {}, {}
        self.claimed, self.new = ViewChanges(), ViewChanges()
        self.queries = []  # of the last refresh, each with its number of hours and its meters
        self.rows_max = self.rows_target = 10_000
        self.fault = TIMEOUT
        self.query_ms = self.frozen_hours = 0
        self.is_replaced = False

    def meters_in(self, scope):
        chosen = self.meters if scope.chosen.is_all else set().union(*scope.chosen.keys.values())
        return "".join(sorted(key for key in set(chosen) - scope.excluded if scope.first <= key < (scope.stop or "~")))

    def first_unfrozen(self):
        return self.frozen_hours * HOUR

    async def confirm_binding(self):
        if self.is_replaced:
            raise RefreshSuperseded

    async def confirm_read(self):
        return self.first_unfrozen()

    async def device_count(self, scope):
        return len(self.meters_in(scope))

    async def spaced_keys(self, scope, count):
        keys = self.meters_in(scope)
        return list(keys[:: math.ceil(len(keys) / count) or 1])

    async def next_row_time(self, low, high):
        return min((hour * HOUR for hour, _ in self.source if low <= hour * HOUR <= high), default=None)

    async def refresh(self, low, high, scope, *, recurs):
        assert low % HOUR == (high + 1) % HOUR == 0
        assert self.first_unfrozen() <= low < high
        assert len(self.queries) < 2_000
        windows, meters = range(low // HOUR, high // HOUR + 1), self.meters_in(scope)
        self.queries.append((len(windows), meters if recurs else f"({meters})"))
        await asyncio.sleep(self.query_ms / 1000)
        rows = {key: self.source[key] for key in product(windows, meters) if key in self.source}
        if len(rows) > self.rows_max:
            raise self.fault
        if not all(rows.values()):
            raise semantic_error("a zero")
        self.stored |= rows
        return SliceOutcome(low, bool(rows), len(rows) / self.rows_target)

    def write(self, windows, meters=METERS, value=1):
        self.source |= dict.fromkeys(product(windows, meters), value)
        times = hours(*windows)
        self.new |= ViewChanges(times) if meters == self.meters else ViewChanges((), (change_of(meters, times),))

    def stale(self, changed):
        return stale_ranges(changed, ((0, 2 * START - 1),), self.windows, self.labels)

    def catch_up(self, **options):
        """Claim the new changes, refresh once, and release what is reported as refreshed, which must be right."""
        self.claimed |= self.new
        self.ranges.parts.keep_only(self.claimed.times, self.first_unfrozen())
        self.ranges.parts.add_changes(self.stale(self.new))
        self.new, self.queries, result = ViewChanges(), [], RefreshResult(False)
        self.node.run(self.ranges.parts.count_devices())
        result.is_complete = self.node.run(self.ranges.refresh(self.stale(self.claimed), result, **options))
        wrong = hours(*{key[0] for key, value in self.source.items() if self.stored.get(key) != value})
        assert not intersect([wrong, result.refreshed])
        assert all(low % HOUR == (high + 1) % HOUR == 0 and low < high for low, high in result.refreshed)
        for change in self.claimed.by_device:
            change.times = subtract(change.times, result.refreshed)
        self.claimed = ViewChanges(subtract(self.claimed.common, result.refreshed), self.claimed.by_device)
        return result

    def next_parts(self):
        """Refresh, and list the meters of each query. Parentheses mark those that keep no states, and ! a fault."""
        ending = " !"
        with suppress(CallerError):
            ending = "" if self.catch_up().is_complete else " ..."
        return " ".join(meters for _, meters in self.queries).replace(METERS, "all") + ending


@pytest.fixture
def view(node, monkeypatch):
    monkeypatch.setattr(ranges, "confirm_databases", do_nothing)
    return MemoryView(node)


@pytest.mark.parametrize("seed", range(24))
def test_only_failing_rows_stay_stale_under_tiny_limits(view, monkeypatch, seed):
    rng = Random(seed)
    for name in ("PART_DEVICES_MAX", "UNFINISHED_SLICES_MAX", "RETRIED_GROUPS_MAX", "KEPT_KEYS_MAX"):
        monkeypatch.setattr(parts, name, rng.choice((2, 5, 99)))
    for step in range(1, 13):
        for value in (step, rng.choice((0, step))):
            meters = rng.choice((METERS if value else "c", "a", "cp", "abh"))
            view.write(range(*sorted(rng.sample(range(7), 2))), meters, value)
        view.query_ms, view.rows_max = rng.choice((0, 2_000, 10_000)), rng.choice((0, 5, 99, 99))
        view.fault = rng.choice((TIMEOUT, LOST))
        view.frozen_hours += rng.random() < 0.1
        view.next_parts()
        assert len(view.ranges.parts.unfinished) <= parts.UNFINISHED_SLICES_MAX

    view.query_ms, view.rows_max = 0, 99
    *_, result = (view.catch_up() for _ in range(4))
    unfrozen = {key: value for key, value in view.source.items() if key[0] >= view.frozen_hours}
    failing = {key for key, value in unfrozen.items() if not value}
    assert {key for key, value in unfrozen.items() if view.stored.get(key) != value} == failing
    assert (result.is_complete, result.failed) == (True, hours(*(hour for hour, _ in failing)))
    view.write(range(7))
    assert view.catch_up() == RefreshResult(True, hours(*range(view.frozen_hours, 7)))
    assert not view.ranges.parts.unfinished


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ({"a": [0, 3]}, [(0, 3, "a")]),
        ({"a": [0, 4]}, [(0, 0, "a"), (4, 4, "a")]),
        ({"a": [0], "b": [2]}, [(0, 2, "ab")]),
        ({"abcde": [0, 2]}, [(0, 0, "abcde"), (2, 2, "abcde")]),
        ({"a": [0, 1, 2], METERS: [1]}, [(0, 0, "a"), (1, 1, ""), (2, 2, "a")]),
        ({"abc": [0], "def": [1], "ghi": [2]}, [(0, 1, "abcdef"), (2, 2, "ghi")]),
        ({"abcd": [0], "efg": [1]}, [(0, 0, "abcd"), (1, 1, "efg")]),
    ],
)
def test_changes_share_a_range_if_that_adds_few_rows_or_at_most_doubles_them(view, monkeypatch, changed, expected):
    monkeypatch.setattr(changes, "NEEDLESS_ROWS_MAX", 4)
    monkeypatch.setattr(changes, "BRIDGED_WINDOWS_MAX", 3)
    for meters, windows in changed.items():
        view.write([hour + 5 for hour in windows], meters)
    stale = [(low, high + 1, "".join(sorted(*groups.keys.values()))) for low, high, groups, _ in view.stale(view.new)]
    assert sorted(stale) == [((first + 5) * HOUR, (last + 6) * HOUR, keys) for first, last, keys in expected]


@pytest.mark.parametrize(
    ("count", "meters", "limits", "first", "second"),
    [
        (250, METERS, {}, [1, 8, 64, 168, 9], [168, 82]),
        (12, METERS, {"rows_target": 64}, [1, 4, 4, 3], [4, 4, 4]),
        (3, METERS, {"rows_target": 8}, [1, 1, 1], [1, 1, 1]),
        (500, METERS[:8], {}, [2, 16, 128, 336, 18], [2, 16, 128, 336, 18]),
        (20, "a", {"rows_target": 2}, [16, 2, 2], [16, 2, 2]),
        (17, "a", {"rows_max": 15}, [16, 2, 15], [2, 15]),
    ],
)
def test_slices_grow_to_their_target_or_a_week_and_shrink_after_a_timeout(view, count, meters, limits, first, second):
    vars(view).update(limits)
    for expected in (first, second):
        view.write(range(count), meters)
        assert view.catch_up() == RefreshResult(True, hours(*range(count)))
        assert [length for length, _ in view.queries] == expected


def test_short_ranges_come_first_and_slices_skip_empty_time_and_end_with_partitions(view):
    view.node.partition_interval = 10 * HOUR
    view.write([14, 15, 900])
    view.write([2_000], "a")
    view.new |= ViewChanges(hours(*range(1_500)))
    assert view.catch_up().refreshed == hours(*range(1_500), 2_000)
    assert view.queries == [(1, "a"), *((length, METERS) for length in (1, 5, 40, 160, 160))]


def test_parts_change_only_if_the_source_halves_or_grows_by_a_quarter(view, monkeypatch):
    monkeypatch.setattr(parts, "PART_CELLS_MAX", 4 * len(view.view.columns))
    monkeypatch.setattr(parts, "PARTS_MAX", 3)
    for count, sizes in (4, [4]), (5, [5]), (8, [4, 4]), (10, [4, 6]), (16, [6, 6, 4]), (8, [6, 2, 0]), (7, [4, 3]):
        view.meters = METERS[:count]
        all_but_one = [sizes[0] - 1, *sizes[1:]]
        for meters, expected in (view.meters, sizes), (view.meters[1:], all_but_one), ("abcd", [4]):
            view.write([0], meters)
            scopes = view.node.run(view.ranges.parts.scopes_of(view.stale(view.new)[0].groups))
            view.catch_up()
            assert [len(keys) for _, keys in view.queries] == [len(view.meters_in(each)) for each in scopes] == expected


HALVES, SLOW = {"PART_DEVICES_MAX": 8}, {"query_ms": 10_000}
QUARTERS = "abcd efgh ijkl mnop"
SEARCH = "all (abcd) (a) (b) (c) (d) (efgh) (ijkl) (mnop)"
# Each case has an hour, limits, and refreshes: the meters that change (to 0 if in upper case), and the resulting parts.
DIVISIONS = {
    "few groups": (0, HALVES, [("bcdefghi", "bcdefghi"), ("bcdefghij", "bcdefgh ij")]),
    "one pause": (0, HALVES | SLOW, [(METERS, "abcdefgh ..."), ("a", "ijklmnop ..."), (METERS, "abcdefgh ijklmnop")]),
    "no pause": (NOW, HALVES | SLOW, [(METERS, "abcdefgh ijklmnop")]),
    "busy share": (NOW, {"BUSY_DEVICES_MIN": 2}, [("abc", "abc"), ("abcd", "all")]),
    "busy number": (NOW, {"BUSY_DEVICES_MIN": 5}, [("abcd", "abcd"), ("abcde", "all")]),
    "closed": (0, HALVES | {"BUSY_DEVICES_MIN": 2}, [("abcde", "abcde")]),
    "timeout": (0, {"rows_max": 4}, [(METERS, f"all {QUARTERS}")] * 2),
    "open timeout": (
        NOW,
        {"rows_max": 4},
        [("abcde", "abcde ab cd e"), (METERS, f"all {QUARTERS}"), (METERS, QUARTERS)],
    ),
    "spread timeouts": (0, {"rows_max": 1}, [("abcdef", "abcdef ab a b cd c d ef e f")]),
    "third timeout": (0, {"rows_max": 0, "DIVISIONS": 2}, [(METERS, "all abcdefgh abcd !"), ("", "ab !")]),
    "one group": (0, {"rows_max": 0}, [("a", "a !")]),
    "quick fault": (0, {"rows_max": 4, "fault": LOST}, [(METERS, "all !"), ("", "all !")]),
    "slow fault": (0, {"rows_max": 4, "fault": LOST, "query_ms": 20_000}, [(METERS, "all !"), ("", "abcd ...")]),
    "set aside": (0, {}, [("Ab", "ab (a) (b)"), ("Ac", "c (a)"), ("", "(a)")]),
    "turns": (0, {"RETRIED_GROUPS_MAX": 2}, [("ABC", "abc (a) (b) (c)"), ("", "(abc) (a) (b)"), ("", "(abc) (c) (a)")]),
    "slow turns": (NOW, SLOW, [("AB", "ab (a) ..."), ("", "(b) (a)"), ("", "(ab) (b)"), ("", "(ab) (a)")]),
    "too many failures": (0, {"FAILED_GROUPS_MAX": 1}, [("AB", "ab (a) (b)"), ("", "ab (a) (b)")]),
    "too many keys": (0, {"KEPT_KEYS_MAX": 2}, [("A", "a"), ("bc", "bc (a)"), ("bcd", f"{METERS[1:]} (a)")]),
    "passed groups": (
        NOW,
        SLOW,
        [(METERS.replace("b", "B"), "all (abcd) (a) (b) ..."), ("ap", "(c) (a) (b) ..."), ("", "(d) (b) ...")],
    ),
}


@pytest.mark.parametrize(("hour", "limits", "refreshes"), DIVISIONS.values(), ids=DIVISIONS)
def test_window_is_divided_only_as_far_as_needed(view, monkeypatch, hour, limits, refreshes):
    for name, value in limits.items():
        monkeypatch.setattr(parts if name.isupper() else view, name, value)
    view.node.run(view.open_windows.follow(ViewChanges()))
    for meters, expected in refreshes:
        if meters:
            view.write([hour], meters.lower())
        view.source |= {(hour, meter.lower()): 0 for meter in meters if meter.isupper()}
        assert view.next_parts() == expected


def test_failing_group_is_named_and_tried_first_in_the_next_window(view):
    view.write([0, 2])
    view.write([0, 2], "a", 0)
    assert view.next_parts() == f"{SEARCH} all ({METERS[1:]}) (a)"
    error = "the window that starts at 0 (1970-01-01T00:00:00Z) cannot be computed: a zero (in the group 'a')"
    assert view.catch_up().window_error.message == error
    view.is_replaced = True  # the error may be that of an earlier definition
    for _ in ("a retry", "a search"):
        with pytest.raises(RefreshSuperseded):
            view.catch_up()
        view.ranges.parts.unfinished.clear()


@pytest.mark.parametrize("step", [1, 50])
@pytest.mark.parametrize(("others", "options", "count"), [("a", {}, 8), ("b", {}, 10), ("b", {"is_retry": True}, 8)])
def test_phase_ends_after_eight_futile_windows_and_the_newest_are_kept(view, monkeypatch, step, others, options, count):
    monkeypatch.setattr(parts, "UNFINISHED_SLICES_MAX", 3)
    windows = range(0, 10 * step, step)
    view.write(windows, others)
    view.write(windows, "a", 0)
    assert view.catch_up(**options).failed == hours(*windows[:count])
    assert [item.low // HOUR for item in view.ranges.parts.unfinished] == list(windows[count - 3 : count])
