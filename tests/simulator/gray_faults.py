"""Gray faults, which leave a node running: slow or stalled syncs, slow CPUs, and slow or one-way links."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from tests.simulator.world import Simulation

SYNC_MS: Final = (30.0, 300.0, 2_000.0)  # the longest duration of a slow sync is one of these
SLOW_DIRECTORIES: Final = ("all", "all", "log", "log", "data")
CALLBACK_MS: Final = (0.3, 2.0, 10.0)  # the time for each callback on one slow node
ALL_CALLBACK_MS: Final = (0.1, 0.3, 1.0)  # the same if all nodes are slow
LINK_MS: Final = (5.0, 50.0, 400.0, 1_500.0)  # the shortest delay of a slow link
ROUND_TRIP_MS: Final = (60.0, 160.0, 400.0)

Undo = Callable[[], None]


class GrayFaults:
    """Injects gray faults. Each injector takes a victim and the other nodes, and returns a function that ends it."""

    def __init__(self, simulation: Simulation, rng: random.Random, log: Callable[..., None]) -> None:
        self._simulation = simulation
        self._random = rng
        self._log = log
        self.injectors: dict[str, Callable[[str, Sequence[str]], Undo]] = {
            "slow syncs": lambda victim, _: self._slow_syncs(victim),
            "stalled syncs": lambda victim, _: self._stall_syncs(victim),
            "slow CPU": lambda victim, _: self._slow_cpus([victim], CALLBACK_MS),
            "slow CPUs": lambda victim, others: self._slow_cpus([victim, *others], ALL_CALLBACK_MS),
            "slow link": lambda victim, others: self._slow_links(victim, [rng.choice(others)]),
            "slow links": self._slow_links,
            "long round trips": lambda _, __: self._lengthen_round_trips(),
            "one way": self._cut_one_way,
        }

    def _slow_syncs(self, victim: str) -> Undo:
        syncs = self._simulation.nodes[victim].syncs
        longest_ms = self._random.choice(SYNC_MS)
        syncs.directories = self._random.choice(SLOW_DIRECTORIES)
        self._log(victim, f"syncs {syncs.directories} directories in up to {longest_ms:.0f} ms")
        syncs.delay_ms = (longest_ms / 2, longest_ms)

        def undo() -> None:
            syncs.delay_ms = None

        return undo

    def _stall_syncs(self, victim: str) -> Undo:
        syncs = self._simulation.nodes[victim].syncs
        syncs.directories = self._random.choice(SLOW_DIRECTORIES)
        self._log(victim, f"has stalled syncs in {syncs.directories} directories")
        syncs.stall()
        return syncs.resume

    def _slow_cpus(self, names: Sequence[str], choices_ms: Sequence[float]) -> Undo:
        def set_all(callback_ms: float) -> None:
            for name in names:
                self._simulation.set_callback_time(name, callback_ms)

        callback_ms = self._random.choice(choices_ms)
        self._log("slow CPU of", *names, f"with {callback_ms} ms per callback")
        set_all(callback_ms)
        return partial(set_all, 0.0)

    def _slow_links(self, victim: str, others: Sequence[str]) -> Undo:
        """Delay the traffic from the victim to these nodes, the opposite direction, or both."""
        outgoing = [(victim, other) for other in others]
        incoming = [(other, victim) for other in others]
        links = self._random.choice((outgoing, incoming, outgoing + incoming))

        def set_all(delay_ms: tuple[float, float] | None) -> None:
            for source, target in links:
                self._simulation.network.slow_link(source, target, delay_ms)

        shortest_ms = self._random.choice(LINK_MS)
        self._log("slow link", *(f"{source}>{target}" for source, target in links), shortest_ms)
        set_all((shortest_ms, 2 * shortest_ms))
        return partial(set_all, None)

    def _lengthen_round_trips(self) -> Undo:
        network = self._simulation.network
        network.round_trip_ms = self._random.choice(ROUND_TRIP_MS)
        self._log(f"round trips take {network.round_trip_ms:.0f} ms")

        def undo() -> None:
            network.round_trip_ms = 0.0

        return undo

    def _cut_one_way(self, victim: str, others: Sequence[str]) -> Undo:
        other = self._random.choice(others)
        source, target = self._random.choice(((victim, other), (other, victim)))
        self._log("block", f"{source}>{target}")
        self._simulation.network.block(source, target)
        return partial(self._simulation.network.unblock, source, target)

    def clear(self) -> None:
        """End the faults of all disks and CPUs, and the long round trips. `heal` of the network ends the others."""
        self._simulation.network.round_trip_ms = 0.0
        for name, node in self._simulation.nodes.items():
            node.syncs.delay_ms = None
            node.syncs.resume()
            self._simulation.set_callback_time(name, 0.0)
