"""Which windows are open, how far their times settle, and when their cached states and rows end."""

from itertools import product

import numpy as np
import pyarrow as pa
import pytest

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import Column, RowBatch
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.coordinator.views import open_windows
from iotdb_cluster.coordinator.views.changes import ViewChanges
from iotdb_cluster.coordinator.views.open_windows import OpenWindows
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS, NOTHING, GroupScope
from iotdb_cluster.table_sql.views.settled_scans import Period, SettledStates, Settlement
from tests.coordinator.views.lone_node import START, analyzed, change_of, hours
from tests.coordinator.views.support import HOUR

MINUTE = 60_000
CURRENT = START, START + HOUR - 1
LEFT, RIGHT = ALL_GROUPS.divided(["m"])


@pytest.fixture
def cache():
    return Cache("view_states", entries_max=2)


@pytest.fixture
def windows(node, cache):
    windows = OpenWindows(node, cache, *analyzed()[1:])
    node.run(windows.follow(ViewChanges()))
    return windows


def since(minute):
    return ((START + minute * MINUTE, START + (minute // 60 + 1) * HOUR - 1),)


def rows_at(*times):
    return [RowBatch(np.array([time]), [Column.of(DataType.INT64, [time])]) for time in times]


def keep(windows, scope=LEFT):
    """Keep states of the meters a and b for the first two minutes."""
    names = pa.array(["a", "b"])
    periods = tuple(Period(low, low + MINUTE - 1, pa.table({})) for low in (START, START + MINUTE))
    states = SettledStates(None, names, {analyzed()[2].keys[0]: names}, np.ones(2, bool), periods)
    windows.keep(*CURRENT, scope, Settlement(START, None, states))


# Each claim has its minute, the first changed minute of all or of some meters, and the first unsettled one.
CLAIMS = {
    "punctual": [(10, {}, 9), (20, 17, 17), (21, 17, 17), (22, 17, 17), (30, 35, 30), (61, {}, 30)],
    "whole window": [(10, 0, 9)],
    "a tenth": [(30, {"a": 20, "bcdefghij": 28}, 28), (30, {"a": 20, "bcdefghi": 28}, 20)],
    "far behind": [(30, {"a": 18, "bc": 28}, 18), (30, {"a": 5, "bc": 16, "def": 28}, 28), (30, {"ab": 5, "c": 28}, 5)],
    "late twice": [(20, {}, 19), (21, 11, 11), (22, 21, 21), (23, 18, 17), (30, 29, 24), (31, 23, 23), (40, 39, 34)],
    "late too long": [(40, {}, 39), (41, 12, 12), (42, 41, 41), (43, 14, 14), (44, 43, 43)],
    "late an hour ago": [(9, {}, 8), (10, 5, 5), (25, 4, 4), (26, 25, 20), (69, 68, 63), (70, 69, 69)],
}


@pytest.mark.parametrize("claims", CLAIMS.values(), ids=CLAIMS)
def test_times_settle_up_to_where_most_new_rows_begin(node, windows, claims):
    for minute, changed, settled in claims:
        node.sleep(minute * MINUTE - node.monotonic_ms())
        if isinstance(changed, dict):
            changes = ViewChanges((), tuple(change_of(meters, since(first)) for meters, first in changed.items()))
        else:
            changes = ViewChanges(since(changed))
        node.run(windows.follow(changes))
        (bounds,) = hours(settled // 60, origin=START)
        assert (windows.settlement(*bounds, ALL_GROUPS).before - START) / MINUTE == settled, minute


def test_current_window_is_open_and_so_is_the_newest_while_it_changes(node, windows):
    for pause_ms, times, expected in [
        *[(0, ((INT64_MIN, 0), (START + HOUR, INT64_MAX)), [0])] * 2,
        (1, hours(-9, -5, origin=START), [0]),
        (1, hours(-9, -5, origin=START), [0, -5]),
        (1, since(130), [0, -5]),
        (1, since(130), [2, 0, -5]),
        (1, since(-60), [2, 0, -5]),
        (1, since(-60), [2, 0, -1]),
        (3 * MINUTE - 2, (), [2, 0, -1]),
        (1, (), [0, -1]),
        (HOUR - 6, (), [1, 0]),
        (1, (), [1]),
    ]:
        node.sleep(pause_ms)
        windows.close_idle()
        node.run(windows.follow(ViewChanges(times)))
        assert [(low - START) // HOUR for low, _ in windows.bounds] == expected
        if 2 in expected and times == since(130):
            assert windows.settlement(*windows.bounds[0], LEFT).before == START + 130 * MINUTE
    windows.close()
    node.run(windows.follow(ViewChanges()))
    keep(windows)
    assert not windows.bounds


@pytest.mark.parametrize(("name", "excess_ms", "count"), [("hourly", 0, 1), ("hourly", 1, 0), ("held", 0, 0)])
def test_only_long_and_independent_windows_open(node, cache, monkeypatch, name, excess_ms, count):
    monkeypatch.setattr(open_windows, "WINDOW_MS_MIN", HOUR + excess_ms)
    windows = OpenWindows(node, cache, *analyzed(name)[1:])
    node.run(windows.follow(ViewChanges()))
    assert len(windows.bounds) == count


def test_change_ends_exactly_the_states_and_rows_that_it_touches(node, windows, cache):
    binding = analyzed()[0]
    for minute, table in product(range(3), (None, binding.source, binding.table)):
        keep(windows)
        windows.keep_written(*CURRENT, LEFT, rows_at(START))
        by_device = change_of("a", since(minute), table), change_of("z", since(0))
        node.run(windows.follow(ViewChanges((), by_device) if table else ViewChanges(since(minute))))
        states = windows.settlement(*CURRENT, LEFT).earlier
        expected = (2, [minute == 2, True]) if table else (minute, [True, True]) if minute else None
        assert (states and (len(states.periods), states.is_known.tolist())) == expected
        assert bool(windows.take_written(*CURRENT, LEFT)) == (minute > 0 or table is binding.source)
        assert cache.bytes == (states.size if states else 0)
    windows.keep_written(*CURRENT, LEFT, rows_at(START))
    node.sleep(2 * HOUR)
    windows.close_idle()
    assert not len(cache)


def test_written_rows_serve_only_the_same_slice_and_end_with_any_that_overlaps(windows):
    for numbers, scope in product(([-1], [-1, 0], [0], [0, 1], [1]), (LEFT, RIGHT, ALL_GROUPS)):
        windows.keep_written(*CURRENT, LEFT, rows_at(START))
        (bounds,) = hours(*numbers, origin=START)
        assert bool(windows.take_written(*bounds, scope)) == ((numbers, scope) == ([0], LEFT))
        assert bool(windows.take_written(*CURRENT, LEFT)) == (0 not in numbers or scope == RIGHT)
    windows.keep_written(*CURRENT, LEFT, rows_at(START, START + 1))
    assert windows.take_written(*CURRENT, LEFT) is None


def test_states_in_use_stay_until_their_part_is_divided_or_unsuitable(windows, monkeypatch):
    def kept():
        return [scope for scope in (LEFT, RIGHT, ALL_GROUPS) if windows.settlement(*CURRENT, scope).earlier]

    monkeypatch.setattr(open_windows, "ADDED_CUTS_MAX", 2)
    for scope in (LEFT, RIGHT, ALL_GROUPS):
        keep(windows, scope)
    windows.keep_written(*CURRENT, LEFT, rows_at(START))
    assert kept() == [LEFT, RIGHT]
    windows.divide(*CURRENT, LEFT, ["c", "f"])
    windows.divide(*CURRENT, RIGHT, ["p"])
    assert (kept(), windows.added_cuts(*CURRENT)) == ([RIGHT], ["c", "f"])
    for scope in (GroupScope(NOTHING), LEFT):
        windows.keep(*CURRENT, scope, Settlement(START, None, is_unsuitable=True))
        assert (windows.settlement(*CURRENT, RIGHT) is None) == (scope is LEFT)
