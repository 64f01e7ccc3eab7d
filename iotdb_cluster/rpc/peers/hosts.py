"""The IP addresses of a peer's host, which all connections to that host share."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from iotdb_cluster.common.addresses import is_ip_address
from iotdb_cluster.runtime.names import LookupFailed
from iotdb_cluster.runtime.tasks import cancel_and_wait
from iotdb_cluster.runtime.world import World

logger = logging.getLogger(__name__)

FRESH_WAIT_MS: Final = 20  # how long a lookup is waited for if the previous addresses can be tried instead
SLOW_LOOKUP_MS: Final = 500  # errors name a lookup that takes longer


class PeerHost:
    """A host name and its latest addresses.

    Each connection attempt looks the name up again, but uses the previous addresses if DNS is slow or down. An outdated
    address is harmless, because the handshake shows who responds there.
    """

    def __init__(self, world: World, name: str) -> None:
        self.name = name
        self.lookup: asyncio.Task[None] | None = None  # while one is running
        self._world = world
        self._is_literal = is_ip_address(name)
        self._addresses: list[str] = []
        self._failure = ""  # of the last lookup that ended
        self._began_ms = 0.0

    @property
    def problem(self) -> str:
        """Why the addresses are unknown or may be outdated; empty if DNS works."""
        waited_ms = self._world.clock.monotonic_ms() - self._began_ms
        if not self._failure and self.lookup is not None and waited_ms > SLOW_LOOKUP_MS:
            return f"the DNS lookup of {self.name} has had no answer for {waited_ms / 1000:.0f} s"
        return self._failure

    async def addresses(self) -> list[str]:
        """Return the addresses to try. Without any, `problem` has the reason."""
        if self._is_literal:
            return [self.name]
        now_ms = self._world.clock.monotonic_ms()
        if self.lookup is None:
            self._began_ms = now_ms
            self.lookup = asyncio.get_running_loop().create_task(self._look_up(), name=f"look up {self.name}")
        wait_s = max(0.0, self._began_ms + FRESH_WAIT_MS - now_ms) / 1000
        await asyncio.wait([self.lookup], timeout=wait_s if self._addresses else None)
        return self._addresses

    async def _look_up(self) -> None:
        try:
            self._addresses = await self._world.network.resolve(self.name)
            self._failure = ""
        except LookupFailed as error:
            if not self._failure:
                logger.warning("%s: check the name, and this machine's name servers", error)
            self._failure = str(error)
            if not error.is_temporary:
                self._addresses = []
        finally:
            self.lookup = None

    async def close(self) -> None:
        """Stop waiting for a running lookup."""
        if self.lookup is not None:
            await cancel_and_wait(self.lookup)
            self.lookup = None
