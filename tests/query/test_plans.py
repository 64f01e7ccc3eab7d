"""Query plans: result headers, errors, calendar windows, TTL, and the requests that plans send."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any
from zoneinfo import ZoneInfo

import numpy as np
import pytest
from msgspec.structs import replace

from iotdb_cluster.common.errors import CallerError, CorruptData
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query import codec, drive, is_planned, prepare
from iotdb_cluster.query import requests as query_requests
from iotdb_cluster.query.aggregation.windows import FixedWindows, MonthWindows, add_months
from iotdb_cluster.query.devices.series_reads import scan_parts, state_parts
from iotdb_cluster.query.plan import QueryContext
from iotdb_cluster.sql.ast.show import ShowSystem
from tests.query.naive_database import NaiveDatabase


@pytest.fixture
def filled() -> NaiveDatabase:
    """Return a database in which six series have points at the times 0, 10, ..., 990."""
    database = NaiveDatabase(batch_rows=10, interval=300)
    for path, kind in [
        ("root.sg.d1.i", DataType.INT32),
        ("root.sg.d1.f", DataType.FLOAT),
        ("root.sg.d1.t", DataType.TEXT),
        ("root.sg.d1.b", DataType.BOOLEAN),
        ("root.sg.d2.i", DataType.INT64),
        ("root.other.d1.i", DataType.INT32),
    ]:
        database.create(path, kind)
        for time in range(0, 1000, 10):
            constants = {DataType.TEXT: b"x", DataType.BOOLEAN: True}
            database.put(path, time, constants.get(kind, time // 10))
    return database


EXPECTED_ERRORS = {
    "SELECT i, count(i) FROM root.sg.d1": (401, ""),
    "SELECT count(i) FROM root.sg.d1 ALIGN BY DEVICE": None,
    "SELECT count(i) FROM root.sg.d1 GROUP BY LEVEL = 1 ALIGN BY DEVICE": (411, "group by level does not support"),
    "SELECT count(i) FROM root.sg.d1 GROUP BY ([0, 9), 3ms) DISABLE ALIGN": (411, "GROUPBYTIME doesn't support"),
    "SELECT i FROM root.sg.d1 WHERE time = 3 FILL (INT32[previous]) DISABLE ALIGN": (411, "FILL doesn't support"),
    "SELECT LAST i FROM root.sg.d1 DISABLE ALIGN": (411, "Disable align cannot be applied to LAST query."),
    "SELECT LAST i FROM root.sg.d1 ALIGN BY DEVICE": (411, "Last query does not support align by device."),
    "SELECT LAST i FROM root.sg.d1 WHERE i > 3": (411, "Only '>' and '>=' are supported in LAST query"),
    "SELECT i FROM root.sg.d1, root.sg.d2 ALIGN BY DEVICE": (411, "The data types of the same measurement column"),
    "SELECT d1.i FROM root.sg ALIGN BY DEVICE": (411, "The paths of the SELECT clause can only be single level."),
    "SELECT sin(i) FROM root.sg.d1 ALIGN BY DEVICE": (411, "ALIGN BY DEVICE clause is not supported in UDF queries."),
    "SELECT i AS x FROM root.sg.*": (411, "alias 'x' can only be matched with one time series"),
    "SELECT i FROM root.sg.d1 WHERE no > 1": (411, "Unknown time series root.sg.d1.no in `where clause`"),
    "SELECT i FROM root.sg.d1 WHERE no > 1 ALIGN BY DEVICE": (411, "Unknown time series root.sg.d1.no in"),
    "SELECT i FROM root.sg.d1 WHERE root.no.d.s > 1 ALIGN BY DEVICE": (411, "Unknown time series root.no.d.s in"),
    "SELECT i FROM root.sg.d1 SLIMIT 1 SOFFSET 1": (411, "The value of SOFFSET (1) is equal to or exceeds"),
    "SELECT sum(t) FROM root.sg.d1": (411, "Unsupported data type in aggregation SUM : TEXT"),
    "SELECT avg(b) FROM root.sg.d1": (411, "Unsupported data type in aggregation AVG : BOOLEAN"),
    "SELECT first_value(i) FROM root.sg.* GROUP BY LEVEL = 1": (411, "Aggregate among unmatched data types"),
    "SELECT top_k(i) FROM root.sg.d1": (411, 'attribute "k" is required but was not provided.'),
    "SELECT top_k(i, 'k'='0') FROM root.sg.d1": (411, "k has to be greater than 0 and less than or equal to 1000."),
    "SELECT sin(t) FROM root.sg.d1": (411, "the data type of the input series (index: 0) is not valid."),
    "SELECT sin(i, f) FROM root.sg.d1": (411, "the number of the input series is not valid. expected: 1. actual: 2."),
    "SELECT nope(i) FROM root.sg.d1": (411, "UDF NOPE has not been registered"),
    "SELECT i FROM root.sg.d1 FILL (INT32[previous])": (303, "Slice query must select a single time point"),
    "SELECT t FROM root.sg.d1 WHERE time = 3 FILL (TEXT[linear])": (303, "type TEXT cannot use linear fill function"),
    "SELECT i FROM root.sg.d1 WHERE time = 3 FILL (ALL[previous])": (303, ""),
    "SELECT count(i) FROM root.sg.d1 GROUP BY ([0, 9), 3ms) FILL (ALL[previous])": (303, "Group By Fill only"),
    "SHOW TIMESERIES WHERE nothing = v": (303, "The key nothing is not a tag."),
    "COUNT TIMESERIES root.no.such": (304, "Path [root.no.such] does not exist"),
}  # fmt: skip


@pytest.mark.parametrize("text", sorted(EXPECTED_ERRORS))
def test_invalid_0_12_query_fails_with_the_expected_code_and_message(filled: NaiveDatabase, text: str) -> None:
    expected = EXPECTED_ERRORS[text]
    if expected is None:
        filled.query(text)
        return
    with pytest.raises(CallerError) as caught:
        filled.query(text)
    assert caught.value.code == expected[0]
    assert expected[1] in caught.value.message
    assert not filled.streams


def test_query_over_too_many_series_is_rejected_unless_slimit_narrows_it() -> None:
    database = NaiveDatabase()
    for number in range(1002):
        database.create(f"root.sg.d.s{number}", DataType.INT32)
    with pytest.raises(CallerError, match="Too many paths in one query!"):
        database.query("SELECT * FROM root")
    plan, _ = database.query("SELECT * FROM root SLIMIT 3 SOFFSET 1000")
    assert plan.header.columns == ("root.sg.d.s998", "root.sg.d.s999")


def test_result_header_describes_the_columns_of_each_query_form(filled: NaiveDatabase) -> None:
    raw = filled.prepare("SELECT i, f, i FROM root.sg.d1").header
    assert (raw.columns, raw.physical) == (("root.sg.d1.i", "root.sg.d1.f", "root.sg.d1.i"), (0, 1, 0))
    assert raw.name_index == {"root.sg.d1.i": 0, "root.sg.d1.f": 1}
    assert (raw.operation, raw.ignore_time, raw.non_align) == ("QUERY", False, False)
    # Two aliases of one series are two physical columns, because clients count the entries of this map.
    two = filled.prepare("SELECT i AS a, i AS b FROM root.sg.d1").header
    assert two.name_index == {"a": 0, "b": 1}
    assert filled.prepare("SELECT i FROM root.sg.d1 DISABLE ALIGN").header.non_align
    level = filled.prepare("SELECT count(*) FROM root GROUP BY LEVEL = 1").header
    assert (level.columns, level.name_index, level.ignore_time) == (
        ("count(root.other.*.*)", "count(root.sg.*.*)"), None, True,
    )  # fmt: skip
    device = filled.prepare("SELECT i, 'c', no FROM root.sg.d1 ALIGN BY DEVICE").header
    assert device.columns == ("Device", "i", "'c'", "no")
    assert [kind.name for kind in device.types] == ["TEXT", "INT32", "TEXT", "TEXT"]
    assert filled.prepare("SELECT nothing FROM root.sg.d1").header.columns == ()
    functions = filled.query("SHOW FUNCTIONS")[1]
    assert functions.columns[0].tolist()[:2] == [b"ABS", b"ACOS"]
    assert len(functions) == 36


def test_a_constant_column_repeats_its_text(filled: NaiveDatabase) -> None:
    _, rows = filled.query("SELECT i, 'c' FROM root.sg.d1 LIMIT 2 ALIGN BY DEVICE")
    assert rows.columns[2].tolist() == [b"'c'", b"'c'"]


def test_limit_and_offset_are_pushed_into_read_requests(filled: NaiveDatabase) -> None:
    filled.query("SELECT count(i) FROM root.sg.d1 GROUP BY ([0, 100000000000), 1ms) LIMIT 3 OFFSET 5")
    (aggregate,) = [request for request in filled.requests if isinstance(request, query_requests.Aggregate)]
    assert aggregate.starts.tolist() == [5, 6, 7]
    plan, rows = filled.query("SELECT i FROM root.sg.d1 WHERE time > 5 LIMIT 4")
    assert len(rows) == 4
    # With a value filter, four matching rows may be far apart.
    assert len(filled.query("SELECT i FROM root.sg.d1 WHERE i > 5 LIMIT 4")[1]) == 4
    few, many = [request.batch_rows for request in filled.requests if isinstance(request, query_requests.Scan)]
    assert (few, many) == (4, 10_000)
    assert isinstance(filled.requests[-1], query_requests.CloseScan)
    assert plan.ended


def test_conditions_on_time_bound_the_scan(filled: NaiveDatabase) -> None:
    filled.query("SELECT i FROM root.sg.d1 WHERE time >= 100 and (time < 200 or time > 900) and f > 3")
    scans = [request for request in filled.requests if isinstance(request, query_requests.Scan)]
    assert [scan.span for scan in scans] == [(100, 199), (901, (1 << 63) - 1)]
    assert [item.name for item in scans[0].parts[0].measurements] == ["i", "f"]


def test_impossible_conditions_read_nothing(filled: NaiveDatabase) -> None:
    filled.query("SELECT i FROM root.sg.d1 WHERE time > 5 and time < 3")
    filled.query("SELECT count(i) FROM root.sg.d1 WHERE time > 5 and time < 3")
    assert {type(request) for request in filled.requests} == {query_requests.MatchSeries}


def test_failed_read_request_leaves_no_cursor_open(filled: NaiveDatabase) -> None:
    for text in ("SELECT i FROM root.sg.* WHERE i > 3", "SELECT count(i) FROM root.sg.* WHERE i > 3"):
        plan = filled.prepare(text)
        pulls = 0

        def respond(request: Any) -> Any:
            nonlocal pulls
            pulls += isinstance(request, query_requests.Pull)
            if pulls == 3 and isinstance(request, query_requests.Pull):
                raise CallerError(411, "gone")  # type: ignore[arg-type]
            return filled.respond(request)

        with pytest.raises(CallerError, match="gone"):
            drive(plan.fetch(1000), respond)
        drive(plan.close(), filled.respond)
        assert not filled.streams


def test_closing_an_abandoned_query_closes_its_cursors(filled: NaiveDatabase) -> None:
    for text in ("SELECT i FROM root.sg.*", "SELECT count(i) FROM root.sg.* WHERE i > 3"):
        plan = filled.prepare(text)
        steps = plan.fetch(1000)
        request = next(steps)
        while not isinstance(request, query_requests.Pull):
            request = steps.send(filled.respond(request))
        steps.close()
        assert filled.streams
        drive(plan.close(), filled.respond)
        assert not filled.streams
        assert len(filled.fetch(plan, 5)) == 0


def test_ttl_hides_expired_points_from_every_query_form(filled: NaiveDatabase) -> None:
    for path, info in filled.series.items():
        filled.series[path] = replace(info, visible_from=500)
    assert filled.query("SELECT i FROM root.sg.d1")[1].times.tolist() == list(range(500, 1000, 10))
    assert filled.query("SELECT count(i) FROM root.sg.d1")[1].columns[0].tolist() == [50]
    grouped = filled.query("SELECT count(i), sum(b) FROM root.sg.d1 GROUP BY ([460, 540), 25ms)")[1]
    assert grouped.columns[0].tolist() == [0, 1, 3, 0]
    assert grouped.columns[1].tolist() == [0.0, 1.0, 3.0, 0.0]
    fill = "SELECT i FROM root.sg.d1 WHERE time = 495 FILL (INT32[previous])"
    assert filled.query(fill)[1].columns[0].tolist() == [None]
    for path, info in filled.series.items():
        filled.series[path] = replace(info, visible_from=5000)
    assert len(filled.query("SELECT LAST i FROM root.sg.d1")[1]) == 0
    assert filled.query("SELECT count(i) FROM root.sg.d1 GROUP BY ([0, 20), 10ms)")[1].columns[0].tolist() == [0, 0]


def test_show_latest_timeseries_lists_the_newest_series_first(filled: NaiveDatabase) -> None:
    filled.put("root.sg.d2.i", 5000, 1)
    rows = filled.query("SHOW LATEST TIMESERIES LIMIT 1")[1]
    assert rows.columns[0].tolist() == [b"root.sg.d2.i"]


def epoch_ms(*parts: int, zone: Any = UTC) -> int:
    return int(datetime(*parts, tzinfo=zone).timestamp() * 1000)


def test_query_processlist_times_use_the_timestamp_precision() -> None:
    for precision, begun in (("ms", 5), ("us", 5_000), ("ns", 5_000_000)):
        context = QueryContext(precision=precision)
        plan = drive(
            prepare(ShowSystem("query processlist"), context), lambda _: [query_requests.RunningQuery(5, 1, "SELECT")]
        )
        assert drive(plan.fetch(9), lambda _: None).times.tolist() == [begun]


def test_add_months_keeps_the_day_or_clamps_it_to_the_month_end() -> None:
    begin = epoch_ms(2023, 1, 31)
    assert [add_months(begin, k, UTC) for k in range(4)] == [
        begin, epoch_ms(2023, 2, 28), epoch_ms(2023, 3, 31), epoch_ms(2023, 4, 30),
    ]  # fmt: skip
    assert add_months(epoch_ms(2024, 3, 31), -1, UTC) == epoch_ms(2024, 2, 29)
    with pytest.raises(CallerError):
        add_months(epoch_ms(9999, 12, 1), 1, UTC)
    for precision, per_ms in (("us", 1_000), ("ns", 1_000_000)):
        for time in (begin, epoch_ms(1969, 1, 31)):
            later = add_months(time, 1, UTC) * per_ms + 7
            assert add_months(time * per_ms + 7, 1, UTC, precision) == later


def test_month_windows_follow_the_time_zone() -> None:
    berlin = ZoneInfo("Europe/Berlin")
    start, end = epoch_ms(2023, 1, 1, zone=berlin), epoch_ms(2023, 12, 31, zone=berlin)
    windows = MonthWindows(start, end, (1, 0), (1, 0), False, berlin)
    assert len(windows) == 12
    starts, ends, times = windows.slice(2, 12)
    assert starts.tolist() == [epoch_ms(2023, month, 1, zone=berlin) for month in range(3, 13)]
    assert ends.tolist() == [*(low - 1 for low in starts.tolist()[1:]), end - 1]
    assert times.tolist() == starts.tolist()
    ten_days = MonthWindows(start, end, (0, 864_000_000), (1, 0), False, UTC).slice(0, 2)
    assert (ten_days[1] - ten_days[0]).tolist() == [863_999_999] * 2


def test_windows_over_the_full_int64_range_do_not_overflow() -> None:
    low, high = -(1 << 63), (1 << 63) - 1
    windows = FixedWindows(low, high, 1 << 62, 1 << 62, False)
    starts, ends, _ = windows.slice(0, 10)
    assert starts.tolist() == [low, low + (1 << 62), 0, 1 << 62]
    assert ends.tolist() == [-(1 << 62) - 1, -1, (1 << 62) - 1, high - 1]


def test_corrupt_query_requests_and_responses_are_rejected(filled: NaiveDatabase) -> None:
    (series,) = filled.respond(query_requests.MatchSeries(("root.sg.d1",)))
    requests = [
        query_requests.Aggregate(
            state_parts(series[:1], [query_requests.Needs.SUM]), True, np.array([0]), np.array([5])
        ),
        query_requests.Latest(state_parts(series), 5, 9, earliest=True),
        query_requests.ReadPages(scan_parts(series), ((3, 9),), 1_000),
    ]
    for request, tag in zip(requests, (b"aggregate", b"latest", b"scan"), strict=True):
        sent = codec.encode_request(request)
        for corrupt in (
            sent[:-1],
            b"",
            sent.replace(tag, b"N" * len(tag)),
        ):
            with pytest.raises(CorruptData):
                codec.decode_request(corrupt)
    with pytest.raises(CorruptData):
        codec.decode_response(
            query_requests.Pull((1,)), codec.encode_response(requests[0], filled.respond(requests[0]))
        )


def test_query_planner_rejects_list_user_statements(filled: NaiveDatabase) -> None:
    assert is_planned(filled.parse("SHOW VERSION"))
    listing = filled.parse("LIST USER")
    assert not is_planned(listing)
    with pytest.raises(CallerError):
        drive(prepare(listing, QueryContext()), filled.respond)
