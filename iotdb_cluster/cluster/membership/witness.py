"""Remembers the latest position at which this node has seen each of its peers, also across restarts.

The positions are kept outside the meta group, because a peer needs them before any group has a leader.
"""

from __future__ import annotations

import asyncio
from typing import Final

from iotdb_cluster.cluster.log import EvidenceFile
from iotdb_cluster.cluster.transport import Calls, Deadline, messages
from iotdb_cluster.common.positions import LogPosition
from iotdb_cluster.meta import MetaState
from iotdb_cluster.runtime.tasks import completes_within
from iotdb_cluster.runtime.world import Pool, World

STORE_MS: Final = 1_000  # how often the peers' progress is stored; a new start is stored at once
_FILE: Final = "peers"


class Witness:
    """The peers' `positions` by node id. `run` stores them in the system directory."""

    def __init__(self, world: World, directory: str, calls: Calls) -> None:
        self._workers = world.workers
        self._file = EvidenceFile(world.files, directory, _FILE, dict[int, LogPosition])
        self.positions = self._file.read() or {}
        self._stored = dict(self.positions)
        self._has_new_start = asyncio.Event()
        calls.serve(messages.ANNOUNCE_START, self._serve_announcement)

    def record(self, node: int, position: LogPosition) -> None:
        """Remember a position that a peer has reported, unless a later one is known."""
        known = self.positions.get(node)
        if known is None or (position.incarnation == known.incarnation and position.start > known.start):
            self.positions[node] = position
            self._has_new_start.set()
        elif position.token == known.token and position.sequence > known.sequence:
            self.positions[node] = position

    async def _serve_announcement(self, announcement: messages.AnnouncedStart, _: Deadline) -> None:
        self.record(announcement.node, announcement.position)

    def forget_former_members(self, state: MetaState) -> None:
        """Drop the positions of nodes that have been removed, or are not the ones that the meta state lists."""
        for node, position in list(self.positions.items()):
            member = state.node(node)
            if state.is_removed_node(node) or (member and member.incarnation not in (0, position.incarnation)):
                del self.positions[node]

    async def run(self) -> None:
        """Store the positions whenever they have changed, until cancelled. Raises OSError."""
        while True:
            await completes_within(self._has_new_start.wait(), STORE_MS)
            self._has_new_start.clear()
            if self.positions != self._stored:
                await self._workers.run(self._store, dict(self.positions), pool=Pool.SYNC)

    def close(self) -> None:
        """Store the final positions, after `run` has ended. Raises OSError."""
        if self.positions != self._stored:
            self._store(self.positions)

    def _store(self, positions: dict[int, LogPosition]) -> None:
        if self._file.write(positions):
            self._stored = positions
