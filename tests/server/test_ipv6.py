"""Tests nodes and commands with IPv6 addresses and IPv6-only host names."""

from __future__ import annotations

import asyncio
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from iotdb_cluster.runtime.world import real_world
from iotdb_cluster.server.ports import HeldPorts
from tests.support import processes
from tests.support.manual_nodes import ManualNodes, script

pytestmark = pytest.mark.kernel_feature


@pytest.fixture(autouse=True)
def loopback() -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError as error:
        pytest.skip(f"this machine has no IPv6: {error}")


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[ManualNodes]:
    manual_nodes = ManualNodes(tmp_path, processes.free_offset(), {"default_replica_num": 1}, host="[::1]")
    yield manual_nodes
    manual_nodes.close()


@pytest.mark.slow
def test_cluster_and_commands_work_with_ipv6_addresses(nodes: ManualNodes) -> None:
    for number in (1, 2):
        nodes.write(number, seeds=2)
        nodes.start(number)
    nodes.until_serving(1, 2)
    first, second = nodes.member(1), nodes.member(2)
    ring = script("nodetool.sh", "-p", first.nodetool_port, "ring").stdout
    assert f"[::1]:{first.meta_port}:{first.data_port}:{first.client_port}" in ring
    for host in ("::1", "[::1]"):
        query = script("start-cli.sh", "-h", host, "-p", second.client_port, "-e", "SHOW STORAGE GROUP")
        assert query.returncode == 0, query
    seeds = f"[0:0::1]:{first.meta_port}"
    for target in (("::1", second.meta_port), (f"[::1]:{second.data_port}",)):
        removed: subprocess.CompletedProcess[str] = script(
            "remove-node.sh", *target, "-seed_nodes", seeds, "-c", first.conf
        )
        assert removed.returncode == 0 or "is not found in the cluster" in removed.stderr, removed
    assert f"node 2 ([::1]:{second.meta_port}" in removed.stdout + removed.stderr or removed.returncode
    assert nodes.ended(2)[0] == 3


def test_listen_and_connect_work_with_ipv6_only_host_name(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve = socket.getaddrinfo

    def resolve_ipv6_only(host: Any, port: Any, family: int = 0, *rest: Any, **more: Any) -> Any:
        if host == "six.example":
            if family == socket.AF_INET:
                raise socket.gaierror(socket.EAI_NONAME, "no address of this family")
            host = "::1"
        return resolve(host, port, family, *rest, **more)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_ipv6_only)
    port = 55_560 + processes.free_offset()

    async def main() -> None:
        network = real_world().network
        server = await network.listen("six.example", port, asyncio.Protocol)
        transport, _ = await network.connect("six.example", port, asyncio.Protocol, 5_000)
        transport.close()
        await server.close()

    held = HeldPorts([("six.example", port)])
    assert list(held.wait()) == []
    asyncio.run(main())
    held.close()
