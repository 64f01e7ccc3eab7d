"""Rolls back or wipes one node's disk, or deletes its newest log segments, while the swarm's clients are running.

The node must refuse to start, and stay refused without its peers. It then gets its real disk back. Other faults have
ended by then, because a rollback that no running peer has witnessed cannot be detected.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Final, NamedTuple

from iotdb_cluster.cluster.membership.bootstrap import NodeRejected
from iotdb_cluster.common.errors import CorruptData
from tests.simulator.file_loss import LOG, DiskImage, log_batches, put_back, take_image
from tests.simulator.nemesis import Nemesis
from tests.simulator.nodes import SERVES_AGAIN_MS, until_serving
from tests.simulator.progress import ProgressChecker
from tests.simulator.world import Simulation

ROLLBACK_KINDS: Final = ("cold copy", "snapshot", "wipe", "lost segments")
ROLLBACK_SHARE: Final = 0.5  # fraction of the seeds that have one, unless they have flipped a bit
COLD_START_SHARE: Final = 0.7  # fraction of those in which all nodes restart, and one has missed the latest writes
WITNESSED_MS: Final = 4_000.0  # until every peer has stored how far the victim has come
PORTS_OPEN_MS: Final = 300.0
REFUSED_MS: Final = 5_000.0


class RollbackPlan(NamedTuple):
    """The kind of a seed's rollback, and whether all nodes restart for it."""

    kind: str
    is_cold_start: bool


def draw_rollback(seed: int) -> RollbackPlan | None:
    """Return the rollback that a seed has, if any."""
    rng = random.Random(f"rollback kind:{seed}")
    if rng.random() >= ROLLBACK_SHARE:
        return None
    return RollbackPlan(rng.choice(ROLLBACK_KINDS), rng.random() < COLD_START_SHARE)


class Rollback:
    """One accident with the disk of a random node of a healthy cluster."""

    def __init__(
        self, simulation: Simulation, nemesis: Nemesis, progress: ProgressChecker, names: Sequence[str]
    ) -> None:
        self._simulation = simulation
        self._nemesis = nemesis
        self._progress = progress
        self._names = names
        self._victim, self._behind, self._ahead = random.Random(f"rollback:{simulation.seed}").sample(names, 3)
        self._disk = simulation.nodes[self._victim].disk

    def run(self, plan: RollbackPlan) -> None:
        """Cause the accident, check that the victim is refused, and heal the cluster. Raises AssertionError."""
        simulation, victim = self._simulation, self._victim
        kind = plan.kind
        earlier = self._earlier_image(kind)
        simulation.run(self._progress.check_all(self._names))
        simulation.run_until(WITNESSED_MS)
        down = [victim]
        if plan.is_cold_start:
            self._nemesis.keep_down([self._behind])
            simulation.run(self._progress.check_all([name for name in self._names if name != self._behind]))
            self._nemesis.keep_down(self._names)
            down.append(self._ahead)
        self._nemesis.keep_down(down)
        if kind != "wipe":  # a wiped node must be refused even by peers that have not opened their replicas yet
            simulation.run_until(PORTS_OPEN_MS)
        current = take_image(self._disk)
        self._nemesis.event_log.append(f"{simulation.now_ms / 1000:.3f} {victim} starts after a rollback: {kind}")
        put_back(self._disk, self._without_newest_segments(current) if kind == "lost segments" else earlier)
        if kind != "lost segments":
            self._check_refused(NodeRejected)
        if kind != "wipe":
            simulation.network.partition([victim], [name for name in self._names if name != victim])
            self._check_refused(CorruptData if kind == "lost segments" else NodeRejected)
        put_back(self._disk, current)
        self._start_all()

    def _earlier_image(self, kind: str) -> DiskImage:
        if kind == "cold copy":
            self._nemesis.keep_down([self._victim])
        image = take_image(self._disk) if kind in ("cold copy", "snapshot") else {}
        self._start_all()
        return image

    def _without_newest_segments(self, image: DiskImage) -> DiskImage:
        """Drop the segment of the last batch that is certain to be synced, and those after it, leaving no gap."""
        _, first_lost = sorted((sequence, path) for path, _, sequence in log_batches(self._disk))[-2]
        return {
            path: content
            for path, content in image.items()
            if not (path.startswith(f"{LOG}/segment-") and path >= first_lost)
        }

    def _start_all(self) -> None:
        self._nemesis.keep_down(())
        self._simulation.run(until_serving(self._simulation.world("client"), self._names), SERVES_AGAIN_MS)

    def _check_refused(self, refusal: type[Exception]) -> None:
        """Start the victim, and check that it exits with this kind of error and with advice."""
        simulation, victim = self._simulation, self._victim
        is_expected = simulation.expected
        simulation.expected = lambda name, error: name == victim and isinstance(error, refusal)
        simulation.restart(victim)
        end_ms = simulation.now_ms + REFUSED_MS
        simulation.run_until(lambda: not simulation.is_running(victim) or simulation.now_ms > end_ms)
        simulation.expected = is_expected
        if simulation.is_running(victim):
            raise AssertionError(f"{victim} runs although it has lost a part of its state")
        if "--replace" not in str(error := simulation.nodes[victim].ended[-1]):
            raise AssertionError(f"{victim} has stopped without advice: {error!r}")
