"""What a seed decides before a run: the size and settings of the edge, and the steps of each round."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import cache, partial
from random import Random
from typing import Any, NamedTuple

from iotdb_cluster.common.precision import PER_MS
from tests.installation.interfaces import INTERFACES
from tests.installation.presets import CHOICES, EDGE_SETTINGS, PRESETS
from tests.installation.steps import STEPS
from tests.installation.subjects import Subject

ROUNDS = 4
TOUR_PARTS = 4  # each has its own forms
STEPS_PER_ROUND = (3, 5)
SERIES_SEEDS = 450  # seeds 1 to 450 have all pairs of steps, and so have 451 to 900
NEW_PAIR_FACTOR = 12  # makes a step more likely for each pair that it adds to its series


class PlannedStep(NamedTuple):
    """A step with its own seed, so that removing another step does not change its choices."""

    name: str
    seed: int

    @property
    def is_delayed(self) -> bool:
        """Whether it starts later than its round. Most statements take milliseconds, and would then overlap nothing."""
        return self.seed % 4 == 3


Round = list[PlannedStep]
Rounds = tuple[tuple[PlannedStep, ...], ...]


@dataclass(frozen=True)
class Plan:
    """The steps of a round overlap, and all promises are checked after each round."""

    seed: int
    nodes: int
    rounds: Rounds
    devices: tuple[str, ...] = tuple(INTERFACES)  # those that write
    preset: str = ""
    precision: str = "ms"

    def choice(self, name: str) -> Any:
        return _choose(name, self.seed, self.preset)

    @property
    def settings(self) -> dict[str, Any]:
        return {name: self.choice(name) for name in EDGE_SETTINGS} | {
            "replication": self.choice("replicas_of_two_nodes") if self.nodes == 2 else self.nodes,
            "timestamp_precision": self.precision,
        }

    @property
    def alerts(self) -> tuple[str, ...]:
        """The names of the edge's alerts. They make a run more costly, so most plans have none."""
        has_step = any(Subject.ALERTS in STEPS[step.name].changes for steps in self.rounds for step in steps)
        return self.choice("alerts") if has_step or self.choice("has_alerts") else ()

    @property
    def center_settings(self) -> dict[str, Any]:
        return {
            "replication": self.choice("center_nodes"),
            "timestamp_precision": max(self.precision, self.choice("center_precision"), key=PER_MS.__getitem__),
        }

    @property
    def options(self) -> str:
        """The command line options that repeat this plan."""
        steps = ",".join("+".join(f"{name}:{seed}" for name, seed in steps) for steps in self.rounds)
        preset = f" --preset {self.preset}" if self.preset else ""
        edge = f"--nodes {self.nodes} --precision {self.precision}"
        return f"--seed {self.seed}{preset} {edge} --steps '{steps}' --devices '{','.join(self.devices)}'"


def _choose(name: str, seed: int, preset: str) -> Any:
    choices = {**CHOICES, **PRESETS[preset].choices} if preset else CHOICES
    return Random(f"{name}:{seed}").choice(choices[name])


def parse_rounds(text: str) -> Rounds:
    """Parse rounds such as `update:7+crash,merge`. Raises ValueError."""

    def parse_step(word: str) -> PlannedStep:
        name, _, seed = word.partition(":")
        if name not in STEPS:
            raise ValueError(f"unknown step {name}: expected one of {', '.join(STEPS)}")
        return PlannedStep(name, int(seed or 0))

    return tuple(tuple(map(parse_step, part.split("+"))) for part in text.split(",") if part)


class _Series:
    """Draws the plans of consecutive seeds. Without a preset, each prefers the pairs that the earlier ones lack."""

    def __init__(self, first_seed: int, rounds: int, nodes: int | None, preset: str, on_processes: bool) -> None:
        self._first_seed = first_seed
        self._rounds = rounds
        self._nodes = nodes
        self._preset = preset
        self._plans: list[Plan] = []
        names = PRESETS[preset].steps if preset else sorted(STEPS)
        names = [name for name in names if not (on_processes and STEPS[name].is_simulated)]
        self._leading = PRESETS[preset].leading.split() if preset else names
        self._compatible = {
            name: {other for other in names if not STEPS[name].conflict(STEPS[other])} for name in names
        }
        # By step, those that it has yet to overlap, to follow and to precede.
        self._to_overlap = {name: set() if preset else set(self._compatible[name]) for name in names}
        self._to_follow = {name: set() if preset else set(names) for name in names}
        self._to_precede = {name: set() if preset else set(names) for name in names}

    def plan(self, seed: int) -> Plan:
        while (next_seed := self._first_seed + len(self._plans)) <= seed:
            self._plans.append(self._draw_plan(next_seed))
        return self._plans[seed - self._first_seed]

    def _draw_plan(self, seed: int) -> Plan:
        rng = Random(f"plan:{seed}")
        nodes = self._nodes or _choose("nodes", seed, self._preset)
        names = [name for name in self._compatible if STEPS[name].nodes_min <= nodes]
        # Each seed favors some steps, so that rare combinations recur within its rounds.
        weights = {name: STEPS[name].weight * rng.choice((1, 1, 4)) for name in names}
        rounds: Rounds = ()
        for _ in range(self._rounds):
            rounds += (self._draw_round(rng, weights, {step.name for steps in rounds[-1:] for step in steps}),)
        return Plan(seed, nodes, rounds, preset=self._preset, precision=_choose("precision", seed, self._preset))

    def _draw_round(self, rng: Random, weights: dict[str, float], previous: set[str]) -> tuple[PlannedStep, ...]:
        steps = []
        simultaneous: set[str] = set()
        possible = list(weights)

        def weight(name: str) -> float:
            new_pairs = len(self._to_overlap[name] & simultaneous) + len(self._to_follow[name] & previous)
            has_missing_pairs = not (self._to_overlap[name] | self._to_precede[name]).isdisjoint(weights)
            return float(weights[name] * NEW_PAIR_FACTOR ** (2 * new_pairs + has_missing_pairs))

        for _ in range(rng.randint(*STEPS_PER_ROUND)):
            candidates = possible if steps else [name for name in possible if name in self._leading]
            (name,) = rng.choices(candidates, list(map(weight, candidates)))
            steps.append(PlannedStep(name, rng.randrange(1_000)))
            possible = [other for other in possible if other in self._compatible[name]]

            self._to_follow[name] -= previous
            for other in previous:
                self._to_precede[other].discard(name)
            if not steps[-1].is_delayed:
                self._to_overlap[name] -= simultaneous
                for other in simultaneous:
                    self._to_overlap[other].discard(name)
                simultaneous.add(name)
        return tuple(steps)


_series = cache(_Series)


def draw_plan(
    seed: int, rounds: int = ROUNDS, nodes: int | None = None, preset: str = "", *, on_processes: bool = False
) -> Plan:
    plan = _series(seed - (seed - 1) % SERIES_SEEDS, rounds, nodes, preset, on_processes).plan(seed)
    return _with_upgrade(plan) if on_processes else plan


def pack_rounds(steps: Iterable[PlannedStep], choose: Callable[[list[Round]], Round | None]) -> list[Round]:
    """Add each step to the round that `choose` takes from those without a conflict, or else to a new round."""
    rounds: list[Round] = []
    for step in steps:
        conflict = STEPS[step.name].conflict
        fitting = [others for others in rounds if not any(conflict(STEPS[other.name]) for other in others)]
        if fitting and (chosen := choose(fitting)):
            chosen.append(step)
        else:
            rounds.append([step])
    return rounds


def draw_tour(seed: int) -> list[Plan]:
    """Return plans for a single node that have each possible step once, in as few rounds as their conflicts allow."""
    rng = Random(f"tour:{seed}")
    names = [name for name in sorted(STEPS) if STEPS[name].nodes_min == 1]
    rng.shuffle(names)
    names.sort(key=lambda name: sum(not STEPS[name].conflict(other) for other in STEPS.values()))
    rounds = pack_rounds([PlannedStep(name, rng.randrange(1_000)) for name in names], partial(min, key=len))
    rng.shuffle(rounds)

    # A restore comes last, so that it has something to bring back.
    rounds.sort(key=lambda steps: any(STEPS[each.name].changes & (Subject.TABLE | Subject.BACKUP) for each in steps))
    plans = [draw_plan(seed + part, rounds=0, nodes=1) for part in range(TOUR_PARTS)]
    return [replace(plan, rounds=tuple(map(tuple, rounds[part::TOUR_PARTS]))) for part, plan in enumerate(plans)]


def _with_upgrade(plan: Plan) -> Plan:
    """Add a rolling restart to the first round, in place of the steps that cannot overlap it."""
    upgrade = PlannedStep("rolling_restart", plan.seed)
    kept = [step for steps in plan.rounds[:1] for step in steps if not STEPS[step.name].conflict(STEPS[upgrade.name])]
    kept = [step for step in kept if not STEPS[step.name].needs_upgrade]
    return replace(plan, rounds=((upgrade, *kept), *plan.rounds[1:]))
