"""Browser tests of the web console on a three-node cluster."""

from __future__ import annotations

import csv
import json
import os
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs

import pytest

from tests.support.http_calls import HttpCaller
from tests.support.processes import Processes

pytestmark = pytest.mark.slow(seconds=31)

IN_CI = os.environ.get("CI") == "true"
CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), "")
DISABLED_FEATURES = ("gpu", "quic", "background-networking", "component-update", "sync")
MARKUP = "<img src=x onerror=alert(1)>"
START_MS, POINTS = 1_700_000_000_000, 6_000  # one per second
ENDLESS_QUERY = "SELECT count(t) FROM root.plant.boiler1 GROUP BY ([0, 1800000000000), 1ms) HAVING count(t) > 5"

if not IN_CI:
    pytest.importorskip("playwright", reason="the packages of requirements/dev.lock are not installed")
    if not CHROMIUM:
        pytest.skip("there is no Chromium on this machine (apt install chromium)", allow_module_level=True)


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
def browser() -> Iterator[Any]:
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        arguments = ["--no-first-run", *(f"--disable-{feature}" for feature in DISABLED_FEATURES)]
        chromium = playwright.chromium.launch(executable_path=CHROMIUM or None, args=arguments)
        yield chromium
        chromium.close()


@pytest.fixture(scope="module")
def tab(browser: Any, port: int) -> Iterator[Any]:
    """Open a browser tab that is logged in as root."""
    context = browser.new_context(viewport={"width": 1280, "height": 800}, timezone_id="UTC")
    context.set_default_timeout(30_000)
    new_page = context.new_page()
    new_page.goto(f"http://127.0.0.1:{port}/")
    log_in(new_page, "root", "root")
    yield new_page
    context.close()


@pytest.fixture
def page(tab: Any) -> Iterator[Any]:
    """Reset the tab to the start page. Fail on a script error or on a dialog, which indicates script injection."""
    errors: list[str] = []
    tab.on("pageerror", lambda error: errors.append(str(error)))
    tab.on("dialog", lambda dialog: (errors.append(f"a dialog: {dialog.message}"), dialog.dismiss()))
    tab.goto(tab.url.partition("#")[0])
    tab.get_by_label("Search series").wait_for()
    yield tab
    assert not errors


def log_in(page: Any, user: str, password: str) -> None:
    page.get_by_label("User").fill(user)
    page.get_by_label("Password").fill(password)
    page.get_by_role("button", name="Log in").click()
    page.get_by_role("link", name="Explore", exact=True).wait_for()


def choose(page: Any, words: str) -> None:
    """Search for a series and draw it."""
    page.get_by_label("Search series").fill(words)
    page.locator(".tree .found").first.click()
    page.locator(".legend tbody tr").first.wait_for()


def zoom(page: Any, start: float, end: float) -> None:
    """Drag over a part of the chart."""
    box = page.locator(".u-over").bounding_box()
    page.mouse.move(box["x"] + start * box["width"], box["y"] + 50)
    page.mouse.down()
    page.mouse.move(box["x"] + end * box["width"], box["y"] + 60, steps=3)
    page.mouse.up()


def range_of(page: Any) -> list[int]:
    """Return the time range in the page's URL, or an empty list."""
    words = parse_qs(page.url.partition("?")[2])
    return [int(words[name][0]) for name in ("from", "to") if name in words]


def test_console_searches_plots_zooms_and_exports_a_series(page: Any, tmp_path: Path) -> None:
    choose(page, "boiler1")
    highest = page.locator(".legend tbody td").nth(4)
    highest.get_by_text("99.5").wait_for()
    zoom(page, 0.4, 0.41)
    page.wait_for_url("**from=*")
    first, last = range_of(page)
    assert START_MS + 2_300_000 < first < last < START_MS + 2_600_000
    page.locator(".stage:not(.busy)").wait_for()
    with page.expect_download() as saved:
        page.get_by_role("button", name="CSV").click()
    saved.value.save_as(tmp_path / "chart.csv")
    with (tmp_path / "chart.csv").open() as file:
        rows = list(csv.reader(file))[1:]
    expected = [value_at(second) for second in range(POINTS) if first <= START_MS + 1000 * second < last]
    assert [float(value) for _, value in rows] == expected  # a short range has raw points instead of aggregates
    page.get_by_role("button", name="Back").click()
    highest.get_by_text("99.5").wait_for()
    assert range_of(page) == []
    page.reload()  # the URL holds the view, and the tab keeps the login
    highest.get_by_text("99.5").wait_for()


def test_console_tree_loads_many_children_in_pages(page: Any, port: int) -> None:
    devices = [f"root.fleet.d{number:03d}" for number in range(620)]
    columns = {"measurements_list": ["s"], "data_types_list": ["DOUBLE"], "values_list": [1.5], "timestamps": 1}
    records = {"devices": devices, "is_aligned": False, **{key: [cell] * 620 for key, cell in columns.items()}}
    caller = HttpCaller(port)
    assert caller.call("POST", "/rest/v2/insertRecords", json.dumps(records))[1]["code"] == 200
    try:
        page.reload()
        page.locator('.row[data-path="root.fleet"]').click()
        page.get_by_role("button", name="More").click()
        page.locator('.row[data-path="root.fleet.d619"]').wait_for()
        assert page.locator('.row[data-path^="root.fleet."]').count() == len(devices)
    finally:
        caller.call("POST", "/rest/v2/nonQuery", json.dumps({"sql": "DELETE DATABASE root.fleet"}))
        caller.close()


def test_console_editor_completes_marks_errors_runs_and_cancels_queries(page: Any, port: int) -> None:
    page.get_by_role("link", name="Query").click()
    field = page.get_by_label("SQL")
    field.press_sequentially("select count(t) from root.pla")
    page.get_by_role("option", name="plant").wait_for()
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
    field.press("Control+Enter")
    page.get_by_text("iotdb export --dialect current").wait_for()
    field.fill("DELETE FROM root.x.d.v")
    page.get_by_label("Database of tables").fill("other")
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
        "SHOW VERSION -- CREATE USER reader3 'secret-1846'",
    ):
        field.fill(text)
        field.press("Control+Enter")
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
    page.get_by_label("Database of tables").fill("site")
    field = page.get_by_label("SQL")
    field.fill("CREATE TABLE t (d TAG, v INT32); INSERT INTO t VALUES (1, 'a', 4711); SELECT v + 1 AS next FROM t")
    field.press("Control+Enter")
    page.locator(".rows").get_by_text("4712", exact=True).wait_for()
    assert "next" in page.locator(".rows").inner_text()


def test_console_shows_node_failure_and_recovery(page: Any, cluster: Processes) -> None:
    page.get_by_role("link", name="Cluster").click()
    page.get_by_text("The cluster is healthy").wait_for()
    assert page.locator(".nodes tbody tr").count() == 3
    cluster.kill(3)
    page.locator('tr.off[data-node="3"]').wait_for()
    page.get_by_text("node 3 is not responding").wait_for()
    cluster.launch(3)
    cluster.wait_for(3)
    page.get_by_text("The cluster is healthy").wait_for()


def test_console_renders_stored_html_as_text(page: Any) -> None:
    """The console shows HTML in device and series names, values, statements and user names as text."""
    choose(page, "onerror")
    for selector in (".tree .name", ".legend .key"):
        assert MARKUP in page.locator(selector).first.inner_text()
    page.get_by_label("Search series").fill("state")
    page.locator(".tree .found[title$=state]").click()
    page.locator(".legend").get_by_text(MARKUP, exact=True).first.wait_for()
    page.get_by_role("link", name="Query").click()
    page.get_by_label("SQL").fill(f"select * from root.plant.`{MARKUP}` where state = '{MARKUP}'")
    page.get_by_role("button", name="Run", exact=True).click()
    page.locator(".rows td").get_by_text(MARKUP, exact=True).wait_for()
    page.get_by_role("button", name="Log out").click()
    log_in(page, "<i>ann</i>", "secret12")
    assert page.locator(".who").inner_text() == "<i>ann</i>"
    page.get_by_role("link", name="Cluster").click()
    page.get_by_text("GRANT MAINTAIN ON root.** TO USER <i>ann</i>").wait_for()
    assert page.locator("img:not([src='icon.svg']), i:not(.key-line i)").count() == 0
    page.get_by_role("button", name="Log out").click()
    log_in(page, "root", "root")  # the tab is shared, and only root may list queries


def test_hidden_console_tab_stops_polling(page: Any) -> None:
    urls: list[str] = []
    page.get_by_role("link", name="Cluster").click()
    page.get_by_role("heading", name="Running queries").wait_for()
    page.on("request", lambda request: urls.append(request.url))
    page.evaluate("() => Object.defineProperty(document, 'hidden', { value: true, configurable: true })")
    page.wait_for_timeout(6_000)  # longer than the polling interval
    assert len(urls) <= 2, "more than what was under way"
    with page.expect_request("**/console/overview"):
        page.evaluate("() => { delete document.hidden; document.dispatchEvent(new Event('visibilitychange')); }")
