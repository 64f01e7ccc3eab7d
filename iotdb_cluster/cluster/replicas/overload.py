"""Tells the delays that load causes from faults. Another leader would get the same load, so these elect none."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence

from iotdb_cluster.cluster.replicas.links import RecentDelays
from iotdb_cluster.cluster.replicas.sickness import Cause, Diagnosis

BUSY_CORES = 0.2  # a process that is late although it uses less CPU time is being denied it
LOAD_FACTOR = 6  # a sync or a ping waits about this many times for the event loop or the interpreter lock
STALL_ROUNDS = 4  # a stall of this node is remembered for this many rounds
STALL_GRACE_FACTOR = 2
LOADED_LAG_MS = 10  # a node with less lag gets no grace
PAUSE_FACTOR = 20  # rare pauses, such as a garbage collection, are this much longer than the usual lag
GRACE_MS_MAX = 2_000
STARVED_LAG_MS = 500


class OwnLoad:
    """How late this node's event loop has been, and how much of that its own work explains."""

    def __init__(self, now_ms: float, cpu_s: float) -> None:
        self._sampled_ms = now_ms
        self._cpu_s = cpu_s
        self._busy_delays = RecentDelays()
        self._delays_ms = deque([0.0], maxlen=STALL_ROUNDS)

    def add_round(self, now_ms: float, cpu_s: float, delay_ms: float) -> None:
        """Record the CPU time of the process so far, and the longest delay of its loop since the previous round."""
        is_busy = 1000 * (cpu_s - self._cpu_s) >= BUSY_CORES * (now_ms - self._sampled_ms)
        self._sampled_ms = now_ms
        self._cpu_s = cpu_s
        self._busy_delays.add(delay_ms if is_busy else 0.0)
        self._delays_ms.append(delay_ms)

    @property
    def stall_ms(self) -> float:
        """The longest recent delay, whatever its cause."""
        return max(self._delays_ms)

    @property
    def explained_ms(self) -> float:
        """How much slower than the others this node may seem because of its work."""
        return LOAD_FACTOR * self._busy_delays.high_ms


def is_only_busy(node: int, diagnosis: Diagnosis, explained_ms: float, lags_ms: Mapping[int, float]) -> bool:
    """Return whether a node seems slow only because of its own work, or because other nodes are busy too."""
    own = [symptom for symptom in diagnosis.symptoms if node in (symptom.node, symptom.peer)]
    if not own:  # it has a slow link to a node that is to blame
        return any(symptom.cause is Cause.CPU for symptom in diagnosis.symptoms)
    # Even the least busy node has such pauses, so it would be no better as a leader.
    common_ms = PAUSE_FACTOR * min(lags_ms.values(), default=0.0)
    return all(symptom.delay_ms <= max(explained_ms, common_ms if symptom.cause is Cause.CPU else 0) for symptom in own)


def grace_ms(node: int, leader: int, voters: Sequence[int], lags_ms: Mapping[int, float], stall_ms: float) -> float:
    """Return how much longer a node waits for a group's leader or, if it leads, for a majority of the voters.

    Whatever has stalled the node itself for `stall_ms` may also have stalled the others, or their messages.
    """
    if not leader:
        return 0.0
    awaited_ms = lags_ms.get(leader, 0.0)
    if leader == node:
        awaited_ms = sorted(lags_ms.get(voter, 0.0) for voter in voters)[len(voters) // 2] if voters else 0.0
    lag_ms = max(awaited_ms, lags_ms.get(node, 0.0))
    for_lag_ms = PAUSE_FACTOR * lag_ms if lag_ms >= LOADED_LAG_MS else 0.0
    return min(max(for_lag_ms, STALL_GRACE_FACTOR * stall_ms), GRACE_MS_MAX)


def ignored_peers(
    node: int, lags_ms: Mapping[int, float], cut: Collection[int], groups: Iterable[Sequence[int]]
) -> frozenset[int]:
    """Return the peers that are too late to answer pings, if no group with these voters needs them for a majority.

    Such a leader serves nothing and cannot hand over, but its old heartbeats keep arriving and prevent elections.
    """
    lag_ms_min = max(STARVED_LAG_MS, PAUSE_FACTOR * lags_ms.get(node, 0.0))
    starved = {peer for peer in cut if lags_ms.get(peer, 0.0) >= lag_ms_min}
    for voters in groups if starved else ():
        if 2 * sum(voter not in cut for voter in voters) <= len(voters):
            starved.difference_update(voters)
    return frozenset(starved)
