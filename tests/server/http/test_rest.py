"""Tests the REST interface of a real node: responses recorded from IoTDB 2.0.1, validation and access control."""

import json
import re
import shutil
import socket
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from iotdb_cluster.common.limits import WEB_BODY_BYTES_MAX
from tests.support.http_calls import Caller, recorded
from tests.support.processes import Processes

ROOT = Path(__file__).parents[3]
ANSWERS = Path(__file__).parent / "answers.txt"
ONE_NODE = pytest.mark.parametrize("cluster", [{"nodes": 1}], indirect=True)


@pytest.fixture
def web(cluster: Processes) -> Iterator[Caller]:
    caller = Caller(cluster.member(1).web_port)
    yield caller
    caller.close()


def same(found: Any, wanted: Any) -> bool:
    """Return whether two responses are equal, ignoring the wording of error messages."""
    if isinstance(wanted, dict) and wanted.get("code", 200) != 200:
        return bool(found["message"]) and found["code"] == wanted["code"]
    return bool(found == wanted)


@ONE_NODE
def test_answers_as_recorded(web: Caller) -> None:
    wrong = []
    for call, status, wanted in recorded(ANSWERS):
        found = web.line(call)
        if found[0] != status or not same(found[1], wanted):
            wrong.append(f"{call}\n  wanted {status} {wanted}\n  got    {found[0]} {found[1]}")
    assert not wrong, "\n".join(wrong)


@ONE_NODE
@pytest.mark.parametrize(
    ("body", "status", "hint"),
    [
        ('{"sql":', 400, "send a JSON object"),
        ("not json", 400, "send a JSON object"),
        ('["x"]', 400, "send a JSON object"),
        (b'{"sql":"\xff"}', 200, "sql: "),
        ("[" * 100_000, 400, "send a JSON object"),
        ('{"sql":5}', 200, "sql: Expected `str`"),
        ('{"sql":"LIST USER","row_limit":"x"}', 200, "row_limit: Expected `int`"),
    ],
)
def test_bad_bodies_are_refused(web: Caller, body: str | bytes, status: int, hint: str) -> None:
    found = web.call("POST", "/rest/v2/query", body)
    assert (found[0], found[1]["code"]) == (status, 303 if status == 400 else 305)
    assert hint in found[1]["message"]


@ONE_NODE
def test_wrong_values_name_their_series(web: Caller) -> None:
    tablet = {"timestamps": [1], "is_aligned": False, "device": "root.guards.d", "measurements": ["i"]}
    for kind, value, hint in (
        ("INT32", 1 << 31, "root.guards.d.i is INT32: a value does not fit in 32 bits"),
        ("INT64", 1 << 63, "root.guards.d.i is INT64"),
        ("DOUBLE", "much", "root.guards.d.i is DOUBLE"),
        ("BOOLEAN", "true", "root.guards.d.i is BOOLEAN and does not accept string values"),
        ("TEXT", {"a": 1}, "root.guards.d.i is TEXT and does not accept object values"),
        ("INT32", [1], "root.guards.d.i is INT32 and does not accept list values"),
    ):
        body = json.dumps({**tablet, "data_types": [kind], "values": [[value]]})
        _, answer = web.call("POST", "/rest/v2/insertTablet", body)
        assert answer["code"] == 606
        assert hint in answer["message"]


@ONE_NODE
def test_only_json_is_taken(web: Caller) -> None:
    """Prevents CSRF: another site can make a browser send a text/plain body with cached credentials."""
    headers = {"Content-Type": "text/plain"}
    status, answer = web.call("POST", "/rest/v2/nonQuery", '{"sql":"CREATE USER evil \'secret12\'"}', **headers)
    assert (status, answer["code"]) == (415, 303)
    assert "evil" not in web.query("LIST USER")["values"][0]


@ONE_NODE
def test_names_that_were_made_to_mean_this_machine(web: Caller) -> None:
    """With DNS rebinding, a foreign page could guess passwords through a browser on the node's machine."""
    ask = ("POST", "/rest/v2/query", '{"sql":"LIST USER"}')
    for host, origin, status in (
        ("evil.example:18080", "http://evil.example:18080", 403),
        ("127.0.0.1:18080", "http://127.0.0.1:18080", 200),
        ("localhost:18080", "http://localhost:18080", 200),
        ("[::1]:18080", "http://[::1]:18080", 200),
        ("plant-pc:18080", "http://plant-pc:18080", 200),
    ):
        assert web.call(*ask, Host=host, Origin=origin)[0] == status, host
    assert web.call(*ask, Host="db.example:18080")[0] == 200  # without Origin, the client is not a browser


@ONE_NODE
def test_long_bodies_are_refused(web: Caller) -> None:
    status, answer = web.call("POST", "/rest/v2/query", b" " * (WEB_BODY_BYTES_MAX + 1))
    assert (status, answer["message"]) == (413, "the body exceeds 32 MiB: send fewer rows per request")


@ONE_NODE
def test_other_paths_and_methods(web: Caller) -> None:
    assert web.call("GET", "/nowhere")[0] == 404
    assert web.call("GET", "/rest/v2/query")[0] == 405
    assert web.call("POST", "/ping")[0] == 405


@ONE_NODE
def test_the_console_gets_the_first_rows(web: Caller) -> None:
    """The REST route returns an error for the same query."""
    web.call("POST", "/rest/v2/nonQuery", '{"sql":"INSERT INTO root.first.d(time, i) VALUES (1, 1), (2, 2), (3, 3)"}')
    body = '{"sql":"SELECT i FROM root.first.d","row_limit":%d}'
    assert web.call("POST", "/rest/v2/query", body % 2)[1]["code"] == 708
    for limit, times, more in ((2, [1, 2], True), (3, [1, 2, 3], False)):
        answer = web.call("POST", "/console/query", body % limit)[1]
        assert (answer["timestamps"], answer["values"], answer["more"]) == (times, [times], more)


@ONE_NODE
def test_who_may_look_at_the_nodes(web: Caller) -> None:
    web.call("POST", "/rest/v2/nonQuery", '{"sql":"CREATE USER looker \'secret12\'"}')
    look = ("POST", "/console/overview", "{}", "looker:secret12")
    assert web.call(*look)[1]["code"] == 803
    web.call("POST", "/rest/v2/nonQuery", '{"sql":"GRANT MAINTAIN ON root.** TO USER looker"}')
    found = web.call(*look)[1]
    assert [node["state"] for node in found["load"]["nodes"]] == ["on"]
    assert found["migration"]["slots"] == {"1": 10_000}
    assert found["findings"] == []
    checked = web.call("POST", "/console/checkup", "{}", "looker:secret12")[1]["findings"]
    assert not [one for one in checked if "leader" in one["what"]]
    assert web.call("POST", "/console/overview", "{}", "looker:secret12", **{"Content-Type": "text/plain"})[0] == 415


@ONE_NODE
def test_pages_of_the_console(cluster: Processes, web: Caller) -> None:
    with urllib.request.urlopen(f"http://127.0.0.1:{cluster.member(1).web_port}/", timeout=10) as page:
        assert page.url.endswith("/console/")
        assert "default-src 'none'; script-src 'self'; style-src 'self'" in page.headers["Content-Security-Policy"]
        assert b"main.js" in page.read()
    assert web.call("GET", "/console/main.js", who="", **{"If-None-Match": page.headers["ETag"]})[0] == 200
    assert web.call("GET", "/console/index.html", who="", **{"If-None-Match": page.headers["ETag"]})[0] == 304


@ONE_NODE
def test_slow_clients_delay_nobody(cluster: Processes, web: Caller) -> None:
    """There are more slow clients than request permits, but only authenticated requests take a permit."""
    port, head = cluster.member(1).web_port, b"POST /rest/v2/query HTTP/1.1\r\nContent-Length: 9\r\n"
    slow = [socket.create_connection(("127.0.0.1", port)) for _ in range(100)]
    try:
        for place, one in enumerate(slow):
            one.sendall(head + (b"" if place % 2 else b"\r\n"))
        began = time.monotonic()
        assert "root" in web.query("LIST USER")["values"][0]
        assert time.monotonic() - began < 5
    finally:
        for one in slow:
            one.close()


@ONE_NODE
def test_guesses_are_slowed_as_at_the_client_port(web: Caller) -> None:
    web.call("POST", "/rest/v2/nonQuery", '{"sql":"CREATE USER guessed \'secret12\'"}')
    took = []
    for _ in range(5):
        began = time.monotonic()
        assert web.call("GET", "/grafana/v1/login", who="guessed:wrong")[0] == 401
        took.append(time.monotonic() - began)
    assert took[3] > 0.2
    assert took[4] > 0.4


@ONE_NODE
def test_many_rows(web: Caller) -> None:
    rows = 120_000
    columns = [list(range(rows)), [f"text {row}" if row % 3 else None for row in range(rows)]]
    tablet = {
        "timestamps": list(range(rows)),
        "measurements": ["i", "t"],
        "data_types": ["INT64", "TEXT"],
        "values": columns,
        "is_aligned": False,
        "device": "root.many.d",
    }
    assert web.call("POST", "/rest/v2/insertTablet", json.dumps(tablet))[1]["code"] == 200
    assert web.query("SELECT i, t FROM root.many.d")["code"] == 708
    found = web.query("SELECT i, t FROM root.many.d", row_limit=rows)
    assert found["timestamps"] == tablet["timestamps"]
    assert found["values"] == columns


@ONE_NODE
@pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")
def test_the_commands_of_the_page(cluster: Processes) -> None:
    """Runs the first code block of docs/rest.md with the test's port."""
    page = (ROOT / "docs" / "rest.md").read_text()
    blocks = re.findall(r"^```\n(.*?)^```", page, re.DOTALL | re.MULTILINE)
    commands, answer = blocks[:2]
    shell = ["bash", "-ec", commands.replace("18080", str(cluster.member(1).web_port)).replace("curl ", "curl -sS ")]
    told = subprocess.run(shell, capture_output=True, text=True, timeout=60, check=True)
    decoder, found, text = json.JSONDecoder(), [], told.stdout
    while text:
        one, end = decoder.raw_decode(text)
        found.append(one)
        text = text[end:]
    assert found == [{"code": 200, "message": "SUCCESS_STATUS"}] * 2 + [json.loads(answer)]


@ONE_NODE
def test_newest_points_below_a_path(web: Caller) -> None:
    for sql in (
        "INSERT INTO root.newest.a.d(time, i, t) VALUES (1, 1, 'x'), (2, 2, null)",
        "INSERT INTO root.newest.b(time, i) VALUES (5, 5)",
    ):
        assert web.call("POST", "/rest/v2/nonQuery", json.dumps({"sql": sql}))[1]["code"] == 200
    for nodes, names, times in (
        (["root", "newest"], ["a.d.i", "a.d.t", "b.i"], [2, 1, 5]),
        (["root", "newest", "a", "d"], ["a.d.i", "a.d.t"], [2, 1]),
        (["root", "newest", "nothing"], [], []),
    ):
        _, found = web.call("POST", "/rest/v2/fastLastQuery", json.dumps({"prefix_paths": nodes}))
        assert found["expressions"] == ["Timeseries", "Value", "DataType"]
        series = found["values"][0] if names else []
        assert dict(zip(series, found["timestamps"], strict=True)) == {
            f"root.newest.{name}": time for name, time in zip(names, times, strict=True)
        }


@pytest.mark.slow(seconds=4)
@pytest.mark.parametrize("cluster", [{"nodes": 1, "timestamp_precision": "us"}], indirect=True)
def test_panels_count_in_ms(web: Caller) -> None:
    sql = "INSERT INTO root.us.d(time, i) VALUES (999999, 1), (1000000, 2), (2000999, 3), (2001000, 4)"
    assert web.call("POST", "/rest/v2/nonQuery", json.dumps({"sql": sql}))[1]["code"] == 200
    asked = {"expression": ["i"], "prefixPath": ["root.us.d"], "startTime": 1000, "endTime": 2001}
    _, found = web.call("POST", "/grafana/v1/query/expression", json.dumps(asked))
    assert (found["timestamps"], found["values"]) == ([1000, 2000, 2001], [[2.0, 3.0, 4.0]])
