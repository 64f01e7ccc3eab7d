"""When a sender reads rows, claims, reports, renews its connection and verifies, and how statements wait for it."""

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.time_ranges import ALL_TIME
from iotdb_cluster.common.time_units import DAY_MS, HOUR_MS
from iotdb_cluster.coordinator.links import jobs
from iotdb_cluster.links.messages import Append, Appended, Compare, Declare, Hello, Reason, Refusal
from iotdb_cluster.meta import commands
from iotdb_cluster.runtime.channels import ChannelError
from iotdb_cluster.tables import changes
from tests.coordinator.links.memory_link import MemoryLink


@pytest.mark.parametrize(("interval_s", "round_s", "report_s", "renewal_s"), [(2, 10, 30, 120), (40, 40, 41, 1_200)])
def test_the_interval_sets_the_schedule(
    link: MemoryLink, interval_s: int, round_s: int, report_s: int, renewal_s: int
) -> None:
    link.start(interval_ms=1_000 * interval_s)
    link.flush()
    for change, due_s in ((lambda: link.insert([1]), interval_s), (lambda: link.delete(1, 1), round_s)):
        link.flush()
        change()
        link.wait(due_s - 0.2)
        assert link.differences()
        assert link.show()["state"] == "CURRENT"
        link.wait(0.4)
        assert not link.differences()
    entries = len(link.edge.group.log)
    link.wait(2 * renewal_s)
    assert link.pauses_s(Hello) == [pytest.approx(renewal_s, abs=interval_s)]  # the second connection has sent no rows
    assert link.pauses_s(Append)[-2:] == [report_s] * 2
    assert len(link.edge.group.log) == entries
    assert link.edge.clock.wall_ms() - link.record.complete_until_ms <= 1_000 * (60 + 2 * round_s)


def test_an_idle_connection_is_renewed_hourly_even_over_a_cut_line(link: MemoryLink) -> None:
    link.respond_to(Hello, None, None, ChannelError("cut"))
    link.center.registered = [1, 2]
    link.start(interval_ms=HOUR_MS // 4)
    link.wait(3_602)
    for _ in range(2):
        assert link.show()["lag_ms"] < 3_000
        link.wait(3_600)
    assert link.pauses_s(Hello)[:3] == [3_600, 3_600, 0]
    assert len(link.sent(Declare)) == 1


def test_progress_is_recorded_once_a_minute_at_both_ends(current: MemoryLink) -> None:
    before = current.edge.state.applied, current.center.state.applied
    current.wait(100)
    assert (current.edge.state.applied - 1, current.center.state.applied - 1) == before


def test_a_filling_buffer_is_emptied_at_once(current: MemoryLink) -> None:
    before = current.show()
    for time in range(20, 28):
        current.insert([time], meters="ab")
    current.edge.group.is_filling.set()
    current.wait(0.1)
    assert not current.differences()
    size = sum(len(batch.rows) for request in current.sent(Append) for batch in request.batches)
    assert (current.show()["sent_rows"], current.show()["sent_bytes"]) == (36, before["sent_bytes"] + size)
    assert not any(request.report for request in current.sent(Append))
    assert not any(item.response.now_ms for item in current.exchanges)


@pytest.mark.parametrize(
    ("reason", "refusals", "is_compared"),
    [
        (Reason.UNKNOWN_DEVICES, 2, False),
        (Reason.UNKNOWN_DEVICES, 3, True),
        (Reason.UNDECLARED, 1, False),
        (Reason.TABLE, 1, True),
    ],
)
def test_refused_new_rows_are_repeated_or_compared(
    current: MemoryLink, reason: Reason, refusals: int, is_compared: bool
) -> None:
    current.respond_to(Append, *[Appended({"meters": Refusal(reason)})] * refusals)
    for claim in range(3):  # skipped rows may belong to either of the next two claims
        current.insert([30 + claim], meters="b")
        current.wait(11)
        assert bool(current.sent(Compare)) == (is_compared and claim < 2)
        assert bool(current.sent(Declare)) == (reason is Reason.UNDECLARED and claim == 0)
        current.assert_equal()


def test_new_rows_and_the_status_do_not_wait_for_comparisons(link: MemoryLink) -> None:
    link.insert(range(0, 20_000, 100))
    link.round_trip_ms = 200
    link.start(interval_ms=60_000)
    link.wait(1)
    link.insert([-1])
    link.wait(2)
    assert ("a", -1) in link.rows(link.center)
    (table,) = link.jobs.statuses()[0].tables
    assert (table.state, table.complete_until_ms) == ("CATCHING_UP", None)
    assert 0 < table.unsent[0][0] <= min(time for _, time in link.differences())


def test_nothing_is_complete_while_slots_move(current: MemoryLink) -> None:
    until_ms = current.show()["complete_until"]
    current.edge.group.is_receiving = True
    for seconds, state in ((19, "CURRENT"), (3, "CATCHING_UP")):
        current.wait(seconds)
        assert (current.show()["state"], current.show()["complete_until"]) == (state, until_ms)
    assert not current.simulation.run(current.ask("ticket")).is_done
    current.edge.group.is_receiving = False
    assert current.simulation.run(current.ask("ticket")).is_done


@pytest.mark.parametrize("outage", ["cut", "restart", "pause"])
def test_changes_and_new_tables_are_tracked_during_an_outage(link: MemoryLink, outage: str) -> None:
    link.start(since=5)
    link.wait(15)
    link.intercept = lambda _: ChannelError("cut")
    if outage != "cut":
        link.edge.apply(commands.PauseLink("center", "paused" if outage == "pause" else None))
        link.restart_sender()
    link.insert(range(8))
    link.wait(15)
    assert link.jobs.statuses()[0].tables[0].unsent == ((5, 7),)
    assert link.record.complete_until_ms == link.show()["complete_until"]
    link.create("pumps")
    for _ in range(2):
        link.wait(15)
        assert [table.unsent for table in link.jobs.statuses()[0].tables] == [((5, 7),), ((5, INT64_MAX),)]
    assert link.flush().error == ("paused" if outage == "pause" else "cut")


def test_waiting_statements_are_limited_and_expire(current: MemoryLink, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "WAITERS_MAX", 2)
    current.edge.group.is_receiving = True
    for ticket in "aba":
        assert not current.simulation.run(current.ask(ticket)).is_done
    current.wait(5.5)
    with pytest.raises(CallerError, match="already waiting"):
        current.simulation.run(current.ask("c"))
    current.wait(1)
    assert not current.simulation.run(current.ask("c")).is_done
    current.edge.scheduler.may_read = False
    assert current.flush().error == "a restore is running"


def test_concurrent_statements_get_their_own_results(current: MemoryLink) -> None:
    asked = {"a": None, "b": ((0, 4),), "c": ALL_TIME}
    tasks = [current.simulation.spawn(current.ask(*item)) for item in asked.items()]
    current.wait(1)
    assert [[table.rows for table in task.result().tables] for task in tasks] == [[], [5], [20]]
    assert current.record.verified_ms is None


def test_the_daily_verification_runs_once_a_day(current: MemoryLink) -> None:
    current.insert([time := current.edge.clock.wall_ms()])
    current.assert_equal()
    for _ in range(2):
        current.rows(current.center)["b", time] = current.rows(current.center).pop(("a", time))
        for node in (current.edge, current.center):
            node.clock.jump(DAY_MS - 10_000)
        for differences in (2, 1):
            current.wait(6)
            assert len(current.differences()) == differences
        (table,) = current.jobs.statuses()[0].tables
        assert (table.repaired_rows, table.surplus_rows) == (1, 1)


def test_a_verification_starts_again_if_the_center_loses_a_table(current: MemoryLink) -> None:
    def drop_table(_: object) -> ChannelError:
        current.center.apply(commands.ChangeTables.of(changes.DropTable("plant", table="meters")))
        return ChannelError("cut")

    current.respond_to(Compare, None, drop_table)
    assert current.verify() == (20, 0, 0, 0)
    assert not current.differences()
