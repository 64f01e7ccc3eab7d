"""What the listing and `doctor` say about each combination of defects in a view and in its source."""

from itertools import product
from types import SimpleNamespace

import pytest
from msgspec import structs

from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.coordinator.jobs import scheduler
from iotdb_cluster.coordinator.views import jobs, refresher
from iotdb_cluster.coordinator.views.health import ranges_text
from iotdb_cluster.coordinator.views.suspects import clear_empty_suspects, suspect_windows
from iotdb_cluster.tables import changes
from tests.coordinator.views.lone_node import START, analyzed, hours
from tests.coordinator.views.support import DAY, HOUR
from tests.coordinator.views.test_schedule import DONE, LOST, REJECTED, Leader

OUTCOMES = {"failing": REJECTED, "interrupted": LOST}
CONDITIONS = "healthy", "failing", "interrupted", "stuck", "gap", "suspect", "unfrozen suspect"
STATES = {"stuck": "STUCK", "gap": "INCOMPLETE", "suspect": "INCOMPLETE"}
MESSAGES = {
    "failing": "rejected",
    "interrupted": "lost",
    "stuck": "new rows do not reach it",
    "gap": "it lacks changes in the frozen windows",
    "suspect": "release 0.6.0 may have stored wrong values",
}


@pytest.fixture
def leader(node, monkeypatch):
    leader = Leader(node)
    monkeypatch.setattr(scheduler, "leader_replica", lambda *_: None)
    monkeypatch.setattr(refresher, "ViewRefresher", leader.refresher)
    return leader


def recreate(node, name, suspect):
    """Create a view again with these suspect windows, as if it came from release 0.6.0."""
    view, source = node.table(name), node.table("hourly" if name == "daily" else "meters")
    definition = structs.replace(view.derivation, source_id=source.id, suspect=suspect)
    node.meta.change(changes.DropTable("plant", table=name))
    node.meta.change(changes.DefineDerivedTable("plant", name, view.columns, definition, None, None, False, False))


def impose(node, name, condition):
    recreate(node, name, hours(*{"suspect": [-48], "unfrozen suspect": [0]}.get(condition, []), origin=START))
    if condition == "gap":
        node.meta.change(changes.RecordMissed("plant", node.table(name).id, hours(-48, -46, origin=START), ()))
    node.freeze(START + 2 * DAY if condition == "stuck" else START - DAY, name)


@pytest.mark.parametrize(("of_source", "of_reader"), list(product(CONDITIONS, repeat=2)))
def test_a_view_reports_its_own_defect_or_else_that_of_its_source(node, leader, of_source, of_reader):
    conditions = {"hourly": of_source, "daily": of_reader}
    for name, condition in conditions.items():
        impose(node, name, condition)
    leader.start(**{name: [(1, OUTCOMES.get(condition, DONE))] for name, condition in conditions.items()})
    node.sleep(500)

    defects = {"hourly": of_source, "daily": of_reader if of_reader in STATES else of_source}
    for name, condition in conditions.items():
        status, defect = leader.status(name), defects[name]
        assert status.state == ("FAILING" if condition in OUTCOMES else STATES.get(defect, "CURRENT"))
        if condition in MESSAGES:
            assert MESSAGES[condition] in status.failure.message
        elif defect in STATES:
            assert status.failure.message.startswith(f"its source is {STATES[defect]}")
        else:
            assert (status.failure and status.failure.message[:30]) == (
                "its source cannot be refreshed" if defect == "failing" else None
            )
        assert not status.failure or status.failure.is_lasting == (condition != "interrupted")
        assert leader.jobs.gap_count(leader.jobs.progress[node.table(name).id]) == 2 * (condition == "gap")

    def views_with(wanted, by_view):
        return [f"plant.{name}" for name in sorted(by_view) if by_view[name] == wanted]

    expected = []
    if failing := views_with("failing", conditions):
        expected.append((f"{len(failing)} of 2 materialized views cannot be refreshed", []))
    for defect, text in (("stuck", "are stuck and ignore new rows"), ("gap", "have gaps in their history")):
        if names := views_with(defect, defects):
            expected.append((f"{len(names)} of 2 materialized views {text}", names))
    if names := views_with("suspect", conditions):
        expected.append(("materialized views may have wrong values from release 0.6.0", names))
    findings = (finding.what.removesuffix(")").partition(" (") for finding in leader.jobs.warnings())
    assert [(text, sorted(filter(None, names.split(", ")))) for text, _, names in findings] == expected


@pytest.mark.parametrize(("outcome", "is_reported"), [(REJECTED, True), (LOST, False)])
def test_unfrozen_suspects_are_reported_if_no_refresh_will_correct_them(node, leader, outcome, is_reported):
    impose(node, "hourly", "unfrozen suspect")
    leader.start(hourly=[(1, outcome)])
    node.sleep(500)
    assert any("0.6.0 (plant.hourly)" in finding.what for finding in leader.jobs.warnings()) == is_reported


def test_a_finding_names_only_the_first_views(node, leader, monkeypatch):
    monkeypatch.setattr(jobs, "VIEWS_NAMED_MAX", 1)
    impose(node, "hourly", "gap")
    impose(node, "daily", "healthy")
    leader.start(hourly=[(1, DONE)], daily=[(1, DONE)])
    node.sleep(500)
    (finding,) = leader.jobs.warnings()
    assert (finding.what[:6], finding.what.count("plant.")) == ("2 of 2", 1)


@pytest.mark.parametrize("stored", [(), (1,), (0, 3), (2, 6, 9), (4, 5)])
def test_suspect_ranges_shrink_to_the_windows_between_their_rows(node, stored):
    async def stored_extent(low, high):
        times = [hour * HOUR for hour in stored if low <= hour * HOUR <= high]
        return ((min(times), max(times)),) if times else ()

    ranges = range(4), range(6, 10)
    recreate(node, "hourly", hours(*ranges[0], *ranges[1]))
    reads = SimpleNamespace(stored_extent=stored_extent, plan=analyzed()[1])
    node.run(clear_empty_suspects(node, node.table(), reads))
    with_rows = [[hour for hour in stored if hour in each] for each in ranges]
    assert suspect_windows(node, node.table()) == hours(
        *(hour for own in with_rows if own for hour in range(own[0], own[-1] + 1))
    )


def test_a_range_without_a_start_is_not_shown_as_a_number():
    assert ranges_text([(INT64_MIN + DAY, DAY - 1)], "ms") == "the start to 1970-01-02T00:00:00Z"
    assert ranges_text([(-DAY, DAY - 1)], "ms") == "1969-12-31T00:00:00Z to 1970-01-02T00:00:00Z"
