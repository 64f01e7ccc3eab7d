"""Compressed and oversized request bodies, and BLOBs in responses."""

from __future__ import annotations

import gzip
import json
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import zstandard

from iotdb_cluster.common.limits import MIB
from iotdb_cluster.server.http.rest.bodies import decoded_size
from tests.support.http_calls import HttpCaller
from tests.support.processes import Processes

pytestmark = pytest.mark.slow

ONE_NODE = pytest.mark.parametrize("cluster", [{"nodes": 1, "query_memory_mb": 2}], indirect=True)
CODECS: list[tuple[str, Callable[[bytes], bytes]]] = [
    ("gzip", gzip.compress),
    ("gzip", lambda data: gzip.compress(data[:9]) + gzip.compress(data[9:])),
    ("deflate", zlib.compress),
    ("deflate", lambda data: zlib.compress(data, wbits=-15)),
    ("zstd", zstandard.compress),
]


@pytest.fixture
def web(cluster: Processes) -> Iterator[HttpCaller]:
    caller = HttpCaller(cluster.member(1).web_port)
    yield caller
    caller.close()


@ONE_NODE
def test_compressed_request_bodies_are_decoded_and_size_limited(web: HttpCaller) -> None:
    def post(body: bytes, encoding: str) -> tuple[int, Any]:
        return web.call("POST", "/rest/v2/query", body, **{"Content-Encoding": encoding})

    body = json.dumps({"sql": "LIST USER"}).encode()
    for encoding, compress in CODECS:
        for padding in (0, 2 * MIB):
            assert post(compress(body + b" " * padding), encoding)[1]["values"] == [["root"]]
        for corrupt in (b"xxxx", compress(body)[:-7]):
            assert post(corrupt, encoding)[0] == 400
        status, error = post(compress(body + b" " * (33 * MIB)), encoding)
        assert (status, error["message"]) == (413, "the body exceeds 32 MiB: send fewer rows per request")
    assert "not valid gzip" in post(b"xxxx", "gzip")[1]["message"]
    status, error = post(b"xxxx", "br")
    assert status == 415
    assert "use gzip, deflate or zstd" in error["message"]


@ONE_NODE
@pytest.mark.parametrize("value", [b"[],", b"{},"])
def test_a_body_of_millions_of_tiny_values_is_refused(web: HttpCaller, value: bytes) -> None:
    body = b'{"timestamps":[1],"values":[[' + value * (3 * MIB) + b"1]]}"
    status, error = web.call("POST", "/rest/v2/insertTablet", body)
    assert status == 413
    assert "256 MiB of memory" in error["message"]


@ONE_NODE
def test_a_response_may_exceed_the_memory_budget_of_its_query(web: HttpCaller) -> None:
    sql = "INSERT INTO root.big.d(time, v) VALUES (1, 1)"
    assert web.call("POST", "/rest/v2/nonQuery", json.dumps({"sql": sql}))[1]["code"] == 200
    windows = "SELECT count(v) FROM root.big.d GROUP BY ([0, {}), 1ms)"
    assert len(web.query(windows.format(20_000), row_limit=10**6)["timestamps"]) == 20_000
    result = web.query(windows.format(200_000), row_limit=10**6)
    assert result.get("message") is None
    assert (result["timestamps"], result["values"]) == ([*range(200_000)], [[0, 1] + [0] * 199_998])


def test_json_memory_estimate_ignores_punctuation_in_strings() -> None:
    plain, tricky = (json.dumps([text * 100_000] * 3).encode() for text in ("abc", '[{",\\'))
    assert decoded_size(tricky) == decoded_size(plain) < 1_000


@ONE_NODE
def test_a_blob_is_returned_in_hexadecimal(web: HttpCaller) -> None:
    every = bytes(range(256)).hex()
    sql = (
        f"INSERT INTO root.radio.d(time, raw, n) VALUES (1, X'{every}', 1), (2, null, 2), (3, X'', 3), (4, X'cafe', 4)"
    )
    assert web.call("POST", "/rest/v2/nonQuery", json.dumps({"sql": sql}))[1]["code"] == 200
    assert web.query("SELECT raw, n FROM root.radio.d")["values"][0] == [f"0x{every}", None, "0x", "0xcafe"]
    assert web.query("SELECT last_value(raw) FROM root.radio.d")["values"] == [["0xcafe"]]
    assert web.query("SELECT LAST raw FROM root.radio.d")["values"] == [["root.radio.d.raw"], ["0xcafe"], ["BLOB"]]
