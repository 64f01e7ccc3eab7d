"""Makes a leader that cannot commit step down, although its heartbeats still get through.

Raft's quorum check counts heartbeat responses, and followers do not campaign while heartbeats arrive. So a leader whose
other ports are cut would keep its group unavailable. It cannot win again while the cut lasts, because votes use the
ports that are cut.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass

from iotdb_cluster.cluster.multiraft import Channel, RaftGroup
from iotdb_cluster.cluster.replicas.context import NodeContext
from iotdb_cluster.cluster.replicas.links import PeerLinks
from iotdb_cluster.raft import ProgressState

logger = logging.getLogger(__name__)

ROUND_MS = 250
VOTERS_MIN = 3  # with fewer voters the others cannot elect a leader
STALL_FACTOR = 6  # times `PeerLinks.cut_ms`: how long a log may make no progress at all over links that work


@dataclass(slots=True)
class _Progress:
    """A leader's last observed commit and replication indexes, and when they last advanced."""

    term: int
    commit: int
    committed_ms: float
    indexes: tuple[int, ...] = ()
    advanced_ms: float = 0.0


class StepDown:
    """Makes this node's leaders step down if they cannot commit.

    It also prepares followers for an election if the link to their leader appears to be cut.
    """

    def __init__(self, node: NodeContext, links: PeerLinks) -> None:
        self._node = node
        self._links = links
        self._progress: dict[int, _Progress] = {}

    async def run(self) -> None:
        """Check the links and the progress of all groups periodically, until cancelled."""
        while True:
            await self._links.pause(ROUND_MS)
            self._run_once()

    def _run_once(self) -> None:
        driver, links = self._node.driver, self._links
        data_silence = {peer: links.silent_ms(peer, Channel.DATA) for peer in links.peers()}
        # The meta group's entries use the meta port, but proposals reach its leader through the data port.
        meta_silence = {peer: max(ms, links.silent_ms(peer, Channel.META)) for peer, ms in data_silence.items()}
        self._node.leaders.suspect({peer for peer, ms in data_silence.items() if ms > links.cut_ms})
        self._progress = {group.id: self._observe(group) for group in driver.groups.values() if group.leads}
        for group in list(driver.groups.values()):
            silence = data_silence if group.id else meta_silence
            if group.id in self._progress:
                reason = self._step_down_reason(group, {peer for peer, ms in silence.items() if ms > links.cut_ms})
                if reason:
                    logger.warning("group %d: stepping down as leader because %s", group.id, reason)
                    driver.step_down(group)
            elif silence.get(group.leader_node, 0.0) > links.cut_ms / 2:
                driver.timers.expect_election(group)

    def _observe(self, group: RaftGroup) -> _Progress:
        raw, now = group.raw, self._node.driver.running_ms
        progress = self._progress.get(group.id)
        if progress is None or progress.term != raw.term:
            progress = _Progress(raw.term, raw.commit, now, advanced_ms=now)
        if progress.commit != raw.commit:
            progress.commit, progress.committed_ms = raw.commit, now
        indexes: tuple[int, ...] = ()
        if group.applied < raw.last_index:
            members = raw.status().progress.values()
            # Snapshots and catching up count as progress; a minority that runs ahead of the commit index does not.
            if group.applied < raw.commit:
                indexes = (group.applied,)
            elif not any(member.state is ProgressState.SNAPSHOT for member in members):
                indexes = (group.applied, *(min(member.match, raw.commit) for member in members))
        if not indexes or indexes != progress.indexes:
            progress.indexes, progress.advanced_ms = indexes, now
        return progress

    def _step_down_reason(self, group: RaftGroup, cut: set[int]) -> str:
        """Return why the leader must step down, or an empty string."""
        members, progress = group.raw.configuration, self._progress[group.id]
        now, cut_ms = self._node.driver.running_ms, self._links.cut_ms
        if len(members.voters) < VOTERS_MIN:
            return ""
        if cut and now - progress.committed_ms > cut_ms:
            for voters in filter(None, (members.incoming, members.outgoing)):
                lost = sorted(group.nodes[voter] for voter in voters if group.nodes.get(voter) in cut)
                if 2 * len(lost) >= len(voters):
                    return (
                        f"the meta or data port is unreachable between this node and nodes {lost}; check the firewall"
                    )
        if now - progress.advanced_ms > STALL_FACTOR * cut_ms:
            return f"its log has made no progress for {(now - progress.advanced_ms) / 1000:.0f} s"
        return ""
