"""Failure domains: chooses nodes that are unlikely to fail together, and finds domains that a quorum depends on."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Literal, NamedTuple

type DomainScope = Literal["zone", "host"]
SCOPES: tuple[DomainScope, ...] = ("zone", "host")  # in order of priority
VOTERS_MIN = 3  # the smallest group that survives the loss of a member


class Domain(NamedTuple):
    """The failure domain of a node: its host and zone. Nodes without a zone count as one zone."""

    host: str = ""
    zone: str = ""

    def name(self, scope: DomainScope) -> str:
        return self.zone if scope == "zone" else self.host


def pick_spread(
    domains: Mapping[int, Domain], count: int, cost: Callable[[int], int], required: Iterable[int] = ()
) -> list[int]:
    """Return `count` nodes, `required` first, spread as evenly as possible over zones, then hosts, at the lowest cost.

    Greedy selection is exact here, because hosts nest within zones.
    """
    picked = list(required)
    candidates = sorted(domains.keys() - picked, key=lambda node: (cost(node), node))
    zones, hosts = Counter(domains[node].zone for node in picked), Counter(domains[node] for node in picked)
    while candidates and len(picked) < count:
        best = min(candidates, key=lambda node: (zones[domains[node].zone], hosts[domains[node]]))
        candidates.remove(best)
        picked.append(best)
        zones[domains[best].zone] += 1
        hosts[domains[best]] += 1
    return picked


def critical_domains(domains: Mapping[int, Domain], voters: Collection[int], scope: DomainScope) -> list[str]:
    """Return the zones or hosts whose loss would leave these voters without a majority."""
    counts = Counter(domains[node].name(scope) for node in voters)
    return sorted(name for name, count in counts.items() if 2 * count >= len(voters))


def tolerance(domains: Mapping[int, Domain], voters: Collection[int]) -> tuple[bool, ...]:
    """Return whether these voters survive the loss of any zone, and of any host. Greater is better."""
    return tuple(not critical_domains(domains, voters, scope) for scope in SCOPES)


def pick_voters(
    domains: Mapping[int, Domain], limit: int, current: Collection[int] = (), down: Collection[int] = ()
) -> list[int]:
    """Return the meta group's voters: as many as `limit` allows, or fewer if only fewer survive a zone or host failure.

    With four nodes on one host and one on each of two others, only three voters do. `current` voters are preferred,
    and then nodes that are not `down`.
    """
    picked = pick_spread(domains, limit, lambda node: 0 if node in current else 1 + (node in down))
    choices = [picked, *(picked[:count] for count in range(len(picked) - 1, VOTERS_MIN - 1, -1))]
    best = max(choices, key=lambda voters: tolerance(domains, voters))
    return sorted(best)
