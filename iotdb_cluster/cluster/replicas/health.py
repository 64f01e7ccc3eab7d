"""Follows the health of the cluster, and adapts this node's timeouts and routes to it."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from typing import NamedTuple

from iotdb_cluster.cluster.multiraft import RaftGroup
from iotdb_cluster.cluster.replicas.context import NodeContext
from iotdb_cluster.cluster.replicas.gossip import Gossip
from iotdb_cluster.cluster.replicas.leadership import FORGOTTEN_MS, Probation
from iotdb_cluster.cluster.replicas.links import PeerLinks
from iotdb_cluster.cluster.replicas.overload import OwnLoad, grace_ms, ignored_peers, is_only_busy
from iotdb_cluster.cluster.replicas.sickness import Cause, Diagnosis, Symptom, diagnose, explains_delay
from iotdb_cluster.cluster.transport.messages import NodeVitals

logger = logging.getLogger(__name__)

ROUND_MS = 500
SICK_ROUNDS = 6  # a node is sick once it has been slow in this many more rounds than not, until that is back to 0
SICK_PROBATION_MS = 30_000
RELAPSING_EPISODES = 3  # after this many, a node is also reported between them
ELECTION_DELAY_MS_MAX = 10_000  # disks that hang everywhere must not stretch the election timeout without limit


class Episode(NamedTuple):
    """The latest sickness of a node. `number` counts those that followed each other within `FORGOTTEN_MS`."""

    number: int
    causes: str
    began_ms: float
    had_slow_cpu: bool = False


class Health:
    """The sick members of the cluster. All nodes derive the same view from gossip, within a second or two."""

    def __init__(self, node: NodeContext, links: PeerLinks, gossip: Gossip) -> None:
        self._node = node
        self._links = links
        self._gossip = gossip
        self._vitals: Mapping[int, NodeVitals] = {}
        self._scores: dict[int, int] = {}  # by node that was slow recently
        self._penalties_ms: dict[int, float] = {}  # by sick node
        self._symptoms: dict[int, list[Symptom]] = {}  # by sick node
        self._episodes: dict[int, Episode] = {}  # by node that has been sick
        self._starts: dict[int, int] = {}  # the start number of each member
        self._load = OwnLoad(node.world.clock.monotonic_ms(), node.world.cpu_seconds())
        self._last_lags_ms: dict[int, float] = {}  # by member, however old its last report is
        self._is_only_busy = False
        self.diagnosis = Diagnosis()
        self.probation = Probation()

    def penalty_ms(self, node: int) -> float | None:
        """Return about how much longer requests take if a node leads: 0 unless it is sick, None if it is unknown."""
        return self._penalties_ms.get(node, 0.0) if node in self._vitals else None

    def is_suspect(self, node: int) -> bool:
        """Return whether a node is sick, or has been slow for too short a time to tell."""
        return node in self._scores

    def had_slow_cpu(self, node: int) -> bool:
        """Return whether a node's event loop was late in its latest sickness, which its own load can cause."""
        return node in self._episodes and self._episodes[node].had_slow_cpu

    def is_only_busy(self) -> bool:
        """Return whether load explains why this node is sick, if it is."""
        return self._is_only_busy

    def symptoms(self) -> list[Symptom]:
        """Return what is slow about the sick nodes."""
        rows = [symptom for symptoms in self._symptoms.values() for symptom in symptoms]
        return sorted({(row.node, row.cause, row.peer): row for row in rows}.values())  # both ends list a link

    def relapsing(self) -> dict[int, Episode]:
        """Return the nodes that are well now, but on probation because they were sick repeatedly."""
        now_ms = self._node.world.clock.monotonic_ms()
        return {
            node: episode
            for node, episode in sorted(self._episodes.items())
            if episode.number >= RELAPSING_EPISODES
            and node not in self._penalties_ms
            and self.probation.is_running(node, now_ms)
        }

    async def run(self) -> None:
        """Evaluate the gossiped vitals periodically, until cancelled."""
        while True:
            await self._links.pause(ROUND_MS, is_urgent=bool(self._scores))  # `SICK_ROUNDS` measures time
            self._run_once()

    def _run_once(self) -> None:
        node, links = self._node, self._links
        peers = links.peers()
        self._vitals = self._gossip.recent_vitals([node.id, *peers], links.cut_ms)
        self.diagnosis = diagnose([node.id, *peers], self._vitals)
        self._forget_restarted()
        self._update_sick_nodes()
        self._allow_for_load()
        self._ignore_starved(peers)
        round_trips_ms = {peer: links.longest_round_trip_ms(peer) for peer in peers if links.is_open(peer)}
        node.calls.round_trip_ms = max(round_trips_ms.values(), default=0.0)
        node.calls.relays = self._choose_relays(round_trips_ms)
        round_trips_ms[node.id] = 0.0
        for group in node.driver.groups.values():
            node.driver.allow_for_delay(group, min(self._election_ms(group, round_trips_ms), ELECTION_DELAY_MS_MAX))

    def _allow_for_load(self) -> None:
        node, load = self._node, self._load
        load.add_round(node.world.clock.monotonic_ms(), node.world.cpu_seconds(), node.driver.take_longest_delay_ms())
        lags_ms = {member: vitals.lag_ms for member, vitals in self._vitals.items()}
        if node.id in self.diagnosis.penalties_ms:  # a sickness outlasts its last slow round, and so does its cause
            self._is_only_busy = is_only_busy(node.id, self.diagnosis, load.explained_ms, lags_ms)
        for group in node.driver.groups.values():
            node.driver.allow_for_load(
                group, grace_ms(node.id, group.leader_node, group.voter_nodes(), lags_ms, load.stall_ms)
            )

    def _ignore_starved(self, peers: Collection[int]) -> None:
        node = self._node
        lags_ms = self._last_lags_ms | {member: vitals.lag_ms for member, vitals in self._vitals.items()}
        self._last_lags_ms = {member: lags_ms[member] for member in (node.id, *peers) if member in lags_ms}
        cut = set(filter(self._links.is_cut, peers))
        voters = (group.voter_nodes() for group in node.driver.groups.values())
        ignored = ignored_peers(node.id, self._last_lags_ms, cut, voters)
        for peer in sorted(ignored - node.driver.ignored_nodes):
            logger.warning("node %d is too slow to respond, so its groups elect other leaders", peer)
        node.driver.ignored_nodes = ignored

    def _forget_restarted(self) -> None:
        """End the probation of nodes that have left or restarted, since a repair usually includes a restart."""
        starts = {member.id: member.start for member in self._node.meta.state.nodes}
        for member, start in self._starts.items():
            if starts.get(member) != start:
                self.probation.forget(member)
                self._episodes.pop(member, None)
        self._starts = starts

    def _update_sick_nodes(self) -> None:
        now_ms, penalties_ms = self._node.world.clock.monotonic_ms(), self.diagnosis.penalties_ms
        for node in sorted({*self._scores, *penalties_ms}):
            score = min(SICK_ROUNDS, self._scores.get(node, 0) + (1 if node in penalties_ms else -1))
            self._scores[node] = score
            if not score:
                del self._scores[node]
                self._symptoms.pop(node, None)
                if self._penalties_ms.pop(node, None) is not None:
                    logger.info("node %d is no longer slower than the others", node)
            elif node in penalties_ms and (score == SICK_ROUNDS or node in self._penalties_ms):
                self._record_sickness(node, penalties_ms[node], now_ms)
                self.probation.begin(node, now_ms, SICK_PROBATION_MS)

    def _record_sickness(self, node: int, penalty_ms: float, now_ms: float) -> None:
        symptoms = [symptom for symptom in self.diagnosis.symptoms if node in (symptom.node, symptom.peer)]
        if node not in self._penalties_ms or node not in self._episodes:
            causes = ", ".join(sorted({symptom.cause for symptom in symptoms})) or Cause.LINK
            logger.warning("node %d is much slower than the others (%s): see `iotdb nodetool status`", node, causes)
            last = self._episodes.get(node)
            earlier = last.number if last is not None and now_ms - last.began_ms < FORGOTTEN_MS else 0
            self._episodes[node] = Episode(earlier + 1, causes, now_ms)
        if node in self._vitals and explains_delay(self._vitals[node].lag_ms, penalty_ms):
            self._episodes[node] = self._episodes[node]._replace(had_slow_cpu=True)
        self._penalties_ms[node] = penalty_ms
        self._symptoms[node] = symptoms

    def _choose_relays(self, round_trips_ms: Mapping[int, float]) -> dict[int, int]:
        """Return, for each peer whose link is cut, the best peer that can pass calls on to it."""
        relays = {}
        for peer in self._links.peers():
            if self._links.is_cut(peer):
                candidates = [
                    (self.is_suspect(other), round_trips_ms[other] + row.round_trips_ms.get(peer, 0), other)
                    for other, row in self._vitals.items()
                    if other in round_trips_ms and other != peer and peer not in row.cut
                ]
                if candidates:
                    relays[peer] = min(candidates)[2]
        return relays

    def _election_ms(self, group: RaftGroup, round_trips_ms: Mapping[int, float]) -> float:
        """Estimate the time to collect a majority of a group's votes: a round trip, and a sync at either end."""
        voters = group.voter_nodes()
        durations_ms = sorted(
            round_trips_ms[voter] + 2 * (self._vitals[voter].sync_ms if voter in self._vitals else 0)
            for voter in voters
            if voter in round_trips_ms
        )
        return max(durations_ms[: len(voters) // 2 + 1], default=0.0) if len(voters) > 1 else 0.0
