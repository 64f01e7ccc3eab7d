"""Keeps a node silent until its peers have confirmed that its directories are not an older copy.

The node sends a peer no Raft message and no call until it has asked where that peer last saw it, and has found that
position in its own past. Every quorum that the node is part of has therefore checked it, and no quorum is needed for
the check itself. See docs/design/starting.md.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from msgspec import structs

from iotdb_cluster.cluster.log import DurableLog, StartHistory, outdated_advice, peers_file
from iotdb_cluster.cluster.membership.bootstrap import NodeOutdated
from iotdb_cluster.cluster.multiraft import Channel
from iotdb_cluster.cluster.transport import Calls, Deadline, NodePeers, encode_body, messages
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.positions import LogPosition
from iotdb_cluster.meta import MetaState
from iotdb_cluster.runtime.tasks import Tasks, completes_within
from iotdb_cluster.runtime.world import Pool, World

logger = logging.getLogger(__name__)

STORE_MS: Final = 1_000  # how often the peers' progress is stored; a new start is stored at once


FIRST_ROUND_MS: Final = 1_000  # how long the peers that have responded wait for one that may know more
ANNOUNCE_MS: Final = 2_000
CALL_TIMEOUT_MS: Final = 10_000
_META_CHANNELS: Final = (Channel.META, Channel.META_HEARTBEAT)


class Witness:
    """Remembers the latest position at which this node has seen each peer. `run` stores them in the system directory.

    The `positions` are kept outside the meta group, because a peer needs them before any group has a leader.
    """

    def __init__(self, world: World, directory: str, calls: Calls) -> None:
        self._workers = world.workers
        self._file = peers_file(world.files, directory)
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


@dataclass(eq=False, repr=False)
class RollbackGuard:
    """The `PeerGate` of a node that began this start at the position `start`. A failed check stops the node."""

    _node: int
    _start: LogPosition
    _history: StartHistory
    _log: DurableLog
    _peers: NodePeers
    _tasks: Tasks

    def __post_init__(self) -> None:
        self.cleared: set[int] = set()
        self._checks: dict[tuple[int, Channel], asyncio.Task[str]] = {}
        self._confirmed: list[int] = []  # the peers that are cleared when the first round ends
        self._announced: dict[int, LogPosition] = {}  # by peer: the latest position that it has received
        self._calling: set[int] = set()  # the peers to which an announcement is in progress
        self._is_first_round = True
        self._is_refused = False

    def progress(self) -> tuple[int, int]:
        """Return this start's token and the number of the log's last batch with records."""
        return self._start.token, self._log.record_sequence

    async def ask_all(self, nodes: Iterable[int]) -> None:
        """Check with all peers at once, so that one that has missed a start does not get a vote first."""
        checks = [self.check(node, Channel.META) for node in nodes if node != self._node]
        if checks:
            await asyncio.wait(checks, timeout=FIRST_ROUND_MS / 1000)
        if self._is_refused:  # open nothing while the failed check is stopping the node
            await asyncio.Event().wait()
        self._is_first_round = False
        self._clear_confirmed()

    def check(self, node: int, channel: Channel) -> asyncio.Task[str]:
        """Check with a peer on the port of `channel`. The task returns why that failed, or an empty string."""
        key = node, Channel.META if channel in _META_CHANNELS else Channel.DATA
        if key not in self._checks:
            self._checks[key] = self._tasks.start(self._check(*key), "start checks")
        return self._checks[key]

    async def _check(self, node: int, channel: Channel) -> str:
        try:
            body = await self._peers.call_unchecked(
                node, channel, messages.NODE_INFO.name, encode_body(None), CALL_TIMEOUT_MS
            )
        except CallerError as error:
            return error.message
        finally:
            del self._checks[node, channel]
        info = messages.NODE_INFO.decode_response(body)
        seen = info.positions.get(self._node)
        if seen is not None and (reason := self._contradiction(seen)):
            self._is_refused = True
            self.cleared.clear()
            raise NodeOutdated(
                f"the directories of node {self._node} are out of date: node {node} has seen {reason}. "
                f"{outdated_advice(self._node)}"
            )
        self._confirmed.append(node)
        self._clear_confirmed()
        return ""

    def _contradiction(self, seen: LogPosition) -> str:
        if seen.incarnation != self._start.incarnation:
            return "it with other directories, which have been emptied since"
        return self._history.contradiction(seen)

    def _clear_confirmed(self) -> None:
        if not self._is_first_round and not self._is_refused:
            self.cleared.update(self._confirmed)
            self._announce_to(self._confirmed)
            self._confirmed.clear()

    # --- announcements ------------------------------------------------------------------------------------------------

    async def run(self, members: Callable[[], Iterable[int]]) -> None:
        """Keep the members informed of this node's position, until cancelled. Not all of them get Raft messages."""
        while True:
            await asyncio.sleep(ANNOUNCE_MS / 1000)
            self._announce_to(members())

    def _announce_to(self, nodes: Iterable[int]) -> None:
        """Send this node's position to the peers that lack it, but not before their check, whose evidence it erases."""
        position = structs.replace(self._start, sequence=self._log.record_sequence)
        for node in nodes:
            if node in self.cleared and self._announced.get(node) != position and node not in self._calling:
                self._calling.add(node)
                self._tasks.start(self._announce(node, position), "start announcements")

    async def _announce(self, node: int, position: LogPosition) -> None:
        body = encode_body(messages.AnnouncedStart(self._node, position))
        try:
            await self._peers.call(node, Channel.META, messages.ANNOUNCE_START.name, body, CALL_TIMEOUT_MS)
            self._announced[node] = position
        except CallerError as error:
            logger.debug("cannot tell node %d of this node's position: %s", node, error.message)
        finally:
            self._calling.discard(node)
