"""The kernel's answers about the other end of a connection."""

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from iotdb_cluster.runtime import local_peers
from iotdb_cluster.runtime.local_peers import is_own_address, is_own_user, socket_owner

OTHER_UID = 4_321
ADDRESSES = [("127.0.0.1", "127.0.0.1"), ("127.0.0.1", "::ffff:127.0.0.1"), ("127.0.0.7", "127.0.0.7"), ("::1", "::1")]


@pytest.fixture(autouse=True, params=["sock_diag", "proc"])
def source(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "proc":
        monkeypatch.delattr(socket, "AF_NETLINK")
    else:
        monkeypatch.setattr(local_peers, "PROC_NET", local_peers.PROC_NET / "missing")


@contextmanager
def connected(listen: str = "127.0.0.1", target: str = "127.0.0.1") -> Iterator[tuple[socket.socket, socket.socket]]:
    """Yield the client's and the server's end of a connection."""
    try:
        listener = socket.create_server((listen, 0), family=socket.AF_INET6 if ":" in listen else socket.AF_INET)
        client = socket.create_connection((target, listener.getsockname()[1]))
    except OSError:
        if ":" not in target:
            raise
        pytest.skip("this machine has no IPv6")
    with listener, client, listener.accept()[0] as server:
        yield client, server


def ends(connection: socket.socket) -> tuple[tuple[str, int], tuple[str, int]]:
    return connection.getpeername()[:2], connection.getsockname()[:2]


@pytest.mark.parametrize(("listen", "target"), ADDRESSES)
def test_both_ends_of_a_connection_belong_to_this_user(listen: str, target: str) -> None:
    with connected(listen, target) as connections:
        assert [socket_owner(*ends(connection)) for connection in connections] == [os.geteuid()] * 2
        assert all(is_own_user(*ends(connection)) for connection in connections)


def test_a_socket_that_was_closed_after_sending_has_no_owner() -> None:
    with connected() as (client, server):
        addresses = ends(server)
        client.close()
        assert socket_owner(*addresses) is None
        assert not is_own_user(*addresses)


def test_a_listener_does_not_stand_in_for_a_connection_from_its_port() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert socket_owner(listener.getsockname(), ("127.0.0.1", 1)) is None


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a socket to another user")
def test_only_the_same_user_and_root_are_trusted(monkeypatch: pytest.MonkeyPatch) -> None:
    with connected() as (client, server):
        os.fchown(client.fileno(), OTHER_UID, -1)
        assert socket_owner(*ends(server)) == OTHER_UID
        assert not is_own_user(*ends(server))
        monkeypatch.setattr(os, "geteuid", lambda: OTHER_UID)
        assert is_own_user(*ends(server))
        assert is_own_user(*ends(client)), "root"


def test_only_loopback_and_the_addresses_of_interfaces_are_own() -> None:
    assert all(map(is_own_address, ("127.0.0.1", "127.9.9.9", "::1", "::ffff:127.0.0.1")))
    assert not any(map(is_own_address, ("", "0.0.0.0", "::", "db1")))
