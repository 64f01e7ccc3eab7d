"""The TLS server releases the sockets of unfinished handshakes."""

from __future__ import annotations

import asyncio
import socket
import ssl
from typing import Any

from iotdb_cluster.runtime.tls import Tls, TlsServer


async def test_close_releases_a_connection_whose_handshake_has_not_started() -> None:
    accepted: list[socket.socket] = []  # keeps the garbage collector from closing the socket

    class Listener(socket.socket):
        def accept(self) -> tuple[socket.socket, Any]:
            connection, address = super().accept()
            accepted.append(connection)
            return connection, address

    with Listener() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        address = listener.getsockname()
        server = TlsServer(listener, asyncio.Protocol, Tls(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)), address[1])
        with socket.create_connection(address):
            server._accept()
            await server.close()
            await asyncio.wait(asyncio.all_tasks() - {asyncio.current_task()})
            assert [connection.fileno() for connection in accepted] == [-1]
