"""Browser tests of a console that is left open, and of what each user sees. They advance the page's clock."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.support.browser import (
    MARKUP,
    NEEDS_CHROMIUM,
    chromium,
    expect_texts,
    log_in,
    new_page,
    saved_csv,
    search_field,
)
from tests.support.http_calls import HttpCaller
from tests.support.mqtt_packets import Link, connect
from tests.support.processes import Processes
from tests.support.write_interfaces import reserved_port

pytestmark = [pytest.mark.slow, NEEDS_CHROMIUM]

MINUTE = 60_000
DAY = 1_440 * MINUTE
YEAR_2036 = 2_085_978_496_000  # where the timestamps of NTP wrap around
# The selection of a fleet and the name of a device in each model.
MODELS = {"table": ("database=cold&table={}", "{1}"), "tree": ("s=root.{}.*.temp", "root.{}.{}")}


def execute(node: Processes, *statements: str, api: str = "table/v1") -> None:
    with closing(HttpCaller(node.member(1).web_port)) as caller:
        for sql in statements:
            response = caller.call("POST", f"/rest/{api}/nonQuery", json.dumps({"sql": sql}))[1]
            assert response["code"] == 200, response


def write(node: Processes, fleet: str, *readings: tuple[int, str, float]) -> None:
    """Store readings in a table and in the tree."""
    execute(node, f"CREATE TABLE IF NOT EXISTS cold.{fleet} (unit TAG, temp DOUBLE)")
    for time, unit, temp in readings:
        execute(node, f"INSERT INTO cold.{fleet}(time, unit, temp) VALUES ({time}, '{unit}', {temp})")
        execute(node, f"INSERT INTO root.{fleet}.{unit}(time, temp) VALUES ({time}, {temp})", api="v2")


@pytest.fixture(scope="module")
def mqtt_port() -> Iterator[int]:
    with reserved_port() as reserved:
        yield reserved


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory, mqtt_port: int) -> Iterator[Processes]:
    with Processes(tmp_path_factory.mktemp("node"), nodes=1, enable_mqtt_service="true", mqtt_port=mqtt_port) as node:
        execute(node, "CREATE DATABASE cold")
        yield node


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    with chromium() as new_browser:
        yield new_browser


@pytest.fixture
def page(browser: Any, node: Processes) -> Iterator[Any]:
    """Open the console as root, with a clock of its own."""
    errors: list[Exception] = []
    with closing(new_page(browser)) as page:
        page.on("pageerror", lambda error: errors.append(error))
        page.clock.install()
        page.goto(f"http://127.0.0.1:{node.member(1).web_port}/")
        log_in(page, "root", "root")
        yield page
    assert not errors


def now(page: Any) -> int:
    return page.evaluate("Date.now()")


def visit(page: Any, fragment: str) -> None:
    page.goto(f"{page.url.partition('#')[0]}#{fragment}")


def press(page: Any, text: str) -> None:
    page.get_by_role("button", name=text, exact=True).click()
    page.locator(".stage:not(.busy)").wait_for()


def test_a_reading_dated_2036_hides_nothing(page: Any, node: Processes, tmp_path: Path) -> None:
    start = now(page)
    write(node, "ntp", (start - 90 * MINUTE, "dead", -19), (start + 2 * MINUTE, "fast", -18), (start, "warm", -4))
    write(node, "ntp", *((YEAR_2036, unit, -20) for unit in ("dead", "unset", "warm")))
    for model, (selection, name) in MODELS.items():
        dead, unset, warm = (name.format("ntp", unit) for unit in ("dead", "unset", "warm"))
        visit(page, f"explore?{selection.format('ntp')}")
        page.locator(".future", has_text=f": {dead}, {unset}, {warm}.").wait_for()
        expect_texts(page.locator(".legend td.at"), ["-19", "-18", "\N{EN DASH}", "-4"])
        expect_texts(page.locator(".legend tbody tr:first-child .age.warn"), ["1 h ago"])
        page.locator(".range .live").wait_for()
        page.screenshot(path=tmp_path / f"{model}.png")
        press(page, "Silent devices")
        expect_texts(page.locator(".silent .link"), [unset, dead])


@pytest.mark.parametrize("model", MODELS)
def test_an_open_list_notices_dead_and_new_devices(page: Any, node: Processes, model: str, tmp_path: Path) -> None:
    selection, name = MODELS[model]
    fleet = f"open_{model}"
    write(node, fleet, (now(page), "dies", 1), (now(page), "lives", 1))
    visit(page, f"explore?{selection.format(fleet)}&mode=silent&silence={MINUTE}")
    page.locator("h2.good", has_text="0 of 2").wait_for()
    write(node, fleet, *((now(page) + 100_000, unit, 2) for unit in ("lives", "joins")))
    page.clock.fast_forward(100_000)
    page.locator("h2.warn", has_text="1 of 3").wait_for()
    expect_texts(page.locator(".silent .link"), [name.format(fleet, "dies")])
    page.get_by_text("clock is 1 min ahead of the node's").wait_for()
    page.screenshot(path=tmp_path / "silent.png")


@pytest.mark.parametrize("model", MODELS)
def test_a_device_that_lacks_a_selected_field_is_not_reporting(
    page: Any, node: Processes, model: str, tmp_path: Path
) -> None:
    fleet = f"radio_{model}"
    start = now(page)
    write(node, fleet, (start, "well", 1), (start, "mute", 2), (start - 240 * MINUTE, "broken", 3))
    execute(node, f"ALTER TABLE cold.{fleet} ADD COLUMN rssi INT32")
    execute(node, f"CREATE TIMESERIES root.{fleet}.mute.rssi WITH DATATYPE=DOUBLE", api="v2")
    for unit in "well", "broken":
        execute(node, f"INSERT INTO cold.{fleet}(time, unit, rssi) VALUES ({start}, '{unit}', -60)")
        execute(node, f"INSERT INTO root.{fleet}.{unit}(time, rssi) VALUES ({start}, -60)", api="v2")
    subject = f"database=cold&table={fleet}" if model == "table" else ""
    for fields, silent in (["temp"], ["broken"]), (["temp", "rssi"], ["mute", "broken"]):
        selected = "".join(f"&field={name}" if subject else f"&s=root.{fleet}.*.{name}" for name in fields)
        for mode in "devices", "top", "mean":
            visit(page, f"explore?{subject}{selected}&mode={mode}")
            expect_texts(page.locator(".reporting .warn"), [f"{3 - len(silent)} of 3 reporting in the last 15 min"])
        page.locator(".stage:not(.busy)").wait_for()
        page.screenshot(path=tmp_path / "reporting.png")
        page.locator(".reporting button").click()
        expect_texts(page.locator(".silent .link"), [MODELS[model][1].format(fleet, unit) for unit in silent])
        page.screenshot(path=tmp_path / "silent.png")

    visit(page, f"explore?{MODELS[model][0].format(fleet)}&silence={360 * MINUTE}")
    expect_texts(page.locator(".reporting .soft"), ["3 of 3 reporting in the last 6 h"])
    page.clock.fast_forward(180 * MINUTE)
    expect_texts(page.locator(".reporting .warn"), ["2 of 3 reporting in the last 6 h"])


def test_all_data_grows_and_each_field_has_its_own_age(page: Any, node: Processes) -> None:
    write(node, "grows", (now(page) - 2 * DAY, "a", 1))
    execute(node, "ALTER TABLE cold.grows ADD COLUMN door INT32")
    visit(page, "explore?database=cold&table=grows&field=temp&field=door&all")
    expect_texts(page.locator(".legend .age"), ["2 d ago", ""])
    execute(node, f"INSERT INTO cold.grows(time, unit, door) VALUES ({now(page) - DAY}, 'a', 7)")
    page.clock.fast_forward(6 * MINUTE)
    expect_texts(page.locator(".legend .age"), ["2 d ago", "1 d ago"])
    assert [row[1:] for row in saved_csv(page)[1:]] == [["1", ""], ["", "7"]]


def test_every_view_of_a_suspended_node_is_out_of_date(page: Any, node: Processes, tmp_path: Path) -> None:
    write(node, "paused", (now(page), "a", 1))
    views = {
        "explore?database=cold&table=paused&last=1h": ".stage:not(.busy) .legend .key",
        "explore?s=root.paused.a.temp&mode=silent": ".silent .live",
        "cluster": ".nodes tbody tr",
        "clients": ".connected h2",
        "mqtt": ".rules h2",
        "replication": ".empty h2",
    }
    warning = page.locator("#stale")
    for number, (fragment, content) in enumerate(views.items()):
        visit(page, fragment)
        page.locator(content).wait_for()
        os.kill(node.pid(1), signal.SIGSTOP)
        try:
            page.clock.run_for(30_000)
            warning.get_by_text("Out of date since").wait_for()
            assert not page.locator(".live:visible").count()
            if not number:
                page.screenshot(path=tmp_path / "stale.png")
                page.clock.fast_forward(2 * MINUTE)
                warning.get_by_text("this node is not responding").wait_for()
        finally:
            os.kill(node.pid(1), signal.SIGCONT)
        page.clock.fast_forward(30_000)
        expect_texts(warning, [""])
        page.locator(content).wait_for()


def test_a_view_that_could_not_load_tries_again(page: Any, node: Processes) -> None:
    write(node, "retried", (now(page), "a", 1))
    page.route("**/chart-summary", lambda route: route.fulfill(status=502, body="<h1>Bad Gateway</h1>"))
    visit(page, "explore?database=cold&table=retried")
    page.locator(".message").get_by_text("HTTP status 502").wait_for()
    page.unroute("**/chart-summary")
    page.clock.fast_forward(20_000)
    expect_texts(page.locator(".legend td.at"), ["1"])


def test_a_reading_at_midnight_counts_for_the_day_that_it_ends(page: Any, node: Processes) -> None:
    june_10 = 19_884 * DAY
    write(node, "meter", *((june_10 + day * DAY, "m", kwh) for day, kwh in enumerate((93, 100, 150, 152, 160), -1)))
    visit(page, f"explore?database=cold&table=meter&mode=increase&from={june_10}&to={june_10 + 2 * DAY}")
    assert saved_csv(page)[1:] == [["2024-06-10T00:00:00Z", "50"], ["2024-06-11T00:00:00Z", "2"]]


def test_clients_are_listed_with_the_reason_for_a_refusal(page: Any, mqtt_port: int, tmp_path: Path) -> None:
    with closing(Link(mqtt_port, connect(client_id="room1"))):
        for _ in range(2):
            Link(mqtt_port, connect(client_id=MARKUP, password="outdated")).close()
        page.get_by_role("link", name="Clients").click()
        expect_texts(page.locator(".connected b"), ["room1"])
        refused = page.locator(".refused tr", has_text=MARKUP).inner_text()
        assert all(words in refused for words in ("as root", "Wrong login", "2 attempts"))
        for width in 390, 1280:
            page.set_viewport_size({"width": width, "height": 800})
            page.screenshot(path=tmp_path / f"clients-{width}.png")
            assert page.evaluate("document.documentElement.scrollWidth") == width
        page.get_by_role("searchbox").fill("room")
        expect_texts(page.locator(".card h2"), ["0 refused clients", "1 connected client"])
    page.clock.fast_forward(5_000)
    page.get_by_text("0 connected clients").wait_for()


@pytest.mark.parametrize("has_tls", [True, False])
def test_no_password_is_sent_where_the_port_would_refuse_it(page: Any, has_tls: bool) -> None:
    page.route("**/login-rules", lambda route: route.fulfill(json={"accepts_passwords": False, "has_tls": has_tls}))
    address = page.url
    page.goto("about:blank")  # the tab keeps its login
    headers: set[str] = set()
    page.on("request", lambda request: headers.update(request.headers))
    page.goto(address)
    page.get_by_text("is not encrypted").wait_for()
    page.clock.run_for(MINUTE)
    assert "authorization" not in headers
    assert not page.locator("input").count()
    links = [link.get_attribute("href") for link in page.get_by_role("link").all()]
    assert links == ([address.replace("http:", "https:")] if has_tls else [])


def test_a_customer_can_use_every_view_and_receives_no_other_device(page: Any, node: Processes, tmp_path: Path) -> None:
    start = now(page)
    rows = [(start - 40 * MINUTE, "north", "n1", 1), (start - 30 * MINUTE, "north", "n1", 3), (start, "north", "n2", 8)]
    rows += [(time, "rival", "rival1", 777.25) for time in (5, start - 50 * MINUTE, YEAR_2036)]
    execute(
        node,
        "CREATE TABLE cold.rooms (site TAG, unit TAG, temp DOUBLE)",
        "CREATE TABLE cold.rival_notes (note STRING)",
        f"INSERT INTO cold.rooms VALUES {', '.join(map(str, rows))}",
        "CREATE VIEW cold.warm AS SELECT * FROM cold.rooms WHERE temp > 2",
        "CREATE USER acme 'secret-2468'",
        "GRANT SELECT ON DATABASE cold WHERE site = 'north' TO USER acme",
    )
    visit(page, 'explore?database=cold&table=rooms&where=["site","rival"]')
    page.get_by_label("Log out").click()
    assert "root" not in page.get_by_label("User").input_value() + page.locator(".login").inner_text()
    assert "rival" not in page.url
    finished: list[Any] = []
    page.on("requestfinished", lambda request: request.method == "POST" and finished.append(request))
    log_in(page, "acme", "secret-2468")
    expect_texts(page.locator("nav a:visible"), ["Explore", "Query", "Alerts", "Screens"])
    press(page, "cold.rooms")
    expect_texts(page.locator(".legend td.at"), ["3", "8"])
    assert (page.locator(".total").inner_text(), page.locator(".message").inner_text()) == ("2 devices", "")
    page.locator(".tree").get_by_text("site", exact=True).click()
    expect_texts(page.locator(".values .name"), ["north"])
    page.screenshot(path=tmp_path / "customer.png")
    for mode, means in ("Fleet mean", ["4"]), ("Top N", ["8", "2"]), ("Increase", ["2"]):
        press(page, mode)
        expect_texts(page.locator(".legend td:nth-child(5)"), means)
    press(page, "Silent devices")
    page.get_by_text("1 of 2 devices").wait_for()
    search_field(page).fill("riva")
    page.get_by_text("No matches").wait_for()
    visit(page, "explore?database=cold&table=warm")
    expect_texts(page.locator(".legend td.at"), ["3", "8"])
    page.get_by_role("link", name="Query", exact=True).click()
    page.get_by_text("When each device last sent data").wait_for()
    for example in page.locator(".examples button").all():
        example.click()
        page.locator(".answer:not(.busy) .rows").wait_for()
    for view in ("cluster", "clients", "mqtt", "replication"):
        visit(page, view)
        page.locator(f"#view.{view}").get_by_text("the MAINTAIN privilege").wait_for()
    expect_texts(page.locator("#stale"), [""])
    received = " ".join(request.response().text() for request in list(finished))
    assert [word for word in ("north", "rival", "777.25", str(YEAR_2036)) if word in received] == ["north"]
    execute(node, "GRANT SYSTEM TO USER acme")
    page.clock.fast_forward(30_000)
    page.get_by_role("link", name="Clients").wait_for()
