"""What the steps can do to the machines of a cluster. Everything else goes through the ports of its nodes."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Literal, Protocol

from iotdb_cluster.runtime.world import World
from tests.installation.machines import Machines

Port = Literal["meta", "client", "nodetool", "web", "mqtt", "postgres"]
Address = tuple[str, int]


class Cluster(Protocol):
    """Simulated nodes or real processes, by number. The first member keeps the backups, and never leaves."""

    world: World  # the network and the clock of clients
    members: list[int]
    founders: list[int]
    repository: str
    per_ms: int  # units of its timestamps
    machines: Machines | None  # in the simulation

    def address(self, node: int, port: Port) -> Address: ...

    def start(self, node: int) -> None:
        """Start a node unless it is running."""

    def kill(self, node: int) -> None:
        """End a node abruptly if it is running."""

    async def stop(self, node: int) -> None:
        """Shut a node down cleanly. If it has run the previous release, its next start uses the current one."""

    def add(self, replaces: int = 0) -> int:
        """Start an empty node that joins the members, in place of the one with this identifier if given."""

    def wipe(self) -> None:
        """Replace the killed nodes with those of a new cluster, which are not started yet."""

    def hanging(self, node: int) -> AbstractContextManager[None]:
        """Suspend a node's process during a block."""

    def isolated(self, node: int) -> AbstractContextManager[None]:
        """Keep a node from communicating with all other servers during a block."""

    def data_files(self, node: int) -> dict[str, int]:
        """Return the sizes of a node's chunk files, by path."""

    def flip_bit(self, node: int, path: str, offset: int) -> None: ...
