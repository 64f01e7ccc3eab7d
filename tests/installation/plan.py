"""What a seed decides before a run: the size and settings of the edge, and the steps of each round."""

from __future__ import annotations

from dataclasses import dataclass, replace
from random import Random
from typing import NamedTuple

from tests.installation.interfaces import INTERFACES
from tests.installation.queries import HOUR
from tests.installation.steps import STEPS

ROUNDS = 4
STEPS_PER_ROUND = (3, 5)
SETTINGS = {
    "partition_interval_ms": (HOUR, 2 * HOUR, 168 * HOUR),
    "partition_shards": (1, 1, 2),
    "shard_min_devices": (1,),
    "shared_shards_min": (0, 0, 2),
    "memtable_flush_bytes": (4_096, 65_536),
    "log_entries_max": (20, 20, 10_000),
    "cleanup_interval_ms": (1_000, 10_000),
    "scrub_interval_ms": (4_000, 168 * HOUR),
}


class PlannedStep(NamedTuple):
    """A step with its own seed, so that removing another step does not change its choices."""

    name: str
    seed: int


Rounds = tuple[tuple[PlannedStep, ...], ...]


@dataclass(frozen=True)
class Plan:
    """The steps of a round overlap, and all promises are checked after each round."""

    seed: int
    nodes: int
    rounds: Rounds
    devices: tuple[str, ...] = tuple(INTERFACES)  # those that write

    @property
    def settings(self) -> dict[str, int]:
        return {name: Random(f"{name}:{self.seed}").choice(values) for name, values in SETTINGS.items()}

    @property
    def options(self) -> str:
        """The command line options that repeat this plan."""
        steps = ",".join("+".join(f"{name}:{seed}" for name, seed in steps) for steps in self.rounds)
        return f"--seed {self.seed} --nodes {self.nodes} --steps '{steps}' --devices '{','.join(self.devices)}'"


def parse_rounds(text: str) -> Rounds:
    """Parse rounds such as `update:7+crash,merge`. Raises ValueError."""

    def parse_step(word: str) -> PlannedStep:
        name, _, seed = word.partition(":")
        if name not in STEPS:
            raise ValueError(f"unknown step {name}: expected one of {', '.join(STEPS)}")
        return PlannedStep(name, int(seed or 0))

    return tuple(tuple(map(parse_step, part.split("+"))) for part in text.split(",") if part)


def draw_plan(seed: int, rounds: int = ROUNDS, nodes: int | None = None) -> Plan:
    rng = Random(f"plan:{seed}")
    nodes = nodes or Random(f"nodes:{seed}").choice((1, 3))
    # Each seed favors some steps, so that rare combinations recur within its rounds.
    weights = {name: step.weight * rng.choice((1, 1, 4)) for name, step in STEPS.items() if step.nodes_min <= nodes}

    def draw_round() -> tuple[PlannedStep, ...]:
        steps = []
        possible = list(weights)
        for _ in range(rng.randint(*STEPS_PER_ROUND)):
            (name,) = rng.choices(possible, [weights[name] for name in possible])
            steps.append(PlannedStep(name, rng.randrange(1_000)))
            possible = [other for other in possible if not STEPS[name].conflict(STEPS[other])]
        return tuple(steps)

    return Plan(seed, nodes, tuple(draw_round() for _ in range(rounds)))


def with_upgrade(plan: Plan) -> Plan:
    """Add a rolling restart to the first round, in place of the steps that cannot overlap it."""
    upgrade = PlannedStep("rolling_restart", plan.seed)
    kept = [step for steps in plan.rounds[:1] for step in steps if not STEPS[step.name].conflict(STEPS[upgrade.name])]
    return replace(plan, rounds=((upgrade, *kept), *plan.rounds[1:]))
