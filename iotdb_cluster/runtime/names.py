"""Looks up host names, so that a name that gets no answer delays neither other names nor the end of the process.

The system's resolver cannot be interrupted. Each name therefore has at most one running lookup, on a daemon thread of
its own. Callers on any thread share it, and can stop waiting at any time.
"""

from __future__ import annotations

import asyncio
import math
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from iotdb_cluster.common.addresses import is_ip_address
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.runtime.tasks import completes_within

NAMES_MAX: Final = 1_024  # that are being looked up, or whose last result is kept
WAIT_S_MAX: Final = 60.0  # longer than the resolver's default attempts with three name servers
OWN_NAME_AGE_S_MAX: Final = 60.0  # all ports of a starting node share one lookup
CANCEL_POLL_S: Final = 0.1


class LookupFailed(socket.gaierror):
    """A host name could not be resolved. `errno` is the resolver's code, such as EAI_NONAME."""

    @classmethod
    def of(cls, host: str, code: int, reason: str) -> LookupFailed:
        return cls(code, f"the DNS lookup of {host} failed ({reason})")

    @classmethod
    def unanswered(cls, host: str) -> LookupFailed:
        return cls.of(host, socket.EAI_AGAIN, "no answer from the name server")

    @property
    def is_temporary(self) -> bool:
        """Whether the name server did not answer, as opposed to answering that the name has no address."""
        return self.errno == socket.EAI_AGAIN

    def __str__(self) -> str:
        return self.strerror or ""


class _Lookup(threading.Thread):
    """One call of the system's resolver. Its `waiters` are called on this thread when it has ended."""

    def __init__(self, host: str) -> None:
        super().__init__(name=f"lookup {host}", daemon=True)
        self.ended = threading.Event()
        self.resolved_s = -math.inf  # the monotonic time of its success
        self.waiters: set[Callable[[], None]] = set()
        self._host = host
        self._addresses: list[str] = []
        self._failure: tuple[int, str] = socket.EAI_NONAME, "it has no address"

    def run(self) -> None:
        try:
            candidates = socket.getaddrinfo(self._host, None, socket.AF_UNSPEC, socket.SOCK_STREAM)
            self._addresses = list(dict.fromkeys(_address_text(address) for *_, address in candidates))
            self.resolved_s = time.monotonic()
        except OSError as error:
            self._failure = error.errno or socket.EAI_FAIL, error.strerror or str(error)
        except ValueError:  # from the IDNA codec
            self._failure = socket.EAI_NONAME, "it is not a valid host name"
        finally:
            self.ended.set()
            for wake in self.waiters.copy():
                wake()

    def result(self) -> list[str]:
        """Return the addresses. Raises LookupFailed, also if the lookup is still running."""
        if not self.ended.is_set():
            raise LookupFailed.unanswered(self._host)
        if not self._addresses:
            raise LookupFailed.of(self._host, *self._failure)
        return list(self._addresses)


_lookups: dict[str, _Lookup] = {}  # the latest of each name
_lock = threading.Lock()


def _address_text(address: tuple[Any, ...]) -> str:
    """Return the IP address of a socket address, with the interface of a link-local one."""
    return f"{address[0]}%{address[3]}" if len(address) == 4 and address[3] else str(address[0])


def _shared_lookup(host: str, age_s_max: float) -> _Lookup:
    """Return the running lookup of a name, one that succeeded less than `age_s_max` ago, or a new one."""
    with _lock:
        lookup = _lookups.get(host)
        if lookup is not None and (not lookup.ended.is_set() or time.monotonic() - lookup.resolved_s < age_s_max):
            return lookup
        if len(_lookups) >= NAMES_MAX:
            for name in [name for name, other in _lookups.items() if other.ended.is_set()]:
                del _lookups[name]
        if len(_lookups) >= NAMES_MAX:
            raise LookupFailed.of(host, socket.EAI_AGAIN, f"{NAMES_MAX} other names are waiting for an answer")
        lookup = _Lookup(host)
        lookup.start()
        _lookups[host] = lookup
        return lookup


async def resolve(host: str, age_s_max: float = 0.0) -> list[str]:
    """Return the IP addresses of a host, in the system's order of preference. Raises LookupFailed."""
    if is_ip_address(host):
        return [host]
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()

    def wake() -> None:
        with suppress(RuntimeError):  # the loop is closed, so no caller is waiting
            loop.call_soon_threadsafe(ended.set)

    lookup = _shared_lookup(host, age_s_max)
    lookup.waiters.add(wake)
    try:
        if not lookup.ended.is_set():
            await completes_within(ended.wait(), WAIT_S_MAX * 1000)
    finally:
        lookup.waiters.discard(wake)
    return lookup.result()


def resolve_blocking(host: str, age_s_max: float = 0.0) -> list[str]:
    """Resolve a host like `resolve`, outside the event loop. Raises Abandoned if this thread's work is cancelled."""
    if is_ip_address(host):
        return [host]
    lookup = _shared_lookup(host, age_s_max)
    deadline_s = time.monotonic() + WAIT_S_MAX
    while not lookup.ended.wait(CANCEL_POLL_S) and time.monotonic() < deadline_s:
        interruption_point()
    return lookup.result()


def share_library_lookups() -> None:
    """Route `socket.getaddrinfo` through `resolve_blocking`, for libraries that accept no resolver, such as boto3."""
    system_lookup = socket.getaddrinfo

    def getaddrinfo(host: Any, port: Any, family: int = socket.AF_UNSPEC, *args: Any, **options: Any) -> list[Any]:
        if not host or not isinstance(host, str) or isinstance(threading.current_thread(), _Lookup):
            return system_lookup(host, port, family, *args, **options)
        candidates = [
            candidate
            for address in resolve_blocking(host)
            if family in (socket.AF_UNSPEC, address_family(address))
            for candidate in system_lookup(address, port, family, *args, **options)
        ]
        if not candidates:
            raise LookupFailed.of(host, socket.EAI_NONAME, "it has no address of the required family")
        return candidates

    socket.getaddrinfo = getaddrinfo


def address_family(address: str) -> socket.AddressFamily:
    """Return the family of an IP address."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET
