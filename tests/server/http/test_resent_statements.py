"""Lost responses on the real sockets of the web port and of the client port."""

import asyncio
import json
import socket
import sys
import time
from contextlib import closing
from typing import Any

import pytest

from iotdb_cluster.runtime.world import real_world
from tests.support.http_calls import HttpCaller
from tests.support.processes import Processes

ROWS = 300_000  # enough that the client can disconnect while the statement runs
UPDATE = "UPDATE resent.t SET v = v + 1"


@pytest.mark.slow
@pytest.mark.parametrize("cluster", [{"nodes": 1}], indirect=True)
def test_update_over_http_is_applied_again_only_if_its_response_was_sent(cluster: Processes) -> None:
    port = cluster.member(1).web_port

    def post(route: str, sql: str) -> Any:
        with closing(HttpCaller(port)) as web:
            return web.call("POST", f"/rest/table/v1/{route}", json.dumps({"sql": sql}))[1]

    post("nonQuery", "CREATE DATABASE resent")
    with closing(HttpCaller(port)) as web:
        lines = "\n".join(f"t v=0 {row}" for row in range(ROWS))
        assert web.call("POST", "/write?db=resent&precision=ms", lines)[0] == 204
    body = json.dumps({"sql": UPDATE})
    head = "POST /rest/table/v1/nonQuery HTTP/1.1\r\nHost: x\r\nAuthorization: Basic cm9vdDpyb290\r\n"
    with socket.create_connection(("127.0.0.1", port)) as impatient:
        impatient.sendall(f"{head}Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
        end = time.monotonic() + 30
        while "resent" not in str(post("query", "SHOW QUERIES")):
            assert time.monotonic() < end
    assert "has already been applied" in post("nonQuery", UPDATE)["message"]
    for _ in range(2):
        assert post("nonQuery", UPDATE)["counts"] == {"updated": ROWS}
    assert post("query", "SELECT v, count(*) FROM resent.t GROUP BY v")["values"] == [[3, ROWS]]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the data in a socket's send queue")
def test_network_reports_data_that_the_other_end_has_not_acknowledged() -> None:
    async def main(listener: socket.socket) -> None:
        world = real_world()
        transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, *listener.getsockname())
        with closing(world.workers), closing(transport), listener.accept()[0] as peer:
            assert not world.network.has_unacknowledged_data(transport)
            transport.write(bytes(size := 32_768))  # more than the receiver has room for
            await asyncio.sleep(0.1)
            assert not transport.get_write_buffer_size()
            assert world.network.has_unacknowledged_data(transport)
            assert len(peer.recv(size, socket.MSG_WAITALL)) == size
            await asyncio.sleep(0.3)
            assert not world.network.has_unacknowledged_data(transport)

    with socket.socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        asyncio.run(main(listener))
