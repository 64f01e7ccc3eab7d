"""The resolver of the node's HTTP clients. That of aiohttp would queue all names behind a few unanswered ones."""

from __future__ import annotations

import socket

from aiohttp.abc import AbstractResolver, ResolveResult

from iotdb_cluster.runtime import names

_NUMERIC = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV


class NameResolver(AbstractResolver):
    """Resolves hosts through `runtime.names`. A result may be `age_s_max` old. `pending` counts the open lookups."""

    def __init__(self, age_s_max: float = 0.0) -> None:
        self.pending = 0
        self._age_s_max = age_s_max

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        self.pending += 1
        try:
            addresses = await names.resolve(host, self._age_s_max)
        finally:
            self.pending -= 1
        return [
            ResolveResult(hostname=host, host=address, port=port, family=own_family, proto=0, flags=_NUMERIC)
            for address in addresses
            if family in (own_family := names.address_family(address), socket.AF_UNSPEC)
        ]

    async def close(self) -> None:
        """Do nothing, since a running lookup ends by itself."""
