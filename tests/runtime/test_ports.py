"""A node can listen on its port even if the kernel assigned it to an outgoing connection while the node was down."""

from __future__ import annotations

import asyncio
import errno
import socket
from functools import partial

import pytest

from iotdb_cluster.cli.client.admin_client import AdminUnreachable, send_admin_request
from iotdb_cluster.runtime.world import real_world
from tests.support import processes


async def test_node_can_listen_on_the_ephemeral_port_of_its_own_outgoing_connection() -> None:
    world = real_world()
    try:
        listener = await asyncio.get_running_loop().create_server(asyncio.Protocol, "127.0.0.1", 0)
        target = listener.sockets[0].getsockname()[1]
        foreign, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, "127.0.0.1", target)
        ours, _ = await world.network.connect("127.0.0.1", target, asyncio.Protocol, 1_000)
        with pytest.raises(OSError) as caught:
            await world.network.listen("", foreign.get_extra_info("sockname")[1], asyncio.Protocol)
        assert caught.value.errno == errno.EADDRINUSE
        for attempt in range(5):  # the system may have given another process the same port, for another target
            try:
                server = await world.network.listen("", ours.get_extra_info("sockname")[1], asyncio.Protocol)
            except OSError:
                ours.abort()
                if attempt == 4:
                    raise
                ours, _ = await world.network.connect("127.0.0.1", target, asyncio.Protocol, 1_000)
            else:
                await server.close()
                break
        for transport in (foreign, ours):
            transport.abort()
        listener.close()
    finally:
        world.workers.close()


def test_test_cluster_ports_are_reserved_but_can_be_listened_on() -> None:
    offset = processes.free_offset()
    for port in (40_010 + offset, 40_029 + offset, 31_999 + offset):
        with socket.socket() as connection, pytest.raises(OSError, match="in use"):
            connection.bind(("127.0.0.1", port))  # as the system does when it draws a port
        socket.create_server(("127.0.0.1", port)).close()


def test_reused_offsets_take_turns_and_are_never_called_unused() -> None:
    offsets = [processes.free_offset() for _ in range(3 * processes.OFFSETS_BEFORE_REUSE)]
    assert len(set(offsets)) < len(offsets)
    assert all(len(set(offsets[first : first + 5])) == 5 for first in range(len(offsets) - 4))
    assert processes.free_offset(unused=True) not in offsets


def test_admin_request_that_connects_to_itself_fails_and_frees_the_port(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = probe.getsockname()
    monkeypatch.setattr(socket, "create_connection", partial(socket.create_connection, source_address=address))
    with pytest.raises(AdminUnreachable, match="refused"):
        send_admin_request(*address, {"command": "status"})
    socket.create_server(address).close()
