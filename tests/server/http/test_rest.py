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
from tests.support.http_calls import HttpCaller, recorded_calls
from tests.support.processes import Processes

ROOT = Path(__file__).parents[3]
RECORDING = Path(__file__).parent / "answers.txt"
ONE_NODE = pytest.mark.parametrize("cluster", [{"nodes": 1}], indirect=True)


@pytest.fixture
def web(cluster: Processes) -> Iterator[HttpCaller]:
    caller = HttpCaller(cluster.member(1).web_port)
    yield caller
    caller.close()


def responses_match(actual: Any, expected: Any) -> bool:
    """Return whether two responses are equal, ignoring the wording of error messages."""
    if isinstance(expected, dict) and expected.get("code", 200) != 200:
        return bool(actual["message"]) and actual["code"] == expected["code"]
    return bool(actual == expected)


@pytest.mark.slow
@ONE_NODE
def test_rest_responses_match_iotdb_recording(web: HttpCaller) -> None:
    mismatches = []
    for call, status, expected in recorded_calls(RECORDING):
        actual = web.line(call)
        if actual[0] != status or not responses_match(actual[1], expected):
            mismatches.append(f"{call}\n  wanted {status} {expected}\n  got    {actual[0]} {actual[1]}")
    assert not mismatches, "\n".join(mismatches)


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
def test_malformed_json_body_is_rejected_with_hint(web: HttpCaller, body: str | bytes, status: int, hint: str) -> None:
    actual = web.call("POST", "/rest/v2/query", body)
    assert (actual[0], actual[1]["code"]) == (status, 303 if status == 400 else 305)
    assert hint in actual[1]["message"]


@ONE_NODE
def test_invalid_value_error_names_the_series(web: HttpCaller) -> None:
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
        _, response = web.call("POST", "/rest/v2/insertTablet", body)
        assert response["code"] == 606
        assert hint in response["message"]


@ONE_NODE
def test_rest_rejects_non_json_content_type(web: HttpCaller) -> None:
    """The REST API rejects a request whose content type is not JSON.

    Prevents CSRF: another site can make a browser send a text/plain body with cached credentials.
    """
    headers = {"Content-Type": "text/plain"}
    status, response = web.call("POST", "/rest/v2/nonQuery", '{"sql":"CREATE USER evil \'secret12\'"}', **headers)
    assert (status, response["code"]) == (415, 303)
    assert "evil" not in web.query("LIST USER")["values"][0]


@ONE_NODE
def test_rest_rejects_dns_rebinding_requests(web: HttpCaller) -> None:
    """The REST API rejects browser requests that are addressed to a foreign domain.

    With DNS rebinding, a foreign page could guess passwords through a browser on the node's machine.
    """
    request = ("POST", "/rest/v2/query", '{"sql":"LIST USER"}')
    for host, origin, status in (
        ("evil.example:18080", "http://evil.example:18080", 403),
        ("127.0.0.1:18080", "http://127.0.0.1:18080", 200),
        ("localhost:18080", "http://localhost:18080", 200),
        ("[::1]:18080", "http://[::1]:18080", 200),
        ("plant-pc:18080", "http://plant-pc:18080", 200),
    ):
        assert web.call(*request, Host=host, Origin=origin)[0] == status, host
    assert web.call(*request, Host="db.example:18080")[0] == 200  # without Origin, the client is not a browser


@ONE_NODE
def test_oversized_request_body_returns_413(web: HttpCaller) -> None:
    status, response = web.call("POST", "/rest/v2/query", b" " * (WEB_BODY_BYTES_MAX + 1))
    assert (status, response["message"]) == (413, "the body exceeds 32 MiB: send fewer rows per request")


@ONE_NODE
def test_unknown_path_returns_404_and_wrong_method_405(web: HttpCaller) -> None:
    assert web.call("GET", "/nowhere")[0] == 404
    assert web.call("GET", "/rest/v2/query")[0] == 405
    assert web.call("POST", "/ping")[0] == 405


@ONE_NODE
def test_console_query_truncates_at_row_limit(web: HttpCaller) -> None:
    """The console truncates a result at the row limit, whereas the REST route returns an error."""
    web.call("POST", "/rest/v2/nonQuery", '{"sql":"INSERT INTO root.first.d(time, i) VALUES (1, 1), (2, 2), (3, 3)"}')
    body = '{"sql":"SELECT i FROM root.first.d","row_limit":%d}'
    assert web.call("POST", "/rest/v2/query", body % 2)[1]["code"] == 708
    for limit, times, more in ((2, [1, 2], True), (3, [1, 2, 3], False)):
        response = web.call("POST", "/console/query", body % limit)[1]
        assert (response["timestamps"], response["values"], response["more"]) == (times, [times], more)


@ONE_NODE
def test_cluster_overview_requires_maintain_privilege(web: HttpCaller) -> None:
    web.call("POST", "/rest/v2/nonQuery", '{"sql":"CREATE USER looker \'secret12\'"}')
    request = ("POST", "/console/overview", "{}", "looker:secret12")
    assert web.call(*request)[1]["code"] == 803
    web.call("POST", "/rest/v2/nonQuery", '{"sql":"GRANT MAINTAIN ON root.** TO USER looker"}')
    actual = web.call(*request)[1]
    assert [node["state"] for node in actual["load"]["nodes"]] == ["on"]
    assert actual["migration"]["slots"] == {"1": 10_000}
    assert actual["findings"] == []
    checked = web.call("POST", "/console/checkup", "{}", "looker:secret12")[1]["findings"]
    assert not [item for item in checked if "leader" in item["what"]]
    assert web.call("POST", "/console/overview", "{}", "looker:secret12", **{"Content-Type": "text/plain"})[0] == 415


@ONE_NODE
def test_console_pages_are_public_with_csp_and_etag(cluster: Processes, web: HttpCaller) -> None:
    with urllib.request.urlopen(f"http://127.0.0.1:{cluster.member(1).web_port}/", timeout=10) as page:
        assert page.url.endswith("/console/")
        assert "default-src 'none'; script-src 'self'; style-src 'self'" in page.headers["Content-Security-Policy"]
        assert b"main.js" in page.read()
    assert web.call("GET", "/console/main.js", who="", **{"If-None-Match": page.headers["ETag"]})[0] == 200
    assert web.call("GET", "/console/index.html", who="", **{"If-None-Match": page.headers["ETag"]})[0] == 304


@ONE_NODE
def test_slow_unauthenticated_clients_do_not_delay_queries(cluster: Processes, web: HttpCaller) -> None:
    """Slow unauthenticated HTTP clients do not delay queries.

    There are more slow clients than request permits, but only authenticated requests take a permit.
    """
    port, head = cluster.member(1).web_port, b"POST /rest/v2/query HTTP/1.1\r\nContent-Length: 9\r\n"
    slow = [socket.create_connection(("127.0.0.1", port)) for _ in range(100)]
    try:
        for index, item in enumerate(slow):
            item.sendall(head + (b"" if index % 2 else b"\r\n"))
        began = time.monotonic()
        assert "root" in web.query("LIST USER")["values"][0]
        assert time.monotonic() - began < 5
    finally:
        for item in slow:
            item.close()


@ONE_NODE
def test_failed_http_logins_are_throttled(web: HttpCaller) -> None:
    web.call("POST", "/rest/v2/nonQuery", '{"sql":"CREATE USER guessed \'secret12\'"}')
    durations = []
    for _ in range(5):
        began = time.monotonic()
        assert web.call("GET", "/grafana/v1/login", who="guessed:wrong")[0] == 401
        durations.append(time.monotonic() - began)
    assert durations[3] > 0.2
    assert durations[4] > 0.4


@ONE_NODE
def test_rest_returns_large_result_with_raised_row_limit(web: HttpCaller) -> None:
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
    actual = web.query("SELECT i, t FROM root.many.d", row_limit=rows)
    assert actual["timestamps"] == tablet["timestamps"]
    assert actual["values"] == columns


@ONE_NODE
@pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")
def test_documented_curl_commands_return_documented_responses(cluster: Processes) -> None:
    """The documented curl commands return the documented responses.

    Runs the first code block of docs/rest.md with the test's port.
    """
    page = (ROOT / "docs" / "rest.md").read_text()
    blocks = re.findall(r"^```\n(.*?)^```", page, re.DOTALL | re.MULTILINE)
    commands, response = blocks[:2]
    shell = ["bash", "-ec", commands.replace("18080", str(cluster.member(1).web_port)).replace("curl ", "curl -sS ")]
    process = subprocess.run(shell, capture_output=True, text=True, timeout=60, check=True)
    decoder, actual, text = json.JSONDecoder(), [], process.stdout
    while text:
        item, end = decoder.raw_decode(text)
        actual.append(item)
        text = text[end:]
    assert actual == [{"code": 200, "message": "SUCCESS_STATUS"}] * 2 + [json.loads(response)]


@ONE_NODE
def test_fast_last_query_returns_latest_points_under_prefix(web: HttpCaller) -> None:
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
        _, actual = web.call("POST", "/rest/v2/fastLastQuery", json.dumps({"prefix_paths": nodes}))
        assert actual["expressions"] == ["Timeseries", "Value", "DataType"]
        series = actual["values"][0] if names else []
        assert dict(zip(series, actual["timestamps"], strict=True)) == {
            f"root.newest.{name}": time for name, time in zip(names, times, strict=True)
        }


@pytest.mark.slow
@pytest.mark.parametrize("cluster", [{"nodes": 1, "timestamp_precision": "us"}], indirect=True)
def test_grafana_route_uses_milliseconds_at_any_precision(web: HttpCaller) -> None:
    sql = "INSERT INTO root.us.d(time, i) VALUES (999999, 1), (1000000, 2), (2000999, 3), (2001000, 4)"
    assert web.call("POST", "/rest/v2/nonQuery", json.dumps({"sql": sql}))[1]["code"] == 200
    request = {"expression": ["i"], "prefixPath": ["root.us.d"], "startTime": 1000, "endTime": 2001}
    _, actual = web.call("POST", "/grafana/v1/query/expression", json.dumps(request))
    assert (actual["timestamps"], actual["values"]) == ([1000, 2000, 2001], [[2.0, 3.0, 4.0]])
