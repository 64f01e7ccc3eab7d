"""A browser test of the console's Undo page."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import closing

import pytest

from tests.support.browser import NEEDS_CHROMIUM, console_tab, expect_texts, log_in, new_page, start_page
from tests.support.http_calls import HttpCaller
from tests.support.processes import Processes

pytestmark = [pytest.mark.slow, NEEDS_CHROMIUM]

MISTAKE = "DELETE FROM probes WHERE probe <> '<b>m7</b>'"
LATER = "UPDATE probes SET temp = 0"


def test_a_statement_is_undone_after_a_confirmation(new_cluster: Callable[..., Processes]) -> None:
    with new_cluster(nodes=1) as node:
        port = node.member(1).web_port
        with closing(HttpCaller(port)) as caller, console_tab(port) as page, start_page(page):

            def sql(route: str, statement: str) -> dict:
                body = json.dumps({"sql": statement, "database": "cold"})
                return caller.call("POST", f"/rest/table/v1/{route}", body)[1]

            caller.call("POST", "/write?db=cold", "probes,probe=m8 temp=20 0")
            page.get_by_role("link", name="Undo").click()
            page.get_by_text("There is nothing to undo").wait_for()
            sql("nonQuery", MISTAKE)
            expect_texts(page.locator("#view td code"), [MISTAKE])

            page.get_by_role("button", name="Undo", exact=True).dblclick()
            confirmation = page.get_by_role("button", name="Confirm undo")
            confirmation.wait_for()
            assert sql("query", "SELECT temp FROM probes")["values"] == []
            sql("nonQuery", LATER)
            expect_texts(page.locator("#view td code"), [LATER, MISTAKE])
            expect_texts(page.locator("#view td:nth-child(2)"), ["cold0 rows", "cold1 row"])
            confirmation.click()  # the dialog has stayed with its statement
            advice = page.locator("#view td .wrong", has_text="first run UNDO 2")
            advice.wait_for()
            page.get_by_role("button", name="Undo", exact=True).first.click()
            confirmation.click()
            page.get_by_text("Statement 2 is undone").wait_for()
            assert advice.is_visible()

            page.get_by_role("button", name="Undo", exact=True).click()
            confirmation.click()
            page.get_by_text("Statement 1 is undone. It had changed 1 row in cold.").wait_for()
            expect_texts(page.locator("#view td .good"), ["undone", "undone"])
            assert sql("query", "SELECT temp FROM probes")["values"] == [[20]]

            caller.call("POST", "/rest/v2/nonQuery", json.dumps({"sql": "INSERT INTO root.a.d(time, v) VALUES (1, 1)"}))
            page.get_by_role("link", name="Query", exact=True).click()
            page.locator("textarea").fill("DELETE FROM root.a.** WHERE time < 5")
            page.get_by_label("Database").select_option(index=0)
            page.get_by_role("button", name="Run", exact=True).click()
            page.locator(".outcomes").get_by_text("UNDO 3 reverts this").wait_for()

            for statement in ("CREATE USER anna 'secret-1843'", "GRANT MAINTAIN ON root.** TO USER anna"):
                caller.call("POST", "/rest/v2/nonQuery", json.dumps({"sql": statement}))
            with closing(new_page(page.context.browser)) as other:
                other.goto(f"http://127.0.0.1:{port}/")
                log_in(other, "anna", "secret-1843")
                other.get_by_role("link", name="Cluster").wait_for()
                assert not other.get_by_role("link", name="Undo").is_visible()
