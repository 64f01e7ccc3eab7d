"""Verifications that meet new and dropped tables, changing rows, other statements and a cut line."""

from itertools import groupby

import pytest

from iotdb_cluster.common.time_ranges import ALL_TIME
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.links.messages import Append, Compare, Declare, Hello, Reason, Refusal, Repair
from iotdb_cluster.meta import commands
from iotdb_cluster.runtime.channels import ChannelError, RequestTooLarge
from iotdb_cluster.tables import changes
from tests.coordinator.links.memory_link import MemoryLink


def results(link: MemoryLink) -> dict[str, tuple]:
    return {table.name: (table.rows, table.repaired, table.changing) for table in link.flush(ALL_TIME).tables}


def during_first_read(link: MemoryLink, action: object) -> None:
    actions = [action]
    link.edge.store.on_read = lambda _: actions and actions.pop()()


@pytest.mark.parametrize("change", ["drop", "create"])
def test_a_verification_reports_the_tables_that_exist_throughout(current: MemoryLink, change: str) -> None:
    current.create("pumps")
    current.insert(range(0, 900, 100), name="pumps")
    current.assert_equal()
    drop = commands.ChangeTables.of(changes.DropTable("plant", table="pumps"))
    during_first_read(current, lambda: current.edge.apply(drop) if change == "drop" else current.create("valves"))
    assert results(current) == {"meters": (20, 0, ())} | ({} if change == "drop" else {"pumps": (9, 0, ())})
    assert current.sent(Hello) == []


def test_rows_that_change_meanwhile_are_left_out_and_not_counted_as_repaired(current: MemoryLink) -> None:
    del current.rows(current.center)["a", 3]
    during_first_read(current, lambda: current.insert([10], b"2"))
    current.rows(current.center)["a", 10] = {"kw": b"0"}
    assert results(current) == {"meters": (19, 1, ((10, 10),))}
    current.assert_equal()


def test_a_verification_is_repeated_if_the_center_has_lost_the_table_before_a_new_connection(
    current: MemoryLink,
) -> None:
    current.create("pumps")
    current.insert([1, 5_000], name="pumps")
    current.assert_equal()

    def is_last(request: object) -> bool:
        return isinstance(request, Compare) and request.piece.high >= 5_000

    def lose_table(_: object) -> ChannelError:
        current.intercept = lambda _: None
        current.center.apply(commands.ChangeTables.of(changes.DropTable("plant", table="meters")))
        return ChannelError("cut")

    current.intercept = lambda request: lose_table if is_last(request) else None
    assert results(current) == {"meters": (20, 0, ()), "pumps": (2, 0, ())}
    assert current.sent(Hello)
    assert not current.differences()


def test_the_daily_verification_gives_way_to_a_statement_and_then_starts_again(current: MemoryLink) -> None:
    current.insert([now := current.edge.clock.wall_ms()])
    current.assert_equal()
    current.round_trip_ms = 500
    for node in (current.edge, current.center):
        node.clock.jump(DAY_MS)
    current.simulation.run_until(lambda: bool(current.sent(Compare)))
    assert [table.rows for table in current.flush(((0, 4),)).tables] == [5]
    assert current.record.verified_ms is None
    current.wait(5)
    assert current.record.verified_ms >= now + DAY_MS
    assert [is_daily for is_daily, _ in groupby(item.piece.high > 4 for item in current.sent(Compare))] == [
        True,
        False,
        True,
    ]


@pytest.mark.parametrize("kind", [Append, Compare, Repair])
@pytest.mark.parametrize("reason", list(Reason))
def test_each_refusal_has_its_effect_and_loses_nothing(current: MemoryLink, kind: type, reason: Reason) -> None:
    current.respond_to(kind, Refusal(reason, "why"))
    current.insert([30])
    if kind is not Append:
        current.lose_buffer()
    current.simulation.run_until(lambda: any(isinstance(item.response, Refusal) for item in current.exchanges))
    current.wait(0.05)
    status = current.show()
    of_connection = Reason.UNAVAILABLE, Reason.UNKNOWN_EDGE, Reason.INCOMPATIBLE, Reason.LOST_ROWS
    if reason in of_connection or kind is Append:
        assert (status["state"], status["error"]) == (
            "FAILING" if reason is Reason.INCOMPATIBLE else "CONNECTING",
            "why",
        )
    else:
        assert (status["error"] or "").endswith("why") == (reason is Reason.TABLE)
        assert bool(current.sent(Declare)) == (reason is Reason.UNDECLARED)
    assert (status["complete_until"] is None) == (reason is Reason.LOST_ROWS)
    current.flush()
    assert len(current.sent(Hello)) == (reason in of_connection or kind is Append)
    current.assert_equal()


def test_new_rows_that_a_proxy_refuses_are_compared(current: MemoryLink) -> None:
    current.intercept = lambda request: (
        RequestTooLarge("413") if isinstance(request, Append) and any(batch.rows for batch in request.batches) else None
    )
    current.insert([30])
    current.wait(11)
    assert (current.differences(), len(current.sent(Repair)), current.sent(Hello)) == (set(), 1, [])


def test_a_proxy_that_refuses_even_empty_batches_is_reported(current: MemoryLink) -> None:
    current.intercept = lambda request: RequestTooLarge("413") if getattr(request, "batches", ()) else None
    current.wait(120)
    assert "413" in (current.show()["error"] or "")
    current.intercept = lambda _: None
    current.insert([30])
    current.wait(120)
    assert (current.differences(), current.show()["error"]) == (set(), None)
