"""Tests waiting for a listen port that an outgoing connection uses as its ephemeral port."""

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from iotdb_cluster.cli.local_cluster.loopback import LoopbackCluster, StartError
from iotdb_cluster.server import ports
from iotdb_cluster.server.ports import HeldPorts, connection_on, port_taken
from tests.support import processes
from tests.support.processes import Processes


def connected(port: int) -> tuple[socket.socket, socket.socket, str]:
    """Open a connection from the given source port. Return both sockets and the destination address."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        destination = listening.getsockname()
        processes.release(port)
        near = socket.create_connection(destination, source_address=("127.0.0.1", port))
        far, _ = listening.accept()
    return near, far, f"127.0.0.1:{destination[1]}"


def test_port_is_reserved_once_outgoing_connection_releases_it() -> None:
    port = 55_560 + processes.free_offset(unused=True)
    near, far, destination = connected(port)
    assert port_taken(port)
    assert connection_on(port) == destination
    held = HeldPorts([("127.0.0.1", port)])
    waiting = held.wait()
    assert next(waiting) == [f"port {port} is held by a connection to {destination}"]
    far.close()  # closing the remote end first avoids TIME_WAIT
    near.close()
    assert list(waiting) == []
    with socket.socket() as stranger, pytest.raises(OSError, match="in use"):
        stranger.bind(("127.0.0.1", port))  # as the system does for a connection
    socket.create_server(("127.0.0.1", port)).close()  # as a node does
    held.close()


def test_startup_does_not_wait_for_port_with_a_listener() -> None:
    with socket.create_server(("127.0.0.1", 55_560 + processes.free_offset())) as listening:
        port = listening.getsockname()[1]
        with socket.create_connection(("127.0.0.1", port)):
            assert connection_on(port) == ""
            assert list(HeldPorts([("127.0.0.1", port)]).wait()) == []


def test_wait_for_occupied_port_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ports, "WAIT_S", 0.1)
    port = 55_560 + processes.free_offset(unused=True)
    near, far, _ = connected(port)
    with near, far:
        for _ in HeldPorts([("127.0.0.1", port)]).wait():
            time.sleep(0.02)
        assert port_taken(port)


@pytest.mark.slow
def test_cluster_start_waits_for_port_used_by_outgoing_connection(
    new_cluster: Callable[..., Processes], capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = new_cluster(nodes=1, offset=processes.free_offset(unused=True))
    near, far, destination = connected(cluster.ports[0])
    threading.Timer(1, lambda: (far.close(), near.close())).start()
    cluster.loopback.start()
    assert f"port {cluster.ports[0]} is held by a connection to {destination}" in capsys.readouterr().err
    assert cluster.pid(1) is not None
    assert cluster.ports[0] == 55_560 + cluster.loopback.offset


@contextmanager
def held_by_connections(*numbers: int) -> Iterator[None]:
    with ExitStack() as stack:
        for port in numbers:
            near, far, _ = connected(port)
            stack.enter_context(near)
            stack.enter_context(far)  # closed first, which avoids TIME_WAIT
        yield


@pytest.mark.slow
def test_new_nodes_get_free_ports_and_keep_them(
    new_cluster: Callable[..., Processes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ports, "OPEN_CONNECTION_WAIT_S", 0.3)
    cluster = new_cluster(nodes=1, offset=processes.free_offset(unused=True))
    offset = cluster.loopback.offset
    held = [40_011 + offset, 31_999 + offset, 55_560 + offset, 40_012 + offset, 55_561 + offset]
    with held_by_connections(*held):
        cluster.loopback.start()
        cluster.loopback.add()
        first, second = LoopbackCluster(cluster.directory).members
        used = [port for member in (first, second) for port in (*member.needed_ports, member.nodetool_port)]
        assert len(set(used) - set(held)) == 12
        assert (first.meta_port, second.nodetool_port) == (9003 + offset, 32_000 + offset)
        status = cluster.nodetool("status").stdout
        assert first.seed in status
        assert second.seed in status


def test_restart_fails_quickly_if_an_open_connection_holds_a_port(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ports, "OPEN_CONNECTION_WAIT_S", 0.1)
    cluster = LoopbackCluster(tmp_path)
    cluster.configure(1, None, processes.free_offset(unused=True))
    (member,) = cluster.members
    member.directory.mkdir()
    began_s = time.monotonic()
    expected = f"port {member.client_port} of node1 is held by a connection to 127.0.0.1:"
    with held_by_connections(member.client_port), pytest.raises(StartError, match=expected):
        cluster.start()
    assert time.monotonic() - began_s < ports.WAIT_S / 2
