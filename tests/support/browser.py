"""Drives the console in Chromium. Importing this module skips the tests if there is no browser, except in CI."""

from __future__ import annotations

import csv
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), "")
DISABLED_FEATURES = ("gpu", "quic", "background-networking", "component-update", "sync")
MARKUP = "<img src=x onerror=alert(1)>"
TIMEOUT_MS = 60_000

pytest.importorskip("playwright", reason="the packages of requirements/dev.lock are not installed")
NEEDS_CHROMIUM = pytest.mark.skipif(not CHROMIUM, reason="there is no Chromium on this machine (apt install chromium)")


@contextmanager
def chromium() -> Iterator[Any]:
    """Start a browser."""
    from playwright.sync_api import sync_playwright

    arguments = ["--no-first-run", *(f"--disable-{feature}" for feature in DISABLED_FEATURES)]
    with (
        sync_playwright() as playwright,
        closing(playwright.chromium.launch(executable_path=CHROMIUM or None, args=arguments)) as browser,
    ):
        yield browser


def new_page(browser: Any, zone: str = "UTC") -> Any:
    # Without a GPU, the animation of the progress line would cost more than the tests.
    page = browser.new_page(viewport={"width": 1280, "height": 800}, timezone_id=zone, reduced_motion="reduce")
    page.set_default_timeout(TIMEOUT_MS)
    return page


@contextmanager
def console_tab(port: int) -> Iterator[Any]:
    """Open the console in a new browser, logged in as root."""
    with chromium() as browser:
        page = new_page(browser)
        page.goto(f"http://127.0.0.1:{port}/")
        log_in(page, "root", "root")
        yield page


@contextmanager
def start_page(tab: Any) -> Iterator[Any]:
    """Reset the tab to the start page. Fail on a script error or on a dialog, which indicates script injection."""
    errors: list[str] = []
    tab.on("pageerror", lambda error: errors.append(str(error)))
    tab.on("dialog", lambda dialog: (errors.append(f"a dialog: {dialog.message}"), dialog.dismiss()))
    tab.goto(tab.url.partition("#")[0])
    search_field(tab).wait_for()
    yield tab
    assert not errors, errors


def search_field(page: Any) -> Any:
    return page.get_by_label("Search tables and series")


def expect_texts(locator: Any, texts: list[Any]) -> None:
    """Wait until the matching elements have exactly these texts, or match these patterns."""
    from playwright.sync_api import expect

    expect(locator).to_have_text(texts, timeout=TIMEOUT_MS)


def saved_csv(page: Any) -> list[list[str]]:
    """Click the CSV button once the page has loaded its data, and return the rows of the file."""
    page.locator(":is(.stage, .answer):not(.busy)").wait_for()
    with page.expect_download() as saved:
        page.locator("button:visible", has_text="CSV").click()
    with Path(saved.value.path()).open(encoding="utf-8", newline="") as file:
        return list(csv.reader(file))


def log_in(page: Any, user: str, password: str) -> None:
    page.get_by_label("User", exact=True).fill(user)
    page.get_by_label("Password").fill(password)
    page.get_by_role("button", name="Log in").click()
    page.get_by_role("link", name="Explore", exact=True).wait_for()


def zoom(page: Any, start: float, end: float) -> None:
    """Drag over a part of the chart."""
    box = page.locator(".u-over").bounding_box()
    page.mouse.move(box["x"] + start * box["width"], box["y"] + 50)
    page.mouse.down()
    page.mouse.move(box["x"] + end * box["width"], box["y"] + 60, steps=3)
    page.mouse.up()
