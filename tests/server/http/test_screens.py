"""A screen's link on a real node: the routes that accept it, and the page that it opens in a browser."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Any
from urllib.parse import urlencode
from urllib.request import urlopen

import pytest

from tests.support.browser import MARKUP, NEEDS_CHROMIUM, chromium, expect_texts, log_in, new_page
from tests.support.commands import run_nodetool
from tests.support.http_calls import HttpCaller
from tests.support.processes import Processes

pytestmark = [pytest.mark.slow, NEEDS_CHROMIUM]

MINUTE_MS = 60_000
POLL_MS = 10_000  # of the pages
ROOMS = "database=cold&table=rooms&field=temp&last=2h"
CUSTOMER = "north", "secret-1843"
# The minutes before now in which a room is too warm.
WARM_MINUTES = {("north", MARKUP): range(20), ("north", "n2"): range(40, 60), ("south", "s1"): range(30)}
# Appended to the module of charts. The width of a chart selects its windows, so their times are left out.
SPY = """
const show = Chart.prototype.show;
Chart.prototype.show = function (picture, ...more) {
  window.drawn = picture.lines.map(({ series, values, earlier }) => ({
    id: series.id,
    values: values.filter((value) => value !== null && value !== undefined),
    earlier: earlier?.value ?? null,
    newest: picture.newest?.get(series.id)?.value ?? null,
    episodes: picture.episodes,
  }));
  return show.call(this, picture, ...more);
};
"""


class Plant:
    """A node with three rooms at two sites, an alert on them, and a customer who may read one site."""

    def __init__(self, cluster: Processes) -> None:
        self.cluster, self.port = cluster, cluster.member(1).web_port
        self.origin = f"http://127.0.0.1:{self.port}"
        now_ms = time.time_ns() // 1_000_000
        rows = ", ".join(
            f"({now_ms - age * MINUTE_MS}, '{site}', '{room}', {4 if age in warm else -20})"
            for (site, room), warm in WARM_MINUTES.items()
            for age in range(90)
        )
        for statement in (
            "CREATE DATABASE cold",
            "CREATE TABLE rooms (site TAG, room TAG, temp DOUBLE)",
            f"INSERT INTO rooms (time, site, room, temp) VALUES {rows}",
            "CREATE ALERT warm ON rooms WHEN temp > 0 FOR 5m",
            "REFRESH ALERT warm",
            "CREATE USER {} '{}'".format(*CUSTOMER),
            "GRANT SELECT ON DATABASE cold WHERE site = 'north' TO USER north",
        ):
            self.sql(statement)
        self.sql(f"INSERT INTO root.hall.p1(time, temp) VALUES ({now_ms}, 1.5)", "/rest/v2/nonQuery")
        self.sql(f"INSERT INTO root.hall.p2(time, temp) VALUES ({now_ms}, 2.5)", "/rest/v2/nonQuery")

    def sql(self, statement: str, route: str = "/rest/table/v1/nonQuery") -> Any:
        with closing(HttpCaller(self.port)) as caller:
            response = caller.call("POST", route, json.dumps({"sql": statement, "database": "cold"}))[1]
        assert response.get("code", 200) == 200, response
        return response

    def rows(self, query: str) -> Any:
        return self.sql(query, "/rest/table/v1/query")["values"]

    def share(self, screen: str, *charts: str) -> str:
        self.sql(f"CREATE OR REPLACE SCREEN {screen} CHARTS ({', '.join(map(repr, charts))})")
        return self.origin + self.rows(f"SHARE SCREEN {screen}")[0][0]


@pytest.fixture(scope="module")
def plant(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Plant]:
    with Processes(tmp_path_factory.mktemp("screens") / "cluster", nodes=1) as cluster:
        yield Plant(cluster)


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    with chromium() as browser:
        yield browser


@pytest.fixture
def page(browser: Any) -> Iterator[Any]:
    """A tab without a login, whose clock can skip to the next poll. A script error or a dialog fails the test."""
    errors: list[str] = []
    with closing(new_page(browser)) as tab:
        tab.on("pageerror", lambda error: errors.append(str(error)))
        tab.on("dialog", lambda dialog: (errors.append(f"a dialog: {dialog.message}"), dialog.dismiss()))
        tab.clock.install()
        yield tab
    assert not errors, errors


def poll_until(page: Any, locator: Any) -> None:
    """Skip the pauses between the page's polls until an element is visible."""
    deadline = time.monotonic() + 60
    while not locator.first.is_visible():
        assert time.monotonic() < deadline, page.inner_text("body")
        page.clock.fast_forward(POLL_MS)
        page.clock.set_system_time(time.time())
        page.wait_for_timeout(300)


def click(page: Any, name: str) -> None:
    page.get_by_role("button", name=name, exact=True).last.click()


def test_only_the_routes_of_screens_accept_a_token(plant: Plant) -> None:
    token = plant.share("routes", ROOMS).partition("token=")[2]
    query = json.dumps({"sql": "SELECT count(*) FROM rooms", "database": "cold"})
    count = json.dumps({"charts": [ROOMS], "request": {"kind": "GroupCount"}})
    with closing(HttpCaller(plant.port)) as caller:

        def post(route: str, who: str = "") -> tuple[int, Any]:
            return caller.call(
                "POST", route, count if "chart" in route else query, who, Authorization=f"Bearer {token}"
            )

        assert post("/console/screen/definition")[1] == {"name": "routes", "charts": [ROOMS], "precision": "ms"}
        for route in (
            "/console/table-query",
            "/console/chart-rows",
            "/console/overview",
            "/rest/table/v1/query",
            "/write?db=cold",
        ):
            assert post("/console/screen/chart-rows")[1]["values"] == [[3]]
            assert post(route)[0] in (400, 401), route  # although this connection has just used the token
        assert post("/rest/table/v1/query", f"root:{token}")[0] == 401
        assert post("/console/screen/chart-rows", "root:root")[0] == 401
        assert post("/console/screen/table-query")[0] == post("/console/screen/query")[0] == 404
        plant.sql("DROP SCREEN routes")
        assert post("/console/screen/chart-rows")[0] == 401
    logs = "".join(path.read_text() for path in (plant.cluster.member(1).directory / "logs").iterdir())
    assert "screen=routes" in logs
    assert token not in logs
    with urlopen(f"{plant.origin}/metrics") as response:
        assert re.search(
            r'iotdb_refused_clients_total{interface="HTTP",reason="other".*} [1-9]', response.read().decode()
        )


def test_a_customers_link_shows_only_their_devices_until_it_is_revoked(plant: Plant, page: Any) -> None:
    page.goto(plant.share("wall FOR USER north", ROOMS))
    expect_texts(page.locator(".open td:first-child"), [f"north · {MARKUP}"])
    expect_texts(page.locator(".count b"), ["2 of 2"])
    page.locator('.plot[data-episodes="2"]').wait_for()
    assert "south" not in page.inner_text("body")

    plant.sql("CREATE TABLE gone (site TAG, temp DOUBLE)")
    plant.sql(f"CREATE OR REPLACE SCREEN wall FOR USER north CHARTS ('{ROOMS}', 'database=cold&table=gone')")
    plant.sql("DROP TABLE gone")
    poll_until(page, page.get_by_text("This chart cannot be shown"))
    expect_texts(page.locator(".count b"), ["2 of 2", "?"])

    plant.sql("UNSHARE SCREEN wall FOR USER north")
    poll_until(page, page.get_by_text("This link no longer opens a screen"))
    assert "north" not in page.inner_text("body")


def test_a_link_can_show_every_kind_of_chart(plant: Plant, page: Any) -> None:
    modes = "devices", "mean", "top", "silent"
    charts = [f"{subject}&mode={mode}" for subject in (ROOMS, "s=root.hall.*.temp&all=") for mode in modes]
    page.goto(plant.share("kinds", *charts, f"{ROOMS}&mode=increase", f"{ROOMS}&mode=mean&by=site", "s=root.hall.**"))
    expect_texts(page.locator(".pane .title .soft"), [re.compile(".")] * 11)
    expect_texts(page.locator(".open h2"), ["2 open episodes"])
    assert not page.locator(".wrong, .stale").count()
    page.set_viewport_size({"width": 360, "height": 700})
    page.wait_for_function("() => document.documentElement.scrollWidth <= innerWidth")


@pytest.mark.parametrize("count", [1, 5, 12])
def test_a_screen_fills_any_display_without_scrolling(plant: Plant, page: Any, count: int, tmp_path: Path) -> None:
    rooms = [urlencode({"where": json.dumps(["room", room])}) for room in ("n2", "s1", MARKUP)]
    charts = [f"{ROOMS}&mode={mode}&{room}" for mode in ("devices", "silent", "mean") for room in ("", *rooms)]
    page.goto(plant.share("sizes", *[chart.rstrip("&") for chart in charts[:count]]))
    expect_texts(page.locator(".pane .title .soft"), [re.compile(".")] * count)
    for width, height in (1280, 720), (1920, 1080), (3840, 2160):
        page.set_viewport_size({"width": width, "height": height})
        page.wait_for_function(
            """() => [...document.querySelectorAll('[data-shows="chart"] .plot')].every((plot) =>
                 Math.abs(plot.querySelector("canvas").clientHeight - plot.clientHeight) < 2)"""
        )
        page.screenshot(path=tmp_path / f"{height}.png")
        assert page.evaluate("[document.body.scrollWidth, document.documentElement.scrollHeight]") == [width, height]
        last, heading = page.locator(".pane").last.bounding_box(), page.locator(".wall h1").bounding_box()
        assert 0.97 * height < last["y"] + last["height"] <= height
        assert heading["height"] > height / 40


def drawn_picture(page: Any, url: str) -> Any:
    """Open a page with one chart, and return what it draws."""
    page.goto("about:blank")
    page.goto(url)
    page.wait_for_function("() => window.drawn")
    return page.evaluate("drawn")


def test_a_link_draws_the_values_that_explore_draws(plant: Plant, page: Any) -> None:
    old = time.time_ns() // 1_000_000 - 3 * 24 * 60 * MINUTE_MS
    changes = ", ".join(f"({old + number**2 * MINUTE_MS}, {number})" for number in range(10))
    plant.sql(f"INSERT INTO root.boiler.b1(time, setpoint) VALUES {changes}", "/rest/v2/nonQuery")
    north = f"{ROOMS}&" + urlencode({"where": '["site","north"]'})
    charts = [f"{north}&mode={mode}" for mode in ("devices", "top", "increase")]
    charts += [f"{ROOMS}&mode=mean&by=site", "s=root.hall.*.temp&last=1h", "s=root.hall.**&mode=mean&all="]
    page.route(
        "**/chart/chart.js", lambda route: route.fulfill(response=(real := route.fetch()), body=real.text() + SPY)
    )
    page.goto(f"{plant.origin}/console/")
    log_in(page, "root", "root")

    for chart in (*charts, "s=root.boiler.b1.setpoint&last=1d"):
        explored = drawn_picture(page, f"{plant.origin}/console/#explore?{chart}")
        assert drawn_picture(page, plant.share("same", chart)) == explored, chart
        assert any(line["values"] or line["earlier"] for line in explored), chart
    assert [(line["values"], line["earlier"], line["newest"]) for line in explored] == [([], 9, 9)]


def test_a_links_filter_limits_its_episodes_and_counts(plant: Plant, page: Any) -> None:
    page.goto(plant.share("south", f"{ROOMS}&" + urlencode({"where": '["site","south"]'})))
    expect_texts(page.locator(".open td:first-child"), ["south · s1"])
    expect_texts(page.locator(".open td:last-child"), ["4"])
    expect_texts(page.locator(".count b"), ["1 of 1"])
    page.locator('.plot[data-episodes="1"]').wait_for()
    assert "north" not in page.inner_text("body")


def test_a_display_says_that_it_is_out_of_date_and_recovers_after_a_restart(plant: Plant, page: Any) -> None:
    page.goto(plant.share("restart", ROOMS))
    expect_texts(page.locator(".count b"), ["3 of 3"])
    plant.cluster.kill(1)
    poll_until(page, page.get_by_text("Out of date since"))
    plant.cluster.launch(1)
    plant.cluster.wait()
    poll_until(page, page.locator("body:not(.stale) .plot"))
    page.reload()
    expect_texts(page.locator(".count b"), ["3 of 3"])


def test_a_restored_screen_says_that_it_is_paused_until_it_is_resumed(plant: Plant, page: Any, tmp_path: Path) -> None:
    fragment = plant.share("restored", ROOMS).removeprefix(plant.origin)
    assert run_nodetool(plant.cluster, "backup", tmp_path / "backup").returncode == 0
    with Processes(tmp_path / "copy", nodes=1) as copy:
        restore = run_nodetool(copy, "restore", tmp_path / "backup")
        assert "ALTER SCREENS RESUME" in " ".join((restore.stdout + restore.stderr).split())
        origin = f"http://127.0.0.1:{copy.member(1).web_port}"
        page.goto(origin + fragment)
        page.get_by_text("This screen is paused").wait_for()
        assert "restored from a backup" in page.inner_text("body")

        with closing(new_page(page.context.browser)) as owner:
            owner.goto(f"{origin}/console/#screens?name=restored")
            log_in(owner, "root", "root")
            owner.get_by_text("paused by a restore").wait_for()
            click(owner, "Resume link")
            owner.get_by_role("dialog").get_by_role("button", name="Resume link").click()
            owner.get_by_text("shared since").wait_for()
        poll_until(page, page.locator(".plot"))
        assert "paused" not in page.locator(".absence").inner_text()


def test_a_chart_becomes_a_shared_screen(plant: Plant, page: Any) -> None:
    page.goto(f"{plant.origin}/console/#explore?{ROOMS}")
    log_in(page, *CUSTOMER)
    page.locator('.plot[data-episodes="2"]').wait_for()
    click(page, "Add to screen")
    page.get_by_role("dialog").wait_for()
    if (choice := page.get_by_role("combobox", name="Screen")).count():
        choice.select_option(label="a new screen")
    page.get_by_label("Name").fill("Night Shift's")
    click(page, "Add chart")
    page.get_by_role("link", name="Night Shift's").click()
    click(page, "Share")
    held: list[Any] = []
    page.route("**/console/table-query", lambda route: held.append(route), times=1)
    click(page, "Create link")
    page.keyboard.press("Escape")
    assert page.get_by_role("button", name="Cancel").is_disabled()
    held[0].continue_()
    link = page.get_by_role("textbox", name="Link").input_value()
    click(page, "Close")
    click(page, "Remove chart")
    page.get_by_text("This screen has no charts").wait_for()
    page.goto(link)
    expect_texts(page.locator(".wall h1"), ["Night Shift's"])


def test_a_chart_that_the_screens_owner_cannot_read_is_not_added(plant: Plant, page: Any) -> None:
    plant.sql("CREATE OR REPLACE SCREEN lobby FOR USER north")
    page.goto(f"{plant.origin}/console/#explore?s=root.hall.p1.temp&last=2h")
    log_in(page, "root", "root")
    click(page, "Add to screen")
    page.get_by_role("combobox", name="Screen").select_option(label="lobby (north)")
    click(page, "Add chart")
    page.get_by_role("dialog").get_by_text("owner north cannot read root.hall.p1.temp").wait_for()
    assert [charts for name, _, charts, *_ in plant.rows("SHOW SCREENS") if name == "lobby"] == ["[]"]
    plant.sql("DROP SCREEN lobby FOR USER north")


def test_a_receiver_is_created_and_corrected_without_keeping_its_url(plant: Plant, page: Any) -> None:
    paths: list[str] = []

    class Webhook(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            paths.append(self.path)
            self.send_response(200 if self.path == "/opensesame" else 404)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Webhook) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/opensesame"
        page.goto(f"{plant.origin}/console/#alerts")
        log_in(page, "root", "root")
        click(page, "New receiver")
        page.get_by_label("Name").fill("night")
        page.get_by_label("URL").fill(f"{url}2")
        click(page, "Create receiver")
        page.get_by_text("its test failed").wait_for()
        click(page, "Cancel")
        page.locator(".receivers .bad", has_text="failing").wait_for()
        click(page, "Change URL")
        page.get_by_label("URL").fill(url)
        click(page, "Save URL")
        page.get_by_text("A test message was sent to night").wait_for()
        page.locator(".receivers .good", has_text="ready").wait_for()
        server.shutdown()
    assert paths == ["/opensesame2", "/opensesame"]
    assert plant.rows("SHOW RECEIVERS")[0][-1] == f"console='{plant.origin}'"

    page.get_by_role("link", name="Query", exact=True).click()
    page.locator("textarea").fill(f"ALTER RECEIVER missing URL '{url}'")
    page.keyboard.press("Control+Enter")
    assert "opensesame" not in page.url + page.evaluate("JSON.stringify([localStorage, sessionStorage])")


def test_a_login_in_the_consoles_address_stays_out_of_a_receivers_links(plant: Plant, page: Any) -> None:
    page.goto(f"http://proxy:opensesame@127.0.0.1:{plant.port}/console/#alerts")
    log_in(page, "root", "root")
    click(page, "New receiver")
    page.get_by_label("Name").fill("proxied")
    page.get_by_label("URL").fill(f"{plant.origin}/unused")
    page.get_by_label("Send a test message").uncheck()
    click(page, "Create receiver")
    page.locator(".receivers").get_by_text("proxied").wait_for()
    options = {row[0]: row[-1] for row in plant.rows("SHOW RECEIVERS")}
    click(page, "Drop proxied")
    click(page, "Drop receiver")
    page.locator(".receivers").get_by_text("proxied").wait_for(state="hidden")
    assert options["proxied"] == f"console='{plant.origin}'"


def test_a_login_in_the_consoles_address_stays_out_of_the_first_steps(plant: Plant, page: Any) -> None:
    plant.sql("CREATE USER newcomer 'secret-1843'")
    page.goto(f"http://proxy:opensesame@127.0.0.1:{plant.port}/console/")
    log_in(page, "newcomer", "secret-1843")
    assert f"'{plant.origin}/write?db=factory'" in page.get_by_text("curl -u").inner_text()


def test_an_alert_is_created_from_a_chart_and_its_episodes_lead_back_to_it(plant: Plant, page: Any) -> None:
    page.goto(f'{plant.origin}/console/#explore?{ROOMS}&where=["site","south"]')
    log_in(page, "root", "root")
    page.locator('.plot[data-episodes="1"]').wait_for()
    click(page, "Alert")
    page.get_by_role("combobox", name="Condition").select_option(label="is below")
    page.get_by_label("Limit").fill("62,5")
    page.get_by_text("with a point and without a unit").wait_for()
    page.get_by_label("Limit").fill("-10")
    expect_texts(page.locator(".preview td:first-child"), ["south · s1"])
    click(page, "Create alert")
    page.get_by_text("The alert temp_low was created").wait_for()
    page.get_by_text("temp_low", exact=True).wait_for()  # in the sidebar
    plant.sql("REFRESH ALERT temp_low")

    page.get_by_role("link", name="Alerts", exact=True).click()
    expect_texts(page.locator(".open td:first-child"), [f"north · {MARKUP}", "south · s1"])
    expect_texts(page.locator(".recent td:first-child"), ["north · n2", "south · s1"])
    page.locator(".open tr", has_text=MARKUP).get_by_role("button", name="Mute").click()
    page.get_by_role("dialog").get_by_role("button", name="Mute").click()
    expect_texts(page.locator(".definitions small.warn"), [re.compile(re.escape(MARKUP))])
    expect_texts(page.locator(".open tr", has_text="muted until").locator("td:first-child"), [f"north · {MARKUP}"])
    page.locator(".definitions tr", has_text="cold.warm").get_by_role("button", name="Mute", exact=True).click()
    page.get_by_role("dialog").get_by_label("room").fill("n2")  # it has no open episode
    page.get_by_role("dialog").get_by_role("button", name="Mute").click()
    page.get_by_text("room n2: muted until").wait_for()
    page.locator(".mute", has_text=MARKUP).get_by_role("button", name="Unmute").click()
    expect_texts(page.locator(".definitions small.warn"), [re.compile("^room n2")])
    click(page, "Unmute")
    expect_texts(page.locator(".definitions small.warn"), [])
    click(page, "Drop cold.temp_low")
    click(page, "Drop alert")
    expect_texts(page.locator(".definitions td a"), ["cold.warm"])
    page.get_by_role("link", name="north · n2").click()
    expect_texts(page.locator(".chip.filter"), ["site = north", "room = n2"])
    page.locator('.plot[data-episodes="1"]').wait_for()


def test_a_customer_is_offered_no_action_that_would_be_denied(plant: Plant, page: Any) -> None:
    page.goto(f"{plant.origin}/console/#alerts")
    log_in(page, *CUSTOMER)
    expect_texts(page.locator(".open td:first-child"), [f"north · {MARKUP}"])
    expect_texts(page.locator(".definitions td a"), ["cold.warm"])
    assert page.locator(".open button, .definitions button").count() == 0
