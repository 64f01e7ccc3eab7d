"""When views are refreshed, what their state is, and how long statements wait, for each outcome of a refresh."""

import asyncio
from collections import defaultdict
from datetime import UTC
from itertools import pairwise
from types import SimpleNamespace

import pytest

from iotdb_cluster.cluster.replicas import DISK_FULL_ADVICE
from iotdb_cluster.cluster.transport import AWAIT_REFRESH, AwaitRefresh
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.coordinator.jobs import scheduler
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.tables.view_binding import RefreshStopped
from iotdb_cluster.coordinator.tables.view_waiting import wait_until_current
from iotdb_cluster.coordinator.views import refresher
from iotdb_cluster.coordinator.views.jobs import DerivedTableJobs
from iotdb_cluster.coordinator.views.ranges import RefreshResult
from iotdb_cluster.coordinator.views.services import RefreshSuperseded
from iotdb_cluster.coordinator.views.source_changes import SourceChangeGuard
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.errors import semantic_error
from tests.coordinator.views.lone_node import QUERIES, START, analyzed, do_nothing
from tests.coordinator.views.support import DAY, HOUR
from tests.support.simulated_sessions import SqlSession

DONE, BACKLOG = RefreshResult(True), RefreshResult(False)
BAD_WINDOW = RefreshResult(True, window_error=semantic_error("a zero"))
LOST, FULL = OutcomeUnknown("lost"), OutcomeUnknown(DISK_FULL_ADVICE)
REJECTED, STOPPED, BUG = semantic_error("rejected"), RefreshStopped("stopped"), KeyError("bug")
CALL = StatementCall(SqlSession(None).session, "", UTC, 0, 0, 1)
EXECUTOR = SimpleNamespace(compute=lambda call, work: asyncio.wait_for(work(None), call.timeout_ms / 1000))


class Leader:
    """Runs the jobs of views whose refreshes follow scripts of durations and outcomes. The last step is repeated."""

    def __init__(self, node):
        self.node = node
        self.refreshes = defaultdict(list)  # the start, end and interruption of each, by view
        self.open_bindings = []
        self.has_ended = asyncio.Event()
        handlers = {}
        node.id, node.requests, node.driver = 1, SimpleNamespace(start=1), None
        node.tasks.start = self.start_job
        node.calls = SimpleNamespace(serve=lambda method, handler: handlers.update({method.name: handler}))
        node.send_to_leader = lambda _, method, *arguments: handlers[method.name](*arguments)
        node.meta.wait_for_change = self.has_ended.wait
        self.scheduler = scheduler.JobScheduler(node)
        queries = SimpleNamespace(load=do_nothing)
        self.jobs = DerivedTableJobs(SimpleNamespace(node=node, scheduler=self.scheduler, queries=queries))

    def start_job(self, job, _name):
        self.node.simulation.spawn(job).add_done_callback(lambda _: (self.has_ended.set(), self.has_ended.clear()))

    def start(self, **scripts):
        self.scripts = scripts
        for name in sorted(QUERIES.keys() - scripts):
            self.node.meta.change(changes.DropTable("plant", table=name))
        self.node.simulation.spawn(self.scheduler.run())

    def refresher(self, _services, binding, _counters):
        async def refresh(interruption):
            script, past, began_ms = self.scripts[name], self.refreshes[name], self.node.monotonic_ms()
            scripted.busy_ms, outcome = script[min(len(past), len(script) - 1)]
            await asyncio.sleep(scripted.busy_ms / 1000)
            past.append((began_ms, self.node.monotonic_ms(), interruption))
            if isinstance(outcome, Exception):
                raise outcome.with_traceback(None)
            return outcome

        name = binding.table.name
        scripted = SimpleNamespace(binding=binding, windows=analyzed(name)[1].windows, refresh=refresh)
        scripted.close = lambda: self.open_bindings.remove(binding)
        self.open_bindings.append(binding)
        return scripted

    def pauses(self, count, name="hourly"):
        """Run until a view has been refreshed `count` times, and return the pauses between those refreshes."""
        self.node.simulation.run_until(lambda: len(self.refreshes[name]) >= count)
        return [later[0] - earlier[1] for earlier, later in pairwise(self.refreshes[name])]

    def status(self, name="hourly"):
        return self.jobs.status(self.jobs.progress[self.node.table(name).id])


@pytest.fixture
def leader(node, monkeypatch):
    leader = Leader(node)
    monkeypatch.setattr(scheduler, "leader_replica", lambda *_: None)
    monkeypatch.setattr(refresher, "ViewRefresher", leader.refresher)
    return leader


@pytest.mark.parametrize(
    ("duration_ms", "outcome", "pauses_ms", "state", "failure"),
    [
        (1, DONE, [5_000] * 2, "CURRENT", None),
        (10, DONE, [10_000] * 2, "CURRENT", None),
        (1_000, DONE, [48_000] * 2, "CURRENT", None),
        (20_000, RefreshResult(True, current_busy_ms=12_000), [16_000, 40_000], "CURRENT", None),
        (60_000, DONE, [120_000] * 2, "REFRESHING", None),
        (10, BACKLOG, [190] * 2, "REFRESHING", None),
        (1_000, BACKLOG, [2_000] * 2, "REFRESHING", None),
        (10, RefreshSuperseded(), [190] * 2, "REFRESHING", None),
        (10, LOST, [1_000] * 2, "FAILING", "passing"),
        (3_000, LOST, [3_000] * 2, "FAILING", "passing"),
        (10, REJECTED, [5_000] * 2, "FAILING", "lasting"),
        (10, BAD_WINDOW, [10_000] * 2, "FAILING", "lasting"),
        (10, BUG, [50_000] * 2, "FAILING", "lasting"),
        (10, STOPPED, [5_000] * 2, "FAILING", "stopped"),
    ],
)
def test_outcome_decides_the_pause_and_the_state(node, leader, duration_ms, outcome, pauses_ms, state, failure):
    leader.start(hourly=[(duration_ms, outcome)])
    applied = node.meta.state.applied
    assert leader.pauses(3) == pauses_ms
    status, is_lasting = leader.status(), failure in ("lasting", "stopped")
    is_complete = not failure and getattr(outcome, "is_complete", False)
    assert (status.state, status.lag_ms) == (state, duration_ms if is_complete else node.monotonic_ms())
    flags = status.failure and (status.failure.is_lasting, status.failure.may_quote_rows)
    assert flags == (failure and (is_lasting, failure != "stopped"))
    assert len(list(leader.jobs.warnings())) == is_lasting
    assert len(leader.open_bindings) == (failure != "stopped")
    assert node.table().derivation.stale_since_ms == (failure and START)
    assert node.meta.state.applied == applied + bool(failure)


@pytest.mark.parametrize(("name", "reach_ms"), [("hourly", HOUR), ("held", 3 * HOUR)])
@pytest.mark.parametrize(("margin_ms", "pause_ms"), [(0, 44_000), (1, 200), (8_000, 2_000)])
def test_pause_ends_before_a_ttl_freezes_the_window(node, leader, name, reach_ms, margin_ms, pause_ms):
    node.set_ttl(reach_ms + margin_ms)
    leader.start(**{name: [(3_000, DONE)]})
    assert leader.pauses(2, name) == [pause_ms]


@pytest.mark.parametrize(
    ("other", "share"), [((900, BACKLOG), 1 / 6), ((2_500, DONE), 1 / 3 - 1 / 20), ((900, STOPPED), 1 / 3)]
)
def test_backlog_gets_the_time_that_other_views_leave(leader, other, share):
    leader.start(hourly=[(3_000, BACKLOG)], held=[other])
    assert leader.pauses(2) == [pytest.approx(3_000 / share - 3_000, abs=1)]


def test_view_follows_each_refresh_of_its_source_and_includes_its_lag(node, leader):
    leader.start(hourly=[(10, DONE), (10, DONE), (10, LOST)], daily=[(100, DONE)], held=[(100, DONE)])
    node.sleep(25_000)
    assert [began_ms for began_ms, *_ in leader.refreshes["daily"]] == [0, pytest.approx(300, abs=5), 10_020]
    assert len(leader.refreshes["held"]) == 1
    assert (leader.status("daily").lag_ms, leader.status("daily").failure) == (25_000 - 10_010, None)


def test_refresh_learns_why_changes_have_waited_and_the_lag_is_stored_until_it_ends(node, leader):
    history = [
        ((1, DONE), (True, False, None, INT64_MIN), None),
        ((1, STOPPED), (False, False, None, 1), START),
        ((24_999, LOST), (False, True, None, 1), START),
        ((1, BACKLOG), (False, True, START, 1), START),
        ((1, BAD_WINDOW), (False, False, START, 1), START),
        ((60_000, DONE), (False, False, None, 5), None),
        ((1, DONE), (False, False, START + 65_201, 5), None),
    ]
    leader.start(hourly=[step for step, *_ in history])
    for number, (_, interruption, stale_since_ms) in enumerate(history, 1):
        node.freeze(number)
        leader.pauses(number)
        assert (leader.refreshes["hourly"][-1][2], node.table().derivation.stale_since_ms) == (
            interruption,
            stale_since_ms,
        )


def test_refresher_ends_with_its_definition_and_with_the_leadership(node, leader):
    leader.start(hourly=[(1, DONE)])
    leader.pauses(1)
    node.meta.unseen.append(changes.SetTableTtl("plant", table="meters", ttl_ms=DAY))
    leader.pauses(2)
    assert [binding.ttl_ms for binding in leader.open_bindings] == [DAY]
    node.meta.leads = False
    node.sleep(9_000)
    assert (leader.open_bindings, leader.jobs.progress, len(leader.refreshes["hourly"])) == ([], {}, 2)


@pytest.mark.parametrize(
    ("script", "waited_ms", "failure"),
    [
        ([(10, DONE), (20, DONE)], 20, None),
        ([(150, DONE), (20, DONE)], 70, None),
        ([(150, REJECTED), (3_000, DONE)], 3_050, None),
        ([(10, DONE), (9_000, BACKLOG), (10, BACKLOG), (10, DONE)], 9_210, None),
        ([(10, DONE), (99_000, BACKLOG), (10, LOST), (10, DONE)], 100_020, None),
        ([(10, DONE), (10, LOST), (99_000, DONE)], 100_010, None),
        ([(10, DONE), (10, LOST), (99_000, LOST)], 100_010, LOST.message),
        ([(10, DONE), (20, REJECTED)], 20, "rejected"),
        ([(10, DONE), (20, FULL)], 20, DISK_FULL_ADVICE),
    ],
)
def test_client_waits_without_rests_for_a_refresh_that_begins_later(node, leader, script, waited_ms, failure):
    leader.start(hourly=script)
    node.sleep(100)
    outcome = node.run(wait_until_current(node, EXECUTOR, CALL, node.table()))
    assert (node.monotonic_ms() - 100, outcome and outcome.message) == (waited_ms, failure)


@pytest.mark.parametrize("ticket", [None, (2, 1, 0), (1, 0, 0)])
@pytest.mark.parametrize(("timeout_ms", "waited_ms"), [(1_000, 500), (9_000, 2_000)])
def test_foreign_ticket_is_replaced_and_rests_resume_when_a_client_leaves(node, leader, ticket, timeout_ms, waited_ms):
    leader.start(hourly=[(10, DONE), (3_000, BACKLOG), (1_000, BACKLOG)])
    node.sleep(100)
    request = AwaitRefresh("plant", node.table().id, ticket)
    outcome = node.run(node.send_to_leader(0, AWAIT_REFRESH, request, node.deadline(timeout_ms)))
    assert (outcome.is_current, outcome.ticket, node.monotonic_ms()) == (False, (1, 1, 1), 100 + waited_ms)
    assert leader.pauses(4) == [90, 0, 2_000]
    assert leader.status().state == "REFRESHING"


@pytest.mark.parametrize(
    ("outcome", "text"),
    [
        (FULL, "too full to refresh 'plant.hourly'"),
        (STOPPED, "is stopped"),
        (LOST, "try again"),
        (BUG, "fix its error"),
    ],
)
def test_only_a_shorter_ttl_depends_on_a_refresh(node, leader, outcome, text):
    def response(ttl_ms):
        change = changes.SetTableTtl("plant", table="meters", ttl_ms=ttl_ms)
        return node.run(SourceChangeGuard(node, EXECUTOR, int).before_table_change(CALL, node.table("meters"), change))

    node.set_ttl(DAY)
    leader.start(hourly=[(10, outcome)], held=[(10, DONE)], daily=[(10, REJECTED)])
    assert [response(ttl_ms) for ttl_ms in (None, DAY + 1, DAY)] == [None] * 3
    if outcome in (FULL, STOPPED):
        assert text in response(DAY - 1)
    else:
        with pytest.raises(CallerError, match=text):
            response(DAY - 1)
