"""How deletes are counted, held and decided, and which times they cannot reach."""

import pytest

from iotdb_cluster.common.link_records import LinkOptions
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.coordinator.links import listings, site_tables
from iotdb_cluster.links import messages
from iotdb_cluster.links.messages import Announce, Compare
from iotdb_cluster.meta import commands
from tests.coordinator.links.memory_link import DELETES_PER_DAY, MemoryLink


def held_rows(link: MemoryLink) -> tuple[int, int]:
    return link.show()["held_deletes"], link.show(listings.sites_result)["held_deletes"]


@pytest.mark.parametrize("meter", ["", "b"])
def test_the_allowance_covers_exactly_its_rows_each_day(
    current: MemoryLink, meter: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    current.insert(range(100, 100 + DELETES_PER_DAY), meters="b")
    current.assert_equal()
    monkeypatch.setattr(site_tables, "SLICE_BYTES_MAX", 250)
    current.delete(100, 200, meter)
    current.flush()
    assert [(item.rows, item.newest) for item in current.sent(Announce)] == [(10, 109)]
    current.assert_equal()
    current.center.clock.jump(DAY_MS)
    current.delete(0, 9)
    assert current.flush().is_done
    current.delete(10, 10)
    assert "deletion of 1 rows of the table 'meters': accept or reject" in current.flush().error


@pytest.mark.parametrize(("change", "rows"), [("nothing", 15), ("later insert", 15), ("insert", 14), ("delete", 16)])
def test_held_deletes_are_counted_again_a_minute_after_a_change(current: MemoryLink, change: str, rows: int) -> None:
    current.delete(5, 50)
    current.flush()
    current.exchanges.clear()
    if change == "delete":
        current.delete(0, 0)
    elif change != "nothing":
        current.insert([19 if change == "insert" else 20])
    current.wait(55)
    assert held_rows(current) == (15, 15)
    assert current.pauses_s(Announce) == [10] * 4
    assert current.sent(Compare) == []
    current.wait(20)
    assert held_rows(current) == (rows, rows)
    assert bool(current.sent(Compare)) == (rows != 15)
    current.decide(accepts=True)
    current.assert_equal()


@pytest.mark.parametrize("accepts", [False, True])
def test_a_decision_does_not_cover_a_later_delete(current: MemoryLink, accepts: bool) -> None:
    current.insert(range(20, 40))
    current.delete(0, 14)
    current.flush()
    current.delete(20, 31)
    current.wait(11)
    current.decide(accepts=accepts)
    current.flush()
    assert held_rows(current) == (12, 12)
    assert len(current.differences()) == (12 if accepts else 27)
    assert current.record.copy_of(current.table().id).kept_deletes == ()


def test_rows_that_appear_after_the_count_are_counted_again(current: MemoryLink) -> None:
    def add_rows(decision: messages.Decision) -> messages.Decision:
        current.rows(current.center).update({("b", time): {"kw": b"1"} for time in range(8)})
        return decision

    current.respond_to(Announce, add_rows)
    current.delete(0, 7)
    current.flush()
    assert held_rows(current) == (16, 16)


@pytest.mark.parametrize("is_recorded", [False, True])
def test_a_hold_ends_when_the_center_has_removed_the_rows(current: MemoryLink, is_recorded: bool) -> None:
    current.delete(0, 19, is_recorded=is_recorded)
    assert "accept or reject" in current.flush().error
    assert current.show()["held_deletes"] == 20
    current.rows(current.center).clear()
    if is_recorded:
        current.restart_sender()
    current.assert_equal()


@pytest.mark.parametrize("precision", ["ms", "us"])
@pytest.mark.parametrize("meter", ["", "a"])
@pytest.mark.parametrize("bound", ["since", "horizon"])
def test_a_delete_reaches_its_bound_and_nothing_earlier(
    current: MemoryLink, bound: str, meter: str, precision: str
) -> None:
    if bound == "since":
        current.edge.apply(commands.AlterLink("center", None, None, LinkOptions(since=15)))
    else:
        current.delete(0, 14)
        current.flush()
        current.center.apply(commands.DecideDeletes("north", False, 15 if precision == "ms" else 15_000))
    current.flush()
    current.delete(0, 15, meter)
    assert current.flush().is_done
    assert current.differences() == {("a", time) for time in range(15)}
    assert current.record.copy_of(current.table().id).kept_deletes == (() if bound == "since" else ((0, 14),))
