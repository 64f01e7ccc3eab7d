"""The console shows and reads times in one zone, which differs here from those of the node and the browser."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime
from http.client import HTTPConnection
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from tests.support.browser import NEEDS_CHROMIUM, chromium, expect_texts, log_in, new_page, saved_csv, start_page
from tests.support.processes import Processes

pytestmark = [pytest.mark.slow, NEEDS_CHROMIUM]

BERLIN = "Europe/Berlin"
HOUR_MS = 3_600_000
REPEATED = ["2025-10-26 02:30:00+02:00", "2025-10-26 02:30:00+01:00"]


def ms_of(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 1000)


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with Processes(tmp_path_factory.mktemp("node"), nodes=1) as node:
        yield int(node.member(1).web_port)


@pytest.fixture(scope="module")
def tab(port: int) -> Iterator[Any]:
    with chromium() as browser:
        page = new_page(browser, "America/New_York")
        page.goto(f"http://127.0.0.1:{port}/#query?database=information_schema")
        log_in(page, "root", "root")
        assert page.get_by_label("Console zone").input_value() == "America/New_York"
        run(page, "CREATE DATABASE plant")
        yield page


@pytest.fixture
def page(tab: Any) -> Iterator[Any]:
    with start_page(tab):
        tab.get_by_label("Console zone").select_option(BERLIN)
        visit(tab, "query?database=plant")
        yield tab


def visit(page: Any, fragment: str) -> None:
    page.goto(f"{page.url.partition('#')[0]}#{fragment}")


def run(page: Any, sql: str) -> list[str]:
    """Run statements in Query, and return the cells of the result."""
    page.get_by_label("SQL").fill(sql)
    page.keyboard.press("Control+Shift+Enter")
    page.locator(".answer:not(.busy)").wait_for()
    assert page.locator(".failure").all_inner_texts() == []
    return list(page.locator(".answer td").all_inner_texts())


@pytest.mark.parametrize("is_table", [True, False])
def test_a_shown_time_deletes_its_own_row(page: Any, is_table: bool) -> None:
    if is_table:
        run(page, "CREATE TABLE t (v INT32)")
    else:
        visit(page, "query?sql=")
    source = "t" if is_table else "root.site.d"
    delete = "DELETE FROM t WHERE time = '{}'" if is_table else "DELETE FROM root.site.d.v WHERE time = {}"
    select = f"SELECT * FROM {source} ORDER BY time"
    times = ["1890-01-01 00:53:00+00:53", "2025-03-03 10:00:00+01:00", "2025-03-03 11:00:00+01:00", *REPEATED]
    rows = ", ".join(f"({ms_of(time)}, 1)" for time in times)
    assert run(page, f"INSERT INTO {source}(time, v) VALUES {rows}; {select}")[::2] == times
    assert [row[0] for row in saved_csv(page)[1:]] == [time.replace(" ", "T") for time in times]
    for literal in ("2025-03-03 10:00:00", *reversed(REPEATED), times[0]):
        times = [time for time in times if not time.startswith(literal)]
        assert run(page, f"{delete.format(literal)}; {select}")[::2] == times


def test_warnings_of_a_script_are_shown_until_the_next_run(page: Any) -> None:
    view = "CREATE VIEW sunday AS SELECT extract(dow FROM now()) = 0 AS x"
    assert run(page, f"{view}; SELECT hour(date_bin(1d, 2025-03-03T09:00:00))") == ["1"]
    weekday, days = page.locator(".answer .banner").all_inner_texts()
    assert "isodow" in weekday
    assert "midnight in UTC" in days
    run(page, "SELECT 1")
    assert page.locator(".answer .banner").count() == 0


def test_daily_increase_tolerates_a_dip_and_a_passing_zero(page: Any) -> None:
    start = ms_of("2025-03-03 01:00:00+01:00")
    rows = [(start + hour * HOUR_MS, kwh) for hour, kwh in enumerate((25000, 25001, 25000.5, 0, 25004))]
    run(page, f"CREATE TABLE dips (kwh DOUBLE); INSERT INTO dips VALUES {', '.join(map(str, rows))}")
    visit(page, f"explore?database=plant&table=dips&field=kwh&mode=increase&period=day&from={start}&to={start + 1000}")
    assert saved_csv(page)[1:] == [["2025-03-03T00:00:00+01:00", "4"]]


def test_the_choice_is_remembered_and_a_link_keeps_its_own_zone(page: Any) -> None:
    sql = "SELECT extract(hour FROM 2025-03-03T09:00:00Z)"
    assert run(page, sql) == ["10"]
    link = page.url
    choice = page.get_by_label("Console zone")
    choice.select_option("Asia/Tokyo")
    expect_texts(page.locator(".answer td"), [])
    assert page.get_by_label("SQL").input_value() == sql
    assert run(page, sql) == ["18"]
    page.goto(link)
    assert run(page, sql) == ["10"]
    assert choice.input_value() == BERLIN
    page.goto(link.partition("#")[0])
    assert choice.input_value() == "Asia/Tokyo"


def test_explore_shows_and_reads_its_range_in_the_zone(page: Any) -> None:
    start = ms_of(REPEATED[1])
    rows = ", ".join(f"({start + hour * HOUR_MS}, {100 + hour})" for hour in range(-30, 30))
    run(page, f"CREATE TABLE meter (kwh INT32); INSERT INTO meter VALUES {rows}")
    visit(page, f"explore?database=plant&table=meter&field=kwh&from={start}&to={start + HOUR_MS}")
    page.locator(".u-over").wait_for()
    assert page.get_by_label("from", exact=True).input_value() == "2025-10-26T02:30"
    page.get_by_label("to", exact=True).fill("2025-10-26T06:30")
    assert f"from={start}&to={start + 4 * HOUR_MS}" in page.url
    page.get_by_label("Console zone").select_option("Asia/Tokyo")
    assert saved_csv(page)[1] == ["2025-10-26T10:30:00+09:00", "100"]

    page.get_by_label("Console zone").select_option(BERLIN)
    visit(page, f"explore?database=plant&table=meter&field=kwh&mode=increase&period=day&from={start}&to={start + 1000}")
    assert saved_csv(page)[1:] == [["2025-10-26T00:00:00+02:00", "25"]]


@pytest.mark.parametrize("zone", [BERLIN, "America/St_Johns", "Australia/Lord_Howe"])
def test_times_and_ticks_of_a_year_agree_with_zoneinfo(page: Any, zone: str) -> None:
    page.get_by_label("Console zone").select_option(zone)
    times = list(range(ms_of("2025-01-01T00:00Z"), ms_of("2026-01-01T00:00Z"), HOUR_MS // 2))
    clocks = {ms: datetime.fromtimestamp(ms // 1000, ZoneInfo(zone)) for ms in times}
    shown = page.evaluate("async (times) => times.map((await import('./formats.js')).formatTime)", times)
    for text, clock in zip(shown, clocks.values(), strict=True):
        is_repeated = clock.replace(fold=0).utcoffset() != clock.replace(fold=1).utcoffset()
        assert text == str(clock if is_repeated else clock.replace(tzinfo=None))
    ticks = "async (range) => (await import('./chart/time_axis.js')).tickTimes(...range)"
    for hours, ending in ((1, ":00"), (24, "00:00"), (30 * 24, "01 00:00")):
        expected = [ms for ms, clock in clocks.items() if f"{clock:%d %H:%M}".endswith(ending)]
        assert page.evaluate(ticks, [times[0], times[-1], hours * HOUR_MS]) == expected


def test_the_zone_of_a_request_does_not_outlast_it(port: int) -> None:
    body = json.dumps({"sql": "SELECT 2025-03-03T10:00:00"})
    headers = {"Authorization": "Basic cm9vdDpyb290", "Content-Type": "application/json"}
    with closing(HTTPConnection("127.0.0.1", port)) as connection:

        def query(more_headers: dict[str, str]) -> Any:
            connection.request("POST", "/rest/table/v1/query", body, headers | more_headers)
            return json.load(connection.getresponse())

        assert query({"IoTDB-Time-Zone": "Asia/Katmandu"})["values"] == [[ms_of("2025-03-03T10:00+05:45")]]
        assert query({})["values"] == [[ms_of("2025-03-03T10:00")]]
        for name in ("Mars/Olympus", "Europe", "", "+25:00"):
            assert "does not know the time zone" in query({"IoTDB-Time-Zone": name})["message"]
