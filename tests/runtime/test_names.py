"""Name lookups are shared per name, and one that gets no answer delays nothing else."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from iotdb_cluster.common.addresses import is_ip_address
from iotdb_cluster.runtime import names
from iotdb_cluster.runtime.tasks import cancel_and_wait
from iotdb_cluster.runtime.world import Pool, RealWorkers
from iotdb_cluster.server.ports import HeldPorts

SYSTEM_LOOKUP = socket.getaddrinfo


class NameServer:
    """Resolves every name to loopback. Names that begin with "silent" wait for `recovered`."""

    def __init__(self) -> None:
        self.queries = Counter[str]()
        self.blocked = threading.Event()
        self.recovered = threading.Event()

    def getaddrinfo(self, host: str, *args: Any, **options: Any) -> Any:
        if not is_ip_address(host):
            self.queries[host] += 1
        if host.startswith("silent"):
            self.blocked.set()
            self.recovered.wait(60)
        if host == "unknown":
            raise socket.gaierror(socket.EAI_NONAME, "not known")
        return SYSTEM_LOOKUP("127.0.0.1", *args, **options)


@pytest.fixture
def dns(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
    yield server
    server.recovered.set()
    for thread in silent_threads():
        thread.join()


def silent_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name.startswith("lookup silent")]


def running_lookups() -> set[str]:
    return {thread.name.removeprefix("lookup ") for thread in silent_threads()}


async def test_unanswered_names_have_one_lookup_each_and_delay_no_other(dns: NameServer) -> None:
    silent = [f"silent{number}" for number in range(50)]
    abandoned = [asyncio.create_task(names.resolve(host)) for host in silent * 3]
    await asyncio.sleep(0)
    await cancel_and_wait(*abandoned)
    waiting = asyncio.gather(*map(names.resolve, silent))
    await asyncio.sleep(0)
    for _ in range(2):
        assert await names.resolve("prompt") == ["127.0.0.1"]
    assert running_lookups() == set(silent)
    dns.recovered.set()
    assert await waiting == [["127.0.0.1"]] * len(silent)
    assert dns.queries == dict.fromkeys(silent, 1) | {"prompt": 2}


@pytest.mark.usefixtures("dns")
async def test_failures_and_limits_name_dns(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(names.LookupFailed, match=r"^the DNS lookup of unknown failed \(not known\)$") as denied:
        await names.resolve("unknown")
    monkeypatch.setattr(names, "WAIT_S_MAX", 0.01)
    monkeypatch.setattr(names, "NAMES_MAX", 1)
    with pytest.raises(names.LookupFailed, match=r"DNS lookup of silent failed \(no answer") as unanswered:
        await names.resolve("silent")
    assert (denied.value.is_temporary, unanswered.value.is_temporary) == (False, True)
    with pytest.raises(names.LookupFailed, match="other names are waiting"):
        await names.resolve("prompt")


async def test_cancelled_job_stops_waiting_for_the_lookup_of_a_library(dns: NameServer) -> None:
    names.share_library_lookups()
    assert socket.getaddrinfo("prompt", 7, type=socket.SOCK_STREAM) == SYSTEM_LOOKUP(
        "127.0.0.1", 7, type=socket.SOCK_STREAM
    )
    with closing(RealWorkers()) as workers:
        job = asyncio.create_task(workers.run(socket.getaddrinfo, "silent", 7, pool=Pool.BACKUP))
        await asyncio.to_thread(dns.blocked.wait)
        await cancel_and_wait(job)
    assert running_lookups() == {"silent"}


@pytest.mark.usefixtures("dns")
async def test_node_can_stop_while_its_own_name_is_looked_up() -> None:
    loop = asyncio.get_running_loop()
    stop: asyncio.Future[str] = loop.create_future()
    loop.call_soon(stop.set_result, "SIGTERM")
    with closing(HeldPorts([("silent", 0)])) as ports:
        await ports.wait_until_free(stop)
    assert running_lookups() == {"silent"}


def test_process_exits_during_a_lookup() -> None:
    program = """
import socket, threading, uvloop
from iotdb_cluster.runtime import names, tasks
socket.getaddrinfo = lambda *_: threading.Event().wait()
print(uvloop.run(tasks.completes_within(names.resolve("silent"), 10)))
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60) == "False\n"
