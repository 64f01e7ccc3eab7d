"""Finds the nodes and links that are much slower than a majority of the cluster, from the vitals that nodes gossip.

Everything is compared with the best majority, since that is what a commit needs. A cluster that is slow everywhere
therefore has no sick node, and neither has one whose only live majority includes the slow node.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from iotdb_cluster.cluster.transport.messages import NodeVitals

SLOW_FACTOR = 3  # a disk or link is slow if it takes this many times as long as the majority's, ...
SLOW_MARGIN_MS = 40  # ... and at least this much longer
CUT_PENALTY_MS = 2_000  # the penalty of a cut link, and the highest one of a slow link


class Cause(StrEnum):
    """The part of a sick node that is slow. `LINK` concerns only the way to one peer."""

    DISK = "disk"
    CPU = "cpu"
    NETWORK = "network"
    LINK = "link"


class Symptom(NamedTuple):
    """A slow part of a node, or its slow link to `peer`. `delay_ms` is infinite if links are cut."""

    node: int
    cause: Cause
    delay_ms: float
    usual_ms: float
    peer: int = 0


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """The symptoms of a cluster. `penalties_ms` estimates, by sick node, how much longer requests take if it leads."""

    symptoms: Sequence[Symptom] = ()
    penalties_ms: Mapping[int, float] = field(default_factory=dict)
    network_ms: float = 0.0  # the time in which the best placed node reaches a majority, apart from event loop lag


def is_slow(duration_ms: float, usual_ms: float) -> bool:
    """Return whether a duration is much longer than the usual one."""
    return duration_ms >= max(SLOW_FACTOR * usual_ms, usual_ms + SLOW_MARGIN_MS)


def explains_delay(lag_ms: float, delay_ms: float) -> bool:
    """Return whether the lag of a node's event loop accounts for the delay of its responses."""
    return SLOW_FACTOR * lag_ms >= delay_ms


def diagnose(members: Sequence[int], vitals: Mapping[int, NodeVitals]) -> Diagnosis:
    """Compare the recent vitals of the members. A member that no other reaches is down, which is not a sickness."""
    live = [node for node in members if any(node != other and node not in row.cut for other, row in vitals.items())]
    majority = len(members) // 2 + 1
    if len(live) < max(2, majority):
        return Diagnosis()
    links = _link_times(live, vitals)
    round_trip_ms = min(_majority_round_trip_ms(links[node], len(live), majority) for node in live)
    slow_links = {node: {peer: ms for peer, ms in links[node].items() if is_slow(ms, round_trip_ms)} for node in live}
    # Every node has a slow link to a node that is slow to reach, so only those with more than the fewest are sick.
    fewest = min(map(len, slow_links.values()))
    penalties_ms: dict[int, float] = defaultdict(float)
    for node, slow in slow_links.items():
        if len(slow) > fewest:
            penalties_ms[node] = min(CUT_PENALTY_MS, max(slow.values()))
    symptoms = _link_symptoms(slow_links, vitals, round_trip_ms)
    for symptom in _disk_symptoms({node: vitals[node] for node in live if node in vitals}, majority):
        symptoms.append(symptom)
        penalties_ms[symptom.node] += symptom.delay_ms
    lags_ms = sorted(row.lag_ms for row in vitals.values())
    return Diagnosis(sorted(symptoms), dict(penalties_ms), max(0.0, round_trip_ms - 2 * lags_ms[len(lags_ms) // 2]))


def _link_times(live: Sequence[int], vitals: Mapping[int, NodeVitals]) -> dict[int, dict[int, float]]:
    """Return the longer of the two round-trip times that the ends of each link report. Fast links are omitted."""
    links: dict[int, dict[int, float]] = {node: {} for node in live}
    for node, row in vitals.items():
        for peer, ms in (*row.round_trips_ms.items(), *((peer, math.inf) for peer in row.cut)):
            if node in links and peer in links:
                links[node][peer] = links[peer][node] = max(ms, links[node].get(peer, 0.0))
    return links


def _majority_round_trip_ms(links: Mapping[int, float], live_count: int, majority: int) -> float:
    missing = majority - (live_count - len(links))  # the node itself and its fast links take no time
    return sorted(links.values())[missing - 1] if missing > 0 else 0.0


def _link_symptoms(
    slow_links: Mapping[int, Mapping[int, float]], vitals: Mapping[int, NodeVitals], usual_ms: float
) -> list[Symptom]:
    """Name the nodes that most others are slow to reach, and then the slow links that these nodes do not explain."""
    peer_count = len(slow_links) - 1
    distant = {node for node, slow in slow_links.items() if 2 * len(slow) > peer_count and len(slow) > 1}
    lags_ms = {node: vitals[node].lag_ms if node in vitals else 0 for node in slow_links}
    symptoms = []
    for node, slow in slow_links.items():
        if node not in distant:
            for peer, ms in slow.items():
                if peer > node and peer not in distant:
                    # Two busy nodes can be slow to reach each other, while neither is slow to reach from an idle one.
                    busy_ends = [end for end in (node, peer) if explains_delay(lags_ms[end], ms)]
                    symptoms += [Symptom(end, Cause.CPU, ms, usual_ms) for end in busy_ends]
                    if not busy_ends:
                        symptoms.append(Symptom(node, Cause.LINK, ms, usual_ms, peer))
            continue
        delay_ms = sorted(slow.values())[(len(slow) - 1) // 2]
        cause = Cause.CPU if explains_delay(lags_ms[node], delay_ms) else Cause.NETWORK
        symptoms.append(Symptom(node, cause, delay_ms, usual_ms))
    return symptoms


def _disk_symptoms(vitals: Mapping[int, NodeVitals], majority: int) -> list[Symptom]:
    if len(vitals) < majority:
        return []
    durations_ms = {node: max(row.sync_ms, row.data_stall_ms) for node, row in vitals.items()}
    usual_ms = sorted(durations_ms.values())[majority - 1]
    # A late event loop is also late to notice that a sync has ended.
    return [
        Symptom(node, Cause.DISK, duration_ms, usual_ms)
        for node, duration_ms in durations_ms.items()
        if is_slow(duration_ms, max(usual_ms, vitals[node].lag_ms))
    ]
