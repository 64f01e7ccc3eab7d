"""Runs a plan on two clusters, whether they are simulated or real."""

from __future__ import annotations

import asyncio
import traceback
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from random import Random

from tests.installation import checks
from tests.installation.cluster import Cluster
from tests.installation.devices import Device
from tests.installation.installation import Installation
from tests.installation.interfaces import INTERFACES
from tests.installation.known_faults import KnownFault
from tests.installation.model import States, Violation
from tests.installation.pairs import Pairs
from tests.installation.plan import Plan, PlannedStep
from tests.installation.steps import STEPS

START_DELAYS_S = (0.02, 0.02, 0.3, 2.0)  # most statements take milliseconds, and overlap only if they start together
LIMIT_MS = 40 * 60_000  # of a run; after that, rows would expire by themselves
LEAD_S = 0.5  # for which devices write before the first step of a round


@dataclass
class Outcome:
    """The result of a run. `promise` names the broken one, and is empty if the run has passed."""

    plan: Plan
    promise: str
    failure: str
    history: list[str]
    counts: Counter[str]
    pairs: Pairs
    statements: set[tuple[str, bool]]
    commands: set[str]
    digest: str  # of all simulated events

    @property
    def report(self) -> str:
        """The history of a failed run. It ends with the command that repeats it."""
        command = f"repeat it with: python -m tests.installation {self.plan.options}"
        return "\n".join([*self.history, f"FAILED: {self.failure}", command])


class Scenario:
    def __init__(self, plan: Plan, edge: Cluster, center: Cluster, excused: Collection[KnownFault]) -> None:
        self._plan = plan
        self._installation = Installation(edge, center, plan.seed, list(INTERFACES))
        self._devices = {unit: Device(self._installation, unit, excused) for unit in plan.devices}
        self._pairs = Pairs()

    async def run(self) -> None:
        installation = self._installation
        rng = Random(f"installation:{self._plan.seed}")
        with installation.table.watch() as past_states:
            await installation.set_up(rng)
            await self._check(rng, past_states)
            installation.history.clear()  # the set-up is the same in all runs
            for number, steps in enumerate(self._plan.rounds, 1):
                installation.note(f"-- round {number}")
                await self._run_round(steps)
                await self._check(Random(f"check:{self._plan.seed}:{steps[:1]}"), past_states)

        installation.note("-- final checks")
        await checks.check_replicas(installation.edge)
        await checks.check_doctor(installation, installation.center)
        await checks.check_space_is_freed(installation, rng)

    async def _run_round(self, steps: Sequence[PlannedStep]) -> None:
        stop = asyncio.Event()
        self._pairs.begin_round()

        async def run_steps() -> None:
            await asyncio.sleep(LEAD_S)
            await asyncio.gather(*map(self._run_step, steps))
            stop.set()

        writers = [
            device.run(Random(f"{unit}:{self._plan.seed}:{steps[:1]}"), stop) for unit, device in self._devices.items()
        ]
        await asyncio.gather(run_steps(), *writers)

    async def _run_step(self, step: PlannedStep) -> None:
        rng = Random(f"{step.name}:{step.seed}")
        await asyncio.sleep(rng.uniform(0, rng.choice(START_DELAYS_S)))
        self._installation.note(f"[{step.name}]")
        with self._pairs.running(step.name):
            await STEPS[step.name].action(self._installation, rng)

    async def _check(self, rng: Random, past_states: States) -> None:
        installation = self._installation
        installation.note("-- checks")
        await installation.edge.until_serving()
        await checks.check_edge(installation, rng)
        await checks.check_center(installation, rng, past_states)
        await checks.check_doctor(installation, installation.edge)
        for device in self._devices.values():
            installation.counts.update(fault.value for fault, row in device.doubtful if row not in installation.rows)
            device.doubtful.clear()

    def outcome(self, error: Exception | None, digest: str = "") -> Outcome:
        installation = self._installation
        if error is None:
            promise = failure = ""
        elif isinstance(error, Violation):
            promise = error.promise
            failure = str(error)
        else:
            promise = type(error).__name__
            failure = f"{error!r}\n{''.join(traceback.format_exception(error, limit=-6))}"
        return Outcome(
            self._plan,
            promise,
            failure,
            list(installation.history),
            installation.counts,
            self._pairs,
            installation.edge.statements | installation.center.statements,
            installation.edge.commands,
            digest,
        )
