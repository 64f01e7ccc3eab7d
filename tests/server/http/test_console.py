"""Browser tests of the web console on a three-node cluster."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from typing import Any
from urllib.parse import parse_qs

import pytest

from tests.support.browser import (
    MARKUP,
    NEEDS_CHROMIUM,
    console_tab,
    expect_texts,
    log_in,
    saved_csv,
    search_field,
    start_page,
    zoom,
)
from tests.support.http_calls import HttpCaller
from tests.support.processes import Processes

pytestmark = [pytest.mark.slow, NEEDS_CHROMIUM]

START_MS, POINTS = 1_700_000_000_000, 6_000  # one per second
ENDLESS_QUERY = "SELECT count(t) FROM root.plant.boiler1 GROUP BY ([0, 1800000000000), 1ms) HAVING count(t) > 5"


def value_at(second: int) -> float:
    return second % 100 + 0.5


@pytest.fixture(scope="module")
def port(cluster: Processes) -> int:
    """Load sample data, create a read-only user, and return the web port of node 1."""
    web_port = int(cluster.member(1).web_port)
    caller = HttpCaller(web_port)
    times = [START_MS + 1000 * second for second in range(POINTS)]
    values = [[value_at(second) for second in range(POINTS)]]
    tablet = {"measurements": ["t"], "data_types": ["DOUBLE"], "timestamps": times, "values": values}
    caller.call(
        "POST", "/rest/v2/insertTablet", json.dumps({"device": "root.plant.boiler1", "is_aligned": False, **tablet})
    )
    for sql in (
        f"INSERT INTO root.plant.`{MARKUP}`(time, `{MARKUP}`, state) VALUES ({START_MS}, 1.5, '{MARKUP}')",
        "CREATE USER `<i>ann</i>` 'secret12'",
        "GRANT READ ON root.** TO USER `<i>ann</i>`",
    ):
        status, response = caller.call("POST", "/rest/v2/nonQuery", json.dumps({"sql": sql}))
        assert (status, response["code"]) == (200, 200), response
    caller.close()
    return web_port


@pytest.fixture(scope="module")
def tab(port: int) -> Iterator[Any]:
    with console_tab(port) as new_tab:
        yield new_tab


@pytest.fixture
def page(tab: Any) -> Iterator[Any]:
    with start_page(tab):
        yield tab


def choose(page: Any, words: str) -> None:
    """Search for a series and draw it."""
    search_field(page).fill(words)
    page.locator(".tree .found").first.click()
    page.locator(".legend tbody tr").first.wait_for()


def range_of(page: Any) -> list[int]:
    """Return the time range in the page's URL, or an empty list."""
    words = parse_qs(page.url.partition("?")[2])
    return [int(words[name][0]) for name in ("from", "to") if name in words]


def test_console_searches_plots_zooms_and_exports_a_series(page: Any) -> None:
    choose(page, "boiler1")
    highest = page.locator(".legend tbody td").nth(5)
    highest.get_by_text("99.5").wait_for()
    zoom(page, 0.4, 0.41)
    page.wait_for_url("**from=*")
    first, last = range_of(page)
    assert START_MS + 2_300_000 < first < last < START_MS + 2_600_000
    rows = saved_csv(page)[1:]
    expected = [value_at(second) for second in range(POINTS) if first <= START_MS + 1000 * second < last]
    assert [float(value) for _, value in rows] == expected  # a short range has raw points instead of aggregates
    page.get_by_role("button", name="Back").click()
    highest.get_by_text("99.5").wait_for()
    assert range_of(page) == []
    page.reload()  # the URL holds the view, and the tab keeps the login
    highest.get_by_text("99.5").wait_for()


def test_console_tree_loads_many_children_in_pages_with_one_order(page: Any, port: int) -> None:
    devices = [f"root.fleet.d{number}" for number in range(320)]
    columns = {"measurements_list": ["s"], "data_types_list": ["DOUBLE"], "values_list": [1.5], "timestamps": 1}
    records = {"devices": devices, "is_aligned": False, **{key: [cell] * 320 for key, cell in columns.items()}}
    caller = HttpCaller(port)
    assert caller.call("POST", "/rest/v2/insertRecords", json.dumps(records))[1]["code"] == 200
    try:
        page.reload()
        page.locator('.row[data-path="root.fleet"]').click()
        page.get_by_text("200 of 320").click()
        expect_texts(page.locator('.row[data-path^="root.fleet.d"]'), [f"d{number}" for number in range(320)])
    finally:
        caller.call("POST", "/rest/v2/nonQuery", json.dumps({"sql": "DELETE DATABASE root.fleet"}))
        caller.close()


def test_console_editor_completes_marks_errors_runs_and_cancels_queries(page: Any, port: int) -> None:
    page.get_by_role("link", name="Query").click()
    field = page.get_by_label("SQL")
    field.press_sequentially("select count(t) from root.pla")
    page.locator(".choices").get_by_role("option", name="plant").wait_for()
    field.press("Tab")
    field.press_sequentially(".boiler1 wher time > 0")
    field.press("Escape")
    field.press("Control+Enter")
    page.get_by_role("alert").get_by_text("mismatched input").wait_for()
    assert page.locator(".mistake").inner_text() == "wher"
    field.fill("select count(t) from root.plant.boiler1 where time > 0")
    field.press("Control+Enter")
    page.locator(".rows").get_by_text(str(POINTS), exact=True).wait_for()

    field.fill(ENDLESS_QUERY)
    page.get_by_role("button", name="Run", exact=True).click()
    wait_until(lambda: ENDLESS_QUERY in running_statements(port))
    page.get_by_role("button", name="Cancel").click()
    page.get_by_text("Cancelled").wait_for()
    wait_until(lambda: ENDLESS_QUERY not in running_statements(port))


def test_showing_more_rows_repeats_only_the_displayed_query(page: Any, port: int) -> None:
    page.get_by_role("link", name="Query").click()
    field = page.get_by_label("SQL")
    field.fill("INSERT INTO root.x.d(v) VALUES (1); SELECT t FROM root.plant.boiler1")
    field.press("Control+Shift+Enter")
    page.get_by_text("iotdb export", exact=True).wait_for()
    field.fill("DELETE FROM root.x.d.v")
    page.get_by_label("Database").select_option("information_schema")
    page.get_by_role("button", name="show 20,000").click()
    page.get_by_text(f"{POINTS:,} rows").wait_for()
    caller = HttpCaller(port)
    assert caller.query("SELECT count(v) FROM root.x.d")["values"] == [[1]]
    caller.close()


def test_passwords_reach_neither_the_url_nor_the_history(page: Any) -> None:
    page.get_by_role("link", name="Query").click()
    field = page.get_by_label("SQL")
    for text in (
        "CREATE USER reader1 'secret-1843'",
        "ALTER /* */ USER reader1 SET -- new\n PASSWORD 'secret-1844'",
        "CREAT USER reader2 'secret-1845'",
        "ALTER USR reader1 SET PASWORD 'secret-1847'",
        "SHOW DATABASES\nALTR USR reader1 SET PASWORD 'secret-1848'",
        "SHOW VERSION -- CREATE USER reader3 'secret-1846'",
    ):
        field.fill(text)
        field.press("Control+Enter")
        if text.startswith(("ALTER", "CREAT ")):
            page.get_by_role("button", name="Run anyway").click()
            page.locator(".outcomes").get_by_text(text[:6]).first.wait_for()
        page.locator(".answer:not(.busy)").wait_for()
        assert "secret-18" not in page.evaluate("location.href + JSON.stringify(localStorage)")
    assert "SHOW VERSION" in page.evaluate("JSON.stringify(localStorage)")


def running_statements(port: int) -> list[str]:
    caller = HttpCaller(port)
    statements = caller.query("SHOW QUERY PROCESSLIST")["values"][3]
    caller.close()
    return list(statements)


def wait_until(condition: Any, seconds: float = 20) -> None:
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.05)


def test_console_runs_statements_in_table_database(page: Any, port: int) -> None:
    caller = HttpCaller(port)
    assert caller.call("POST", "/rest/table/v1/nonQuery", json.dumps({"sql": "CREATE DATABASE site"}))[0] == 200
    caller.close()
    page.get_by_role("link", name="Query").click()
    page.get_by_label("Database").select_option("site")
    field = page.get_by_label("SQL")
    field.fill("CREATE TABLE t (d TAG, v INT32); INSERT INTO t VALUES (1, 'a', 4711); SELECT v + 1 AS next FROM t")
    field.press("Control+Shift+Enter")
    page.locator(".rows").get_by_text("4712", exact=True).wait_for()
    assert "next" in page.locator(".rows").inner_text()


def test_console_shows_node_failure_and_recovery(page: Any, cluster: Processes) -> None:
    page.get_by_role("link", name="Cluster").click()
    page.get_by_text("The cluster is healthy").wait_for()
    assert page.locator(".nodes tbody tr").count() == 3
    cluster.kill(3)
    page.locator('tr.off[data-node="3"]').wait_for()
    page.get_by_text("node 3: does not respond").wait_for()
    cluster.launch(3)
    cluster.wait_for(3)
    page.get_by_text("The cluster is healthy").wait_for()


def test_console_renders_stored_html_as_text(page: Any) -> None:
    """The console shows HTML in device and series names, values, statements and user names as text."""
    choose(page, "onerror")
    for selector in (".tree .name", ".legend .key"):
        assert MARKUP in page.locator(selector).first.inner_text()
    search_field(page).fill("state")
    page.locator(".tree .found[data-path$=state]").click()
    page.locator(".legend").get_by_text(MARKUP, exact=True).first.wait_for()
    page.get_by_role("link", name="Query").click()
    page.get_by_label("SQL").fill(f"select * from root.plant.`{MARKUP}` where state = '{MARKUP}'")
    page.get_by_role("button", name="Run", exact=True).click()
    page.locator(".rows td").get_by_text(MARKUP, exact=True).wait_for()
    page.get_by_role("button", name="Log out").click()
    log_in(page, "<i>ann</i>", "secret12")
    assert page.locator(".who").inner_text() == "<i>ann</i>"
    page.goto(f"{page.url.partition('#')[0]}#cluster")
    page.get_by_text("GRANT MAINTAIN ON root.** TO USER `<i>ann</i>`").wait_for()
    assert page.locator("img:not([src='icon.svg']), i:not(.key-line i)").count() == 0
    page.get_by_role("button", name="Log out").click()
    log_in(page, "root", "root")  # the tab is shared, and only root may list queries


def test_hidden_console_tab_stops_polling(page: Any) -> None:
    urls: list[str] = []
    page.get_by_role("link", name="Cluster").click()
    page.get_by_role("heading", name="Running queries").wait_for()
    page.get_by_role("heading", name="Rollups").wait_for()
    page.evaluate("() => Object.defineProperty(document, 'hidden', { value: true, configurable: true })")
    page.on("request", lambda request: urls.append(request.url))
    page.wait_for_timeout(6_000)  # longer than the polling interval
    assert len(urls) <= 2, "more than what was under way"
    with page.expect_request("**/console/overview"):
        page.evaluate("() => { delete document.hidden; document.dispatchEvent(new Event('visibilitychange')); }")
