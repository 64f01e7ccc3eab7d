"""The time range, the saved files and the draft of the console, and its page of a cluster that has no quorum."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest

from tests.support.browser import NEEDS_CHROMIUM, console_tab, log_in, new_page, saved_csv, search_field, start_page
from tests.support.http_calls import HttpCaller
from tests.support.processes import Processes

pytestmark = [pytest.mark.slow, NEEDS_CHROMIUM]

DAY_MS = 86_400_000
START_MS = 1_767_225_600_000  # 2026-01-01
LARGE = 2**53 + 1


@pytest.fixture(scope="module")
def tab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    readings = ", ".join(f"({START_MS + step * 10_000}, {step})" for step in range(8_640))
    with Processes(tmp_path_factory.mktemp("explore") / "cluster", nodes=1) as cluster:
        port = cluster.member(1).web_port
        with closing(HttpCaller(port)) as caller:
            for sql in (
                "CREATE DATABASE plant",
                "CREATE TABLE meter (pulses INT64)",
                "CREATE TABLE serials (code INT64)",
                f"INSERT INTO meter VALUES {readings}",
                f"INSERT INTO serials VALUES ({START_MS}, {LARGE})",
            ):
                body = json.dumps({"sql": sql, "database": "plant"})
                assert caller.call("POST", "/rest/table/v1/nonQuery", body)[1]["code"] == 200
        with console_tab(port) as page:
            yield page


@pytest.fixture
def page(tab: Any) -> Iterator[Any]:
    with start_page(tab):
        yield tab


def explore(page: Any, table: str, field: str, length_ms: int) -> None:
    chart = f"database=plant&table={table}&field={field}&from={START_MS}&to={START_MS + length_ms}"
    page.goto(f"{page.url.partition('#')[0]}#explore?{chart}")
    page.locator(".stage:not(.busy) .u-over").wait_for()


def test_a_file_has_the_stored_values_or_says_what_it_has(page: Any) -> None:
    explore(page, "meter", "pulses", DAY_MS)
    assert saved_csv(page)[0] == ["time", "mean pulses", "lowest pulses", "highest pulses"]
    explore(page, "serials", "code", DAY_MS)
    assert saved_csv(page) == [["time", "code"], ["2026-01-01T00:00:00Z", str(LARGE)]]


def test_the_previous_range_cannot_be_saved_in_place_of_one_that_failed(page: Any) -> None:
    explore(page, "meter", "pulses", DAY_MS)
    page.route("**/console/chart-*", lambda route: route.abort())
    page.get_by_label("Time range").select_option("all")
    page.get_by_role("button", name="Try again").wait_for()
    assert page.get_by_role("button", name="CSV").is_disabled()
    page.unroute_all()
    page.get_by_role("button", name="Try again").click()
    assert saved_csv(page)[0][1] == "mean pulses"


def test_a_typed_range_is_checked_when_it_is_left_and_applies_to_the_next_table(page: Any) -> None:
    explore(page, "meter", "pulses", DAY_MS)
    start = page.get_by_label("from", exact=True)
    start.focus()
    page.keyboard.type("12302026")
    assert (start.input_value(), page.get_by_label("to", exact=True).input_value()) == (
        "2026-12-30T00:00",
        "2026-01-02T00:00",
    )
    start.blur()
    page.get_by_text("with the end after the start").wait_for()
    start.fill("2025-12-30T00:00")
    search_field(page).fill("code")
    page.get_by_text("plant.serials.code").click()
    page.wait_for_url(f"**table=serials*from={START_MS - 2 * DAY_MS}&to={START_MS + DAY_MS}*")


def test_a_draft_outlasts_a_visit_to_another_page(page: Any) -> None:
    page.get_by_role("link", name="Query", exact=True).click()
    page.locator("textarea").fill("SELECT unfinished")
    for name in ("Alerts", "Query"):
        page.get_by_role("link", name=name, exact=True).click()
    assert page.locator("textarea").input_value() == "SELECT unfinished"


def test_the_cluster_page_names_the_stopped_nodes_without_a_quorum(
    new_cluster: Callable[..., Processes], tab: Any
) -> None:
    with new_cluster(nodes=3) as cluster, closing(new_page(tab.context.browser)) as page:
        page.goto(f"http://127.0.0.1:{cluster.member(1).web_port}/")
        log_in(page, "root", "root")
        page.get_by_role("link", name="Cluster").click()
        page.locator(".verdict", has_text="3 nodes").wait_for()
        cluster.kill(2)
        cluster.kill(3)
        page.locator(".verdict.bad li", has_text="node 2").first.wait_for(timeout=25_000)
        assert "configured for 3 replicas" in page.locator(".verdict").inner_text()
