"""The console shows reference tables as rows, and never charts them."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from tests.support.browser import NEEDS_CHROMIUM, console_tab, expect_texts, search_field, start_page
from tests.support.http_calls import HttpCaller
from tests.support.processes import Processes

pytestmark = [pytest.mark.slow, NEEDS_CHROMIUM]


@pytest.fixture(scope="module")
def tab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    with Processes(tmp_path_factory.mktemp("references") / "cluster", nodes=1) as cluster:
        port = cluster.member(1).web_port
        with closing(HttpCaller(port)) as caller:
            for path, fields in (
                ("nonQuery", {"sql": "CREATE DATABASE plant"}),
                ("nonQuery", {"sql": "CREATE TABLE yields (turbine TAG, kwh DOUBLE)"}),
                ("nonQuery", {"sql": "CREATE REFERENCE TABLE turbines (turbine TAG, rated DOUBLE)"}),
                ("nonQuery", {"sql": "CREATE REFERENCE TABLE terms (since TIME, turbine TAG, price DOUBLE)"}),
                ("nonQuery", {"sql": "INSERT INTO terms VALUES (1, 'T1', 0.5), (2, 'T2', 0.25), (3, 'T1', 0.75)"}),
                (
                    "insertTablet",
                    {
                        "table": "turbines",
                        "column_names": ["turbine", "rated"],
                        "column_categories": ["TAG", "FIELD"],
                        "data_types": ["STRING", "DOUBLE"],
                        "timestamps": [7, 8, 9],
                        "values": [["T2", 1.5], ["T1", 2.5], ["T2", 3.5]],
                    },
                ),
            ):
                _, response = caller.call("POST", f"/rest/table/v1/{path}", json.dumps({"database": "plant", **fields}))
                assert response["code"] == 200, response
        with console_tab(port) as page:
            yield page


@pytest.fixture
def page(tab: Any) -> Iterator[Any]:
    with start_page(tab):
        yield tab


def test_a_field_opens_the_rows_of_its_table(page: Any) -> None:
    search_field(page).fill("rated")
    page.get_by_text("plant.turbines.rated").click()
    expect_texts(page.locator(".rows tbody td"), ["T1", "2.5", "T2", "3.5"])


def test_a_key_opens_its_versions(page: Any) -> None:
    page.get_by_role("treeitem", name="terms reference").click()
    page.get_by_role("treeitem", name="turbine tag").first.click()
    page.get_by_role("treeitem", name="T1").click()
    expect_texts(page.locator(".rows tbody td.number"), ["0.75", "0.5"])


def test_explore_neither_suggests_nor_charts_it(page: Any) -> None:
    expect_texts(page.locator(".stage .devices button"), ["plant.yields"])
    page.goto(f"{page.url.partition('#')[0]}#explore?database=plant&table=terms&field=price")
    page.get_by_text("terms is a reference table").wait_for()
