"""Browser tests that Query runs a write only if the user means it, and reports its outcome."""

from __future__ import annotations

import json
import random
import re
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from tests.support.browser import NEEDS_CHROMIUM, console_tab, expect_texts, start_page
from tests.support.http_calls import HttpCaller
from tests.support.processes import Processes

pytestmark = [pytest.mark.slow, NEEDS_CHROMIUM]

CORRECTION = "UPDATE probes SET temp = temp - 0.5 WHERE probe = 'm7'"
CHECK = "SELECT temp FROM probes ORDER BY probe"
# Returns for each [script, start, end of the selection] the statements that would run without a question.
UNASKED = """async ([cases, database]) => {
  const [scope, { questionsAbout }] = [await import('./query/scope.js'), await import('./query/confirmation.js')];
  return cases.map(([script, from, to]) => {
    const statements = from === null ? scope.allStatements(script, database ?? undefined)
      : from < to ? scope.selectedStatements(script, database, from, to)
      : scope.statementAtCaret(script, database, from);
    return questionsAbout(statements).length ? [] : statements.map(({ sql }) => sql);
  });
}"""


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with Processes(tmp_path_factory.mktemp("node"), nodes=1) as node:
        yield int(node.member(1).web_port)


@pytest.fixture(scope="module")
def tab(port: int) -> Iterator[Any]:
    with console_tab(port) as new_tab:
        yield new_tab


@pytest.fixture
def page(tab: Any, port: int) -> Iterator[Any]:
    """Open Query in a browser that has sent no write, with two probes at 20."""
    with closing(HttpCaller(port)) as caller:
        assert caller.call("POST", "/write?db=cold", "probes,probe=m7 temp=20 0\nprobes,probe=m8 temp=20 0")[0] == 204
    with start_page(tab):
        tab.evaluate("localStorage.clear()")
        tab.goto(f"{tab.url.partition('#')[0]}#query?database=cold")
        yield tab


def stored(port: int) -> list[float]:
    with closing(HttpCaller(port)) as caller:
        response = caller.call("POST", "/rest/table/v1/query", json.dumps({"sql": CHECK, "database": "cold"}))[1]
    return [temp for (temp,) in response["values"]]


def press(page: Any, keys: str = "Control+Enter") -> None:
    page.get_by_label("SQL").press(keys)
    page.locator(".answer:not(.busy)").wait_for()


def expect_outcomes(page: Any, *texts: str) -> None:
    patterns = [re.compile(rf"^{re.escape(text)}( UNDO \d+ reverts this until .*)?$") for text in texts]
    expect_texts(page.locator(".outcomes span"), patterns)


def decline(page: Any, reason: str, key: str = "Enter") -> None:
    """Expect a question with this reason, and answer it with the key that a hurried user would press."""
    page.get_by_role("dialog").get_by_text(reason).wait_for()
    page.keyboard.press(key)
    page.locator("dialog").wait_for(state="detached")


def test_a_correction_runs_once_unless_its_repetition_is_confirmed(page: Any, port: int) -> None:
    editor = page.get_by_label("SQL")
    editor.fill(f"{CORRECTION};")
    press(page)
    expect_outcomes(page, "1 row updated.")
    press(page)
    decline(page, "already sent")
    page.keyboard.insert_text(f"\n{CHECK};")
    expect_texts(page.locator(".editor .current"), [f"{CHECK};"])
    for _ in range(2):
        press(page)
        expect_texts(page.locator(".answer td"), ["19.5", "20"])

    page.reload()
    page.get_by_role("button", name="Run all").dblclick()
    decline(page, "already sent", "Escape")
    page.locator(".past").get_by_role("button", name=CORRECTION).click()
    press(page)
    assert stored(port) == [19.5, 20]
    page.get_by_role("button", name="Run anyway").click()
    expect_outcomes(page, "1 row updated.")
    assert stored(port) == [19, 20]


def test_a_held_key_runs_once_and_a_new_zone_withdraws_a_question(page: Any, port: int) -> None:
    page.get_by_label("SQL").fill(CORRECTION)
    page.keyboard.down("Control")
    for _ in range(3):
        page.keyboard.down("Enter")
        expect_outcomes(page, "1 row updated.")
        page.locator(".answer:not(.busy)").wait_for()
    page.keyboard.up("Enter")
    page.keyboard.up("Control")
    assert page.locator("dialog").count() == 0
    press(page)
    page.get_by_role("dialog").wait_for()
    page.goto(page.url.replace("zone=UTC", "zone=Asia/Tokyo"))
    page.locator("dialog").wait_for(state="detached")
    expect_outcomes(page, "1 row updated.")
    assert stored(port) == [19.5, 20]


def test_every_write_is_listed_before_a_result_or_a_failure(page: Any, port: int) -> None:
    editor = page.get_by_label("SQL")
    many = "SELECT * FROM " + ", ".join(f"probes p{number}" for number in range(10))
    editor.fill(f"{'; '.join([CORRECTION] * 12)}; {many.replace('*', 'p0.time, p0.temp')}")
    press(page, "Control+Shift+Enter")
    page.get_by_role("tab", name="Chart").click()
    page.get_by_text("1,024 rows").wait_for()
    expect_outcomes(page, *["1 row updated."] * 12)
    assert stored(port) == [14, 20]

    editor.fill(f"DELETE DEVICES FROM probes WHERE probe = 'm8'; INSERT INTO typo(v) VALUES (1); {CHECK}")
    for _ in range(2):  # a write that was refused is no repetition
        press(page, "Control+Shift+Enter")
        page.get_by_role("alert").wait_for()
        *_, failure = page.locator(".outcomes span").all_inner_texts()
        assert failure.startswith("Error 550")
        if "DELETE" in editor.input_value():
            expect_outcomes(page, "num_of_deleted_devices: 1", failure)
            page.get_by_text("The script stopped after 1 of 3 statements.").wait_for()
        editor.fill("INSERT INTO typo(v) VALUES (1)")
    expect_outcomes(page, failure)


def test_a_write_that_outlasts_its_view_ends_the_script_and_is_reported(page: Any, port: int) -> None:
    held: list[Any] = []
    page.route("**/nonQuery", lambda route: held.append(route))
    page.get_by_label("SQL").fill(f"{CORRECTION}; {CORRECTION}")
    with page.expect_request("**/nonQuery"):
        page.get_by_role("button", name="Run all").click()
    page.get_by_role("link", name="Explore", exact=True).click()
    held[0].continue_()
    page.get_by_text("Query shows its outcome").wait_for()
    page.unroute("**/nonQuery")
    page.get_by_role("link", name="Query", exact=True).click()
    expect_outcomes(page, "1 row updated.")
    assert stored(port) == [19.5, 20]


def test_nothing_runs_before_a_question_is_answered(page: Any, port: int) -> None:
    editor = page.get_by_label("SQL")
    editor.fill(f"{CORRECTION}; DELETE FROM probes; {CHECK}")
    press(page, "Control+Shift+Enter")
    page.get_by_role("dialog").get_by_text("no WHERE").wait_for()
    page.get_by_role("button", name="Don't run").click()
    page.locator("dialog").wait_for(state="detached")
    page.keyboard.press("Control+Enter")  # the caret is still in the query
    expect_texts(page.locator(".answer td"), ["20", "20"])
    editor.fill("DELETE FROM probes WHERE temp > 0\n\nAND probe = 'm7'")
    editor.evaluate("field => field.setSelectionRange(0, field.value.indexOf('\\n'))")
    press(page)
    decline(page, "Only a part")
    editor.fill(f"USE other; {CORRECTION}")
    press(page)
    decline(page, "another database")
    editor.fill(f"{CHECK};\n{CORRECTION};\n-- {CHECK}")
    press(page)
    decline(page, "The caret is not")
    assert stored(port) == [20, 20]
    editor.fill("DELETE FROM probes WHERE temp > 0\n\nAND probe = 'm7'")
    press(page, "Control+Home")
    press(page)
    expect_outcomes(page, "1 row deleted.")


@pytest.mark.parametrize(
    ("database", "safe", "unsafe"),
    [
        (
            "cold",
            [
                "SELECT*FROM t WHERE note = 'DROP TABLE t; into'",
                "(WITH a AS (SELECT 1) TABLE a)",
                "EXPLAIN ANALYZE SELECT 1",
                "EXECUTE IMMEDIATE 'SELECT ''a'', ?' USING 1",
                "CREATE TABLE t (v INT32)",
                'ALTER TABLE "a b".t ADD COLUMN v INT32',
                "delete\n\nfrom t/* all? */where(v = 1)",
                "INSERT INTO t SELECT * FROM s",
                "CREATE SCREEN wall",
                "CREATE ALERT a ON t WHEN v > 1",
                "PREVIEW ALERT ON t WHEN v > 1",
                "ALTER ALERT cold.a MUTE FOR 2h WHERE probe = 'm7'",
                "ALTER RECEIVER r PAUSE",
                "TEST RECEIVER r",
            ],
            [
                "DROP TABLE t",
                "ALTER TABLE t DROP COLUMN v",
                "ALTER TABLE t SET PROPERTIES ttl = 1",
                "CREATE OR REPLACE VIEW v AS SELECT 1",
                "DISCARD MQTT MESSAGES",
                "TRUNCATE t",
                "SHARE SCREEN wall",
                "ALTER ALERT a RETIRE WHERE probe = 'm7'",
                "ALTER RECEIVER r URL 'https://example.com'",
                "DELETE DEVICES FROM t",
                "EXECUTE IMMEDIATE 'DELETE FROM t'",
                "UPDATE t SET v = (SELECT max(v) FROM t WHERE v < 9)",
                "UPDATE t SET note = ' where ', `a where b` = 1",
                "UPDATE t SET v = 1-- WHERE v = 2",
                "DELETE FROM t WHERE v > 0 /* only\nAND probe = 'm7'",
                "DELETE FROM t WHERE v > 0;\nAND probe = 'm7'",
            ],
        ),
        (
            None,
            ["SELECT v INTO root.b.d(v) FROM root.a.d", "DELETE FROM root.a.** WHERE time < 5", "COUNT DEVICES"],
            [
                "DELETE FROM root.a.where",
                "DELETE TIMESERIES root.a.**",
                "DELETE DATABASE root.a",
                "SET TTL TO root.a 1",
            ],
        ),
    ],
)
def test_only_known_forms_run_without_a_question(
    page: Any, database: str | None, safe: list[str], unsafe: list[str]
) -> None:
    scripts = [*safe, *unsafe]
    unasked = page.evaluate(UNASKED, [[[script, None, None] for script in scripts], database])
    assert [script for script, statements in zip(scripts, unasked, strict=True) if statements] == safe


def test_no_caret_or_selection_runs_a_part_of_a_write_without_a_question(page: Any) -> None:
    rng = random.Random(1)
    writes = [f"{CORRECTION} AND time > 15", "DELETE FROM probes WHERE temp > 10 AND ( probe = 'a;b' OR temp < 25 )"]
    gaps = [" ", " ", "\n", "\n\n", "\n \n", " -- it's; so\n", " /* ;\n\n */ "]
    cases = []
    expected = {}  # for the carets within a statement, by the index of the case
    for _ in range(20):
        script = ""
        carets = {}
        for statement in rng.sample([*writes, CHECK], 3):
            text = "".join(word + rng.choice(gaps) for word in statement.split()) + ";"
            carets |= dict.fromkeys(range(len(script) + 1, len(script) + len(text) + 1), statement)
            script += text + rng.choice(["", *gaps])
        for caret in range(len(script) + 1):
            if caret in carets:
                expected[len(cases)] = [carets[caret]]
            cases.append([script, caret, caret])
        cases += [[script, *sorted(rng.sample(range(len(script) + 1), 2))] for _ in range(100)]
        cases += [[script, 0, end] for end in range(1, len(script))]
    results = json.loads(
        page.evaluate(
            f"async (text) => JSON.stringify(await ({UNASKED})(JSON.parse(text)))", json.dumps([cases, "cold"])
        )
    )
    unasked = [[" ".join(sql.split()) for sql in statements] for statements in results]
    assert {index: unasked[index] for index in expected} == expected
    assert {sql for statements in unasked for sql in statements if sql.startswith(("UP", "DE"))} == set(writes)
