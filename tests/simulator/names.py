"""The IP addresses of simulated machines, and the name service that may lag behind them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from ipaddress import IPv4Address
from typing import Final

from iotdb_cluster.runtime.names import LookupFailed

RETRY_MS: Final = 5_000.0  # until the resolver repeats an unanswered query
ATTEMPTS: Final = 8
_FIRST_ADDRESS: Final = IPv4Address("198.18.0.1")


class SimulatedNames:
    """Gives each host name an IP address on first use. Lookups take `delay_ms`, and fail for `unanswered` names."""

    def __init__(self, trace: Callable[..., None]) -> None:
        self.delay_ms = 0.0
        self.unanswered: set[str] = set()
        self._trace = trace
        self._hosts: dict[str, str] = {}  # by IP address: the host that has it now
        self._records: dict[str, str] = {}  # by host name: the IP address that a lookup returns

    def _record(self, host: str) -> str:
        if host not in self._records:
            address = self._records[host] = str(_FIRST_ADDRESS + len(self._records))
            self._hosts[address] = host
        return self._records[host]

    def host_at(self, address: str) -> str:
        """Return the host that has an IP address now. Clients pass a host name instead, which always leads there."""
        return self._hosts.get(address, address)

    def swap(self, first: str, second: str) -> None:
        """Give two hosts each other's IP address. Lookups return the old ones until `publish`."""
        self._trace("network", "swap", first, second)
        others = {first: second, second: first}
        for host in others:
            self._record(host)
        self._hosts = {address: others.get(host, host) for address, host in self._hosts.items()}

    def publish(self) -> None:
        """Bring all records up to date."""
        self._trace("network", "publish")
        self._records = {host: address for address, host in self._hosts.items()}

    async def resolve(self, host: str) -> list[str]:
        """Return the address that a host's record had when the lookup began. Raises LookupFailed."""
        address = self._record(host)
        for _ in range(ATTEMPTS):
            if host not in self.unanswered:
                break
            await asyncio.sleep(RETRY_MS / 1000)
        else:
            raise LookupFailed.unanswered(host)
        if self.delay_ms:
            await asyncio.sleep(self.delay_ms / 1000)
        return [address]
