"""When a sender reads rows, claims, reports, renews its connection and verifies, and how statements wait for it."""

import pytest

from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.time_ranges import ALL_TIME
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


def test_concurrent_statements_get_their_own_results(current: MemoryLink) -> None:
    asked = {"a": None, "b": ((0, 4),), "c": ALL_TIME}
    tasks = [current.simulation.spawn(current.ask(*item)) for item in asked.items()]
    current.wait(1)
    assert [[table.rows for table in task.result().tables] for task in tasks] == [[], [5], [20]]
    assert current.record.verified_ms is None


def test_a_verification_starts_again_if_the_center_loses_a_table(current: MemoryLink) -> None:
    def drop_table(_: object) -> ChannelError:
        current.center.apply(commands.ChangeTables.of(changes.DropTable("plant", table="meters")))
        return ChannelError("cut")

    current.respond_to(Compare, None, drop_table)
    assert current.verify() == (20, 0, 0, 0)
    assert not current.differences()
