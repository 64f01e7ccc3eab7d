"""Isolates this node from members whose release is too old to work with it; see `compat.upgrades`."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from itertools import compress

from iotdb_cluster.cluster.membership.bootstrap import NodeRejected
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, NodePeers
from iotdb_cluster.cluster.transport.messages import NODE_INFO
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.compat.upgrades import (
    is_outdated,
    needs_full_restart,
    possibly_outdated,
    rolling_upgrade_refusal,
    with_highest_level,
)
from iotdb_cluster.meta import MetaState, NodeRecord

logger = logging.getLogger(__name__)

PROBE_TIMEOUT_MS = 2_000
PROBE_PAUSE_MS = 250


class UpgradeGuard:
    """Blocks the traffic with each member that may be outdated, until it reports that it has been upgraded."""

    def __init__(self, node: NodeContext, peers: NodePeers) -> None:
        self._node = node
        self._peers = peers
        self._watched = {node.id}
        self._checked_state = MetaState()
        self._has_checked_full_restart = False

    async def check(self, state: MetaState) -> None:
        """Block outdated members. Raises `NodeRejected` if one is running although a full restart is required."""
        if state.bootstrapped:
            self._checked_state = state
        members = self._block(state)
        if needs_full_restart(state):
            outdated = await asyncio.gather(*map(self._runs_outdated, members))
            if any(outdated):
                raise NodeRejected(rolling_upgrade_refusal(list(compress(members, outdated)), state))
            self._has_checked_full_restart = True
        for member in members:
            self._node.tasks.keep_running("upgrade watch", partial(self._watch, member))

    async def is_full_restart(self, deadline: Deadline) -> bool:
        """Return whether this node's registration must raise the cluster level. Raises NodeRejected or CallerError."""
        meta = self._node.meta
        if needs_full_restart(meta.state) and not self._has_checked_full_restart:
            await meta.barrier(deadline)  # the state may be old only because the log is being replayed
        await self.check(meta.state)
        return needs_full_restart(meta.state)

    def _block(self, state: MetaState) -> list[NodeRecord]:
        members = [member for member in possibly_outdated(state) if member.id not in self._watched]
        self._watched.update(member.id for member in members)
        self._peers.blocked.update(member.id for member in members)
        return members

    async def _runs_outdated(self, member: NodeRecord) -> bool:
        """Return whether a member is up with an outdated release. Unblock it if it has been upgraded."""
        address = self._node.addresses.get(member.id, member.address)
        try:
            info = await self._peers.call_address(address, NODE_INFO, None, PROBE_TIMEOUT_MS)
        except CallerError as error:
            logger.debug("node %d stays blocked, because its release is unknown: %s", member.id, error)
            return False
        if member.registered and info.incarnation != member.incarnation:  # another node has its address
            return False
        if is_outdated(info.level, self._latest_state()):
            return True
        self._peers.blocked.discard(member.id)
        return False

    def _latest_state(self) -> MetaState:
        """Return the node's meta state, or the checked one while a replay has not reached its level."""
        return with_highest_level(self._node.meta.state, self._checked_state)

    async def _watch(self, member: NodeRecord) -> None:
        has_warned = False
        while member.id in self._peers.blocked and not self._node.meta.state.is_removed_node(member.id):
            if await self._runs_outdated(member) and not has_warned:
                if self._has_checked_full_restart and self._is_not_upgraded_yet():
                    raise NodeRejected(rolling_upgrade_refusal([member], self._latest_state()))
                logger.warning("ignoring node %d, which runs an older release: upgrade or remove it", member.id)
                has_warned = True
            await asyncio.sleep(PROBE_PAUSE_MS / 1000)

    def _is_not_upgraded_yet(self) -> bool:
        state = self._node.meta.state  # without a quorum, the log may not have been applied
        return not state.bootstrapped or needs_full_restart(state)
