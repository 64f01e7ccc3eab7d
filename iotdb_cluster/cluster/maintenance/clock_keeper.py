"""Compares a node's clock with those of the other nodes, and replaces it with their median if it is wrong."""

from __future__ import annotations

import asyncio
import logging

from iotdb_cluster.cluster.multiraft import Channel
from iotdb_cluster.cluster.replicas import SKEW_MS_MAX, Gossip, NodeContext, median_time
from iotdb_cluster.cluster.transport import Deadline, PeerMethod, messages
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import META_GROUP

logger = logging.getLogger(__name__)

CHECK_MS = 1_000
FIRST_CHECK_MS = 200  # the interval until the clock is confirmed; requests wait for that
CALL_TIMEOUT_MS = 1_000


class ClockKeeper:
    """Adjusts the node's `ClusterClock`. Gossip only prompts a comparison, because its reports may be delayed."""

    def __init__(self, node: NodeContext, gossip: Gossip) -> None:
        self._node = node
        self._gossip = gossip
        self._clock = node.clock
        self._is_first_comparison = True
        self._was_wrong = False
        node.calls.serve(messages.CLUSTER_TIME, self._serve_time)

    async def run(self) -> None:
        """Check the clock every second, until cancelled."""
        while True:
            await self._check()
            self._log_change()
            await self._node.driver.idle.pause(CHECK_MS if self._clock.confirmed.is_set() else FIRST_CHECK_MS)

    async def _check(self) -> None:
        node, clock = self._node, self._clock
        members = {node.id, *node.addresses}
        if len(members) == 1:
            clock.follow(None)
            clock.confirmed.set()
            return
        machine_ms, median_ms = clock.machine.wall_ms(), self._gossip.median_clock_ms(members)
        is_plausible = median_ms is None or abs(machine_ms - median_ms) <= SKEW_MS_MAX
        if clock.confirmed.is_set() and is_plausible and not clock.error_ms:
            clock.follow(machine_ms)  # absorbs drift
        else:
            await self._compare(sorted(members - {node.id}))

    async def _compare(self, others: list[int]) -> None:
        """Follow the median clock if a majority of the nodes, or of the meta group's voters, responds."""
        node, clock = self._node, self._clock
        offsets_ms = dict(zip(others, await asyncio.gather(*map(self._offset_of, others)), strict=True))
        elapsed_ms = clock.elapsed_ms()
        own_ms = clock.machine.wall_ms()
        clocks_ms = [elapsed_ms + offset_ms for offset_ms in offsets_ms.values() if offset_ms is not None]
        responders = {node.id, *(other for other, offset_ms in offsets_ms.items() if offset_ms is not None)}
        meta_replica = node.driver.groups.get(META_GROUP)
        voters = set(meta_replica.voter_nodes()) if meta_replica is not None else set()
        is_first = self._is_first_comparison
        self._is_first_comparison = False
        if 2 * len(responders) <= len(others) + 1 and 2 * len(responders & voters) <= len(voters):
            return
        # If there is a tie, prefer the time so far, then the recorded time, then the node that was running first.
        reference_ms: float | None = clock.wall_ms()
        if not clock.confirmed.is_set():
            reference_ms = clock.trusted_ms(node.meta.state.grace)
            if not reference_ms and is_first and clocks_ms:
                reference_ms = clocks_ms[0]
                if abs(reference_ms - own_ms) > SKEW_MS_MAX:  # that node may know that its own clock is wrong
                    other = min(responders - {node.id})
                    reference_ms = await self._time_of(other, messages.CLUSTER_TIME) or reference_ms
        median_ms = median_time([own_ms, *clocks_ms], reference_ms or own_ms)
        waited_ms = clock.elapsed_ms() - elapsed_ms
        clock.follow(waited_ms + (own_ms if abs(own_ms - median_ms) <= SKEW_MS_MAX else median_ms))
        clock.confirmed.set()

    async def _offset_of(self, other: int) -> float | None:
        """Return another node's Unix time minus this node's elapsed time, or None without a response."""
        began_ms = self._clock.elapsed_ms()
        if (remote_ms := await self._time_of(other, messages.CLOCK)) is None:
            return None
        # The clock was read at some time during the call. A slow call must not make it seem to disagree.
        ended_ms = self._clock.elapsed_ms()
        return min(max(self._clock.machine.wall_ms() - ended_ms, remote_ms - ended_ms), remote_ms - began_ms)

    async def _time_of(self, other: int, method: PeerMethod[None, int]) -> int | None:
        """Return a time that another node reports, or None if it does not respond or lacks the method."""
        timeout_ms = self._node.calls.patience_ms(CALL_TIMEOUT_MS)
        try:
            return await self._node.send(other, method, None, timeout_ms, Channel.META)
        except CallerError as error:
            logger.debug("cannot read the clock of node %d: %s", other, error)
            return None

    async def _serve_time(self, _: None, __: Deadline) -> int:
        return self._clock.wall_ms()

    def _log_change(self) -> None:
        error_ms = self._clock.error_ms
        if error_ms and not self._was_wrong:
            text = "this machine's clock differs from the cluster's by %.1f s; the node uses the cluster's time"
            logger.warning(text, error_ms / 1000)
        elif self._was_wrong and not error_ms:
            logger.info("this machine's clock agrees with the cluster's again")
        self._was_wrong = bool(error_ms)
