"""How comparisons cut and size their slices, and which values they may overwrite."""

import random
from itertools import product

import pytest

from iotdb_cluster.common.time_ranges import ALL_TIME
from iotdb_cluster.coordinator.links import comparison, new_rows
from iotdb_cluster.links.messages import (
    Compare,
    Reason,
    Refusal,
    Repair,
)
from iotdb_cluster.meta import commands
from tests.coordinator.links.memory_link import MemoryLink


@pytest.mark.parametrize("precision", ["ms", "us"])
@pytest.mark.parametrize(("small_cells", "rows"), [(1_000, [1, 2, 4, 8, 16, 32, 32]), (8, [1, 2, 4, 1, 2, 4])])
def test_small_slices_double_in_length(
    link: MemoryLink, small_cells: int, rows: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(comparison, "SMALL_SLICE_CELLS", small_cells)
    link.insert(range(0, 100 * sum(rows), 100))
    link.start()
    link.flush()
    assert [item.response.written for item in link.exchanges if isinstance(item.request, Repair)] == rows
    assert all((item.piece.high + 1) % 100 == 0 for item in link.sent(Compare))
    size = sum(item.size for item in link.exchanges if isinstance(item.request, Compare | Repair))
    assert (link.show()["sent_rows"], link.show()["sent_bytes"]) == (sum(rows), size)


@pytest.mark.parametrize(("length", "slices"), [(1, 1), (100, 1), (101, 3)])
def test_ranges_of_up_to_a_partition_share_a_slice(current: MemoryLink, length: int, slices: int) -> None:
    current.insert([*range(1_000, 1_000 + length), *range(2_000, 2_000 + length)])
    current.lose_buffer()
    current.flush()
    assert len(current.sent(Compare)) == slices
    current.assert_equal()


def test_large_slices_are_divided_and_only_different_cells_are_sent(link: MemoryLink) -> None:
    rng = random.Random(1)
    rows = {key: {"kw": rng.randbytes(150).hex().encode()} for key in product("abcdefgh", range(100))}
    link.edge.store.put(link.table().id, rows)
    link.round_trip_ms = 6_000  # keeps the target at 8 KiB
    link.start(interval_ms=60_000, max_rate=1_500)
    link.wait(400)
    sizes = [len(request.rows) for request in link.sent(Repair)]
    assert max(sizes) <= 32 * 1024
    assert len(sizes) <= 16
    assert len(link.sent(Compare)) == 1  # the center had no rows
    assert not link.differences()
    link.exchanges.clear()
    del link.rows(link.center)["a", 50]
    assert link.verify() == (800, 1, 0, 0)
    assert sum(len(request.rows) for request in link.sent(Repair)) < sum(sizes) / 4


def test_a_row_that_fits_no_slice_stops_its_table(current: MemoryLink, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(comparison, "SLICE_BYTES_MAX", 1_000)
    monkeypatch.setattr(new_rows, "ROWS_BYTES_MAX", 1_000)
    current.insert([30], b"x" * 2_000)
    assert "a row at time 30" in current.flush().error
    assert "a row at time 30" in current.flush(ALL_TIME).tables[0].error
    current.delete(30, 30)
    current.assert_equal()


@pytest.mark.parametrize("precision", ["ms", "us"])
@pytest.mark.parametrize("has_later_break", [False, True])
def test_outdated_values_overwrite_only_if_they_are_written_again(current: MemoryLink, has_later_break: bool) -> None:
    current.center.apply(commands.AcceptNewEdge("north"))
    current.edge.state.links.break_histories()
    current.assert_equal()
    key = current.table().id
    horizon = current.record.copy_of(key).outdated_before
    times = range(horizon - 3, horizon + 3)
    current.insert([*times, *range(horizon + 10, horizon + 30)], meters="ab")
    current.assert_equal()
    if has_later_break:
        current.delete(horizon + 10, horizon + 30)
        current.flush()
        current.decide(accepts=False)
        current.flush()
        current.insert(range(horizon + 10, horizon + 30), meters="ab")
    current.edge.store.put(key, {row: {"kw": b"old"} for row in product("ab", times)})
    assert current.verify(((times[0], times[-1]),)) == (12, 6, 0, 6)
    for meter, kept in (("a", {("b", time) for time in times[:3]}), ("b", set())):
        assert "keeps values" in current.show()["error"]
        for time in times[:3]:
            current.insert([time], b"new", meter)
        current.lose_buffer()
        current.respond_to(Repair, Refusal(Reason.BUSY), Refusal(Reason.UNAVAILABLE, "down"))
        assert current.verify()[1:] == (0, 0, len(kept))
        assert current.differences() == kept
    current.assert_equal()
