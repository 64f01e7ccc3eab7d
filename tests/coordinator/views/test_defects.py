"""The exact bounds of gaps and of the state STUCK."""

from itertools import product
from types import SimpleNamespace

import pytest

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.coordinator.tables.view_binding import bind_derived_table
from iotdb_cluster.coordinator.tables.view_gaps import gaps_of
from iotdb_cluster.coordinator.views import health
from iotdb_cluster.coordinator.views.gaps import Interruption, MissedWindows
from iotdb_cluster.data.change_tracking import ChangeTracker, TrackerDetail
from iotdb_cluster.tables.changes import RecordMissed
from tests.coordinator.views.lone_node import START, analyzed, hours
from tests.coordinator.views.support import HOUR

LOOKBACKS = pytest.mark.parametrize(("name", "lookback"), [("hourly", 0), ("held", 2 * HOUR)])
ROUTINE = Interruption(False, False, None, INT64_MIN)


@LOOKBACKS
def test_view_is_stuck_exactly_if_its_current_window_is_frozen(node, name, lookback):
    node.sleep(10)
    for erased, hidden in product((-HOUR, 0, 1, 10, 11), (-HOUR, 0, 1)):
        node.freeze(START + erased - lookback, name)
        node.set_ttl(10 - hidden + lookback)
        assert health.is_stuck(node, node.table(name), analyzed(name)[1].windows) == (max(erased, hidden) > 0)
        assert health.is_stuck(node, node.table(name), None) == (erased > 10)


@LOOKBACKS
def test_missed_window_is_a_gap_from_the_moment_that_it_freezes(node, name, lookback):
    node.meta.change(RecordMissed("plant", node.table(name).id, hours(-5, -2, origin=START), ()))
    for erased, hidden in product((0, 1), repeat=2):
        node.freeze(START - 5 * HOUR + erased - lookback, name)
        node.set_ttl(5 * HOUR - hidden + lookback)
        defect = health.find_defect(node, node.table(name), None)
        assert gaps_of(node, node.table(name)) == (hours(-5, origin=START) if erased or hidden else ())
        assert (defect and "only hidden" in defect.message) == (not erased if erased or hidden else None)


@pytest.mark.parametrize(
    ("name", "reasons", "kind", "newest", "expected"),
    [
        ("hourly", {}, "pending", -7, []),
        ("hourly", {}, "inserted", -7, [-9, -8, -7, -6, -5]),
        ("hourly", {"is_new_leader": True}, "pending", -7, []),
        ("hourly", {"is_new_leader": True}, "inserted", None, [-9, -8, -7, -6, -5]),
        ("hourly", {"is_new_leader": True}, "claimed", -9, []),
        ("hourly", {"was_stopped": True}, "pending", -6, [-6, -5]),
        ("hourly", {"was_stopped": True}, "pending", -4, [-9, -8, -7, -6, -5]),
        ("hourly", {"late_since_ms": START - 2 * HOUR}, "claimed", -1, [-6, -5]),
        ("hourly", {"late_since_ms": 0, "erased_before": START - 7 * HOUR + 1}, "pending", -1, [-6, -5]),
        ("held", {"late_since_ms": START - HOUR}, "claimed", -1, [-3]),
        ("held", {}, "claimed", -9, []),
        ("held", {"was_stopped": True}, "claimed", -9, [-9, -8, -7]),
        ("held", {"is_new_leader": True}, "claimed", -9, [-9, -8, -7]),
        ("held", {"is_new_leader": True}, "claimed", -10, []),
    ],
)
def test_frozen_deletes_are_missed_only_after_an_interruption_and_inserts_always(
    node, name, reasons, kind, newest, expected
):
    """The last nine hours have changed, the source keeps four, and the view has a row only in the `newest` hour."""

    async def newest_stored_time(high):
        return None if newest is None or START + newest * HOUR > high else START + newest * HOUR

    node.set_ttl(4 * HOUR)
    reads = SimpleNamespace(newest_stored_time=newest_stored_time, latest_ms=0, plan=analyzed(name)[1])
    missed = MissedWindows(
        node, bind_derived_table(node.meta.state, node.table(name)), analyzed(name)[1].windows, reads
    )
    changed, applied = hours(*range(-9, 0), origin=START), node.meta.state.applied
    detail = TrackerDetail(1, pending_inserts=changed if kind == "inserted" else ())
    tracker = ChangeTracker(None, detail=detail, **{"claimed" if kind == "claimed" else "pending": changed})
    for _ in range(2):
        node.run(missed.record_frozen_changes([tracker], ROUTINE._replace(**reasons)))
    assert node.table(name).derivation.missed == hours(*expected, origin=START)
    assert node.meta.state.applied == applied + bool(expected)


def test_rest_of_a_claim_for_all_times_is_no_gap_of_a_stopped_view(node):
    async def newest_stored_time(_high):
        return None

    node.set_ttl(4 * HOUR)
    windows = analyzed("hourly")[1].windows
    reads = SimpleNamespace(newest_stored_time=newest_stored_time)
    missed = MissedWindows(node, bind_derived_table(node.meta.state, node.table("hourly")), windows, reads)
    hidden = ((windows.domain[0], START - 4 * HOUR - 1),)
    tracker = ChangeTracker(None, pending=hidden, detail=TrackerDetail(5000))
    node.run(missed.record_frozen_changes([tracker], ROUTINE._replace(was_stopped=True)))
    assert node.table("hourly").derivation.missed == ()


def test_reported_times_are_exact_and_few():
    assert [health.time_text(time, "us") for time in (1_000, 1_001)] == ["1970-01-01T00:00:00.001Z", "1001"]
    assert health.time_text(INT64_MAX, "ms") == str(INT64_MAX)
    five = ", ".join(f"{time} to {time + 1}" for time in range(1, 10, 2))
    for end, rest in (10, ""), (14, " and in 2 more ranges"):
        assert health.ranges_text(tuple((time, time) for time in range(1, end, 2)), "ns") == five + rest
