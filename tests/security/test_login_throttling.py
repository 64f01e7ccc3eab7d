"""Failed logins delay further attempts only for the same user and address."""

import asyncio
import struct
import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from iotdb.Session import Session

from iotdb_cluster.auth import AuthState, hash_password, passwords
from iotdb_cluster.common.addresses import client_host
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.coordinator.access import logins
from iotdb_cluster.coordinator.access.audit import AuditLog
from iotdb_cluster.coordinator.access.logins import Logins
from iotdb_cluster.rpc.codec.idl import client
from iotdb_cluster.rpc.codec.structs import decode, encode
from iotdb_cluster.rpc.codec.wire import BINARY
from iotdb_cluster.runtime.world import real_world
from tests.support.processes import Processes

GUESSES = 60


def works_within(seconds: float, host: str, port: int, user: str, password: str) -> None:
    """Assert that the stock client can log in and run a query within this time."""
    began = time.monotonic()
    session = Session(host, port, user, password)
    session.open(False)
    result = session.execute_query_statement("SHOW VERSION")
    assert result.has_next()
    session.close()
    assert time.monotonic() - began < seconds


async def code_of_login(host: str, port: int, user: str, password: str) -> int:
    idl = client()
    request = idl.TSOpenSessionReq(2, "+00:00", user, password)
    body = BINARY.head(1, "openSession", 1) + encode(BINARY, idl.TSIService.openSession_args(request))
    reader, writer = await asyncio.open_connection(host, port)
    try:
        writer.write(struct.pack(">I", len(body)) + body)
        (length,) = struct.unpack(">I", await reader.readexactly(4))
        frame = await reader.readexactly(length)
        response = decode(BINARY, idl.TSIService.openSession_result, frame, BINARY.message(frame, 0).body)
        return int(response.success.status.code)
    finally:
        writer.close()


@pytest.mark.slow
async def test_failed_logins_delay_only_the_same_user_and_address(new_cluster: Callable[..., Processes]) -> None:
    with new_cluster(nodes=1, rpc_address="0.0.0.0") as cluster:
        (port,) = cluster.ports
        works_within(5, "127.0.0.1", port, "root", "root")
        admin = Session("127.0.0.1", port, "root", "root")
        admin.open(False)
        admin.execute_non_query_statement("CREATE USER other 'secret'")

        times = []
        for guess in range(7):
            began = time.monotonic()
            assert await code_of_login("127.0.0.1", port, "root", f"guess{guess}") == 600
            times.append(time.monotonic() - began)
        assert max(times[:3]) < 1, "everybody mistypes"
        assert times[6] > 1.9

        guesses = [
            asyncio.create_task(code_of_login("127.0.0.1", port, "root", f"guess{guess}")) for guess in range(GUESSES)
        ]
        await asyncio.sleep(3)
        assert not all(guess.done() for guess in guesses)
        await asyncio.to_thread(works_within, 2, "::1", port, "root", "root")
        await asyncio.to_thread(works_within, 2, "127.0.0.1", port, "other", "secret")
        began = time.monotonic()
        assert admin.execute_non_query_statement("INSERT INTO root.sg.d(time, s) VALUES(1, 1)") == 0
        assert time.monotonic() - began < 2, "who is logged in does not notice"
        done = sum(guess.done() for guess in guesses)
        assert done <= 8, "some are checked, the others wait"
        assert "32 failed logins" not in cluster.log(1), "even if no client waits for the responses"
        for guess in guesses:
            guess.cancel()
        await asyncio.gather(*guesses, return_exceptions=True)
        await asyncio.sleep(4.5)
        await asyncio.to_thread(works_within, 2, "127.0.0.1", port, "root", "root")
        admin.close()
        assert "failed logins of root from 127.0.0.1" in cluster.log(1)
        assert cluster.complaints() == []


@pytest.fixture
def checked() -> Iterator[Logins]:
    """The logins of a node whose only user is root, with the password `right`."""
    world = real_world()
    hashed = hash_password("right", b"0" * 16)

    async def barrier(_: object) -> None:
        pass

    auth = AuthState()
    auth.set_password("root", hashed)
    meta = SimpleNamespace(barrier=barrier, state=SimpleNamespace(auth=auth))
    settings: Any = SimpleNamespace(read_timeout_ms=1, audit_log=True)
    node: Any = SimpleNamespace(world=world, meta=meta, deadline=lambda _: None, settings=settings)
    yield Logins(node, AuditLog(settings))
    world.workers.close()


@pytest.mark.slow
async def test_login_queued_behind_failed_attempts_times_out(checked: Logins, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logins, "FAILED_LOGINS_FREE", 0)
    monkeypatch.setattr(logins, "LOGIN_PAUSE_MS_FIRST", 2_000)
    monkeypatch.setattr(logins, "LOGIN_WAIT_MS_MAX", 500)
    await checked.check("root", "right", "10.0.0.3:1")  # a cached password must not overtake the guesses either
    guesses = [asyncio.create_task(checked.check("root", f"guess{n}", "10.0.0.1:1")) for n in range(4)]
    await asyncio.sleep(0.01)
    with pytest.raises(CallerError, match=r"too many failed logins for this user from 10\.0\.0\.1: try again"):
        await checked.check("root", "right", "10.0.0.1:2")
    await checked.check("root", "right", "10.0.0.2:1")
    for outcome in await asyncio.gather(*guesses, return_exceptions=True):
        assert isinstance(outcome, CallerError)
    await checked.check("root", "right", "10.0.0.1:3")


async def test_clients_with_an_outdated_password_do_not_lock_out_their_address(checked: Logins) -> None:
    outdated = [asyncio.create_task(checked.check("root", "old", "10.0.0.1:1")) for _ in range(200)]
    await asyncio.sleep(0)
    assert (await checked.check("root", "right", "10.0.0.1:2")).account.is_administrator
    for login in outdated:
        login.cancel()
    await asyncio.gather(*outdated, return_exceptions=True)
    assert checked.accepted == 1


async def test_concurrent_logins_with_the_same_password_are_verified_once(
    checked: Logins, monkeypatch: pytest.MonkeyPatch
) -> None:
    verify = Mock(wraps=passwords.verify_password)
    monkeypatch.setattr(passwords, "verify_password", verify)
    current = [checked.check("root", "right", f"10.0.0.{number % 20}:1") for number in range(1_000)]
    outdated = [checked.check("root", "old", f"10.0.1.{number}:1") for number in range(200)]
    await asyncio.gather(*outdated, *current, return_exceptions=True)
    assert (checked.accepted, checked.refused, verify.call_count) == (1_000, 200, 2)


async def test_queued_logins_with_a_verified_password_pass_together(checked: Logins) -> None:
    devices = [asyncio.create_task(checked.check("root", "right", "10.0.0.1:1")) for _ in range(1_000)]
    await devices[0]
    for _ in range(20):
        await asyncio.sleep(0)
    assert checked.accepted == len(devices)


@pytest.mark.slow
async def test_failed_login_tracking_is_bounded(checked: Logins, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logins, "FAILED_LOGINS_TRACKED_MAX", 10)
    await checked.check("root", "right", "10.0.0.1:5000")
    assert checked.tracked_count == 0
    for number in range(30):
        with pytest.raises(CallerError) as caught:
            await checked.check("root", "wrong", f"10.0.0.{number}:5000")
        assert caught.value.code == Status.WRONG_LOGIN_PASSWORD
    assert checked.tracked_count == 10
    with pytest.raises(CallerError):
        await checked.check("nobody1", "wrong", "10.0.1.1:5000")
    with pytest.raises(CallerError):
        await checked.check("nobody2", "wrong", "10.0.1.1:5000")
    assert checked.tracked_count == 10


@pytest.mark.parametrize(
    ("address", "host"),
    [
        ("10.0.0.1:5000", "10.0.0.1"),
        ("::ffff:10.0.0.1:5000", "10.0.0.1"),
        ("2001:db8:1:2:3:4:5:6:5000", "2001:db8:1:2::/64"),
        ("[2001:db8:1:2::9]:5000", "2001:db8:1:2::/64"),
        ("fe80::1%eth0:5000", "fe80::/64"),
        ("node1:5000", "node1"),
    ],
)
def test_clients_are_grouped_by_ipv4_address_or_ipv6_prefix(address: str, host: str) -> None:
    assert client_host(address) == host
