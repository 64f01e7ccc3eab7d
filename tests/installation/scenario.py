"""Runs a plan on two clusters, whether they are simulated or real."""

from __future__ import annotations

import asyncio
import traceback
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import reduce
from operator import or_
from random import Random

from tests.installation import alert_checks, center_checks, checks
from tests.installation.cluster import Cluster
from tests.installation.devices import Device
from tests.installation.installation import Installation
from tests.installation.line import Line
from tests.installation.model import Violation
from tests.installation.pairs import Pairs
from tests.installation.plan import Plan, PlannedStep
from tests.installation.presets import CENTER_PARTITION_MS
from tests.installation.set_up import set_up_alerts, set_up_center, set_up_edge
from tests.installation.steps import STEPS
from tests.installation.steps.kept_messages import repair_and_replay
from tests.installation.times import Windows
from tests.installation.webhooks import Webhook
from tests.installation.wire import RequestFailed

START_DELAYS_S = (0.05, 0.3, 2.0)
APPROVAL_S = 1.5  # between two looks of the center's administrator for held deletes
LIMIT_MS = 40 * 60_000  # of a run; after that, rows would expire by themselves
# A late row makes views and the link visit its time again, which can repair a fault. So some rounds have none.
LATE_SHARES = (0.0, 0.0, 0.4, 0.4, 0.6)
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
    def __init__(self, plan: Plan, edge: Cluster, center: Cluster, webhook: Webhook, line: Line | None = None) -> None:
        self._plan = plan
        partitions = [Windows(plan.choice("partition_interval_ms")), Windows(CENTER_PARTITION_MS)]
        self._installation = Installation(edge, center, plan.seed, partitions, webhook, line)
        self._devices = {unit: Device(self._installation, unit) for unit in plan.devices}
        self._pairs = Pairs()

    async def run(self) -> None:
        rng = Random(f"installation:{self._plan.seed}")
        holds_deletes = self._plan.choice("holds_deletes")
        await set_up_center(self._installation, holds_deletes=holds_deletes)
        await set_up_edge(self._installation, rng)
        has_ended = asyncio.Event()

        async def run_rounds() -> None:
            await self._run_rounds(rng)
            has_ended.set()

        await asyncio.gather(run_rounds(), *([self._accept_deletes(has_ended)] if holds_deletes else []))

    async def _accept_deletes(self, has_ended: asyncio.Event) -> None:
        center = self._installation.center
        while not has_ended.is_set():
            if any(site["held_deletes"] for site in await center.records("SHOW SITES")):
                with suppress(RequestFailed):  # they are listed again unless it has taken effect
                    await center.execute_once("ALTER SITE depot ACCEPT DELETES")
                    self._installation.note("at the center, held deletes are accepted")
                    self._installation.counts["approvals"] += 1
            await asyncio.sleep(APPROVAL_S)

    async def _run_rounds(self, rng: Random) -> None:
        installation = self._installation
        await self._check(rng, is_upgraded=installation.edge.cluster.machines is not None)
        for number, steps in enumerate(self._plan.rounds, 1):
            installation.note(f"-- round {number}")
            changes = reduce(or_, (STEPS[step.name].changes for step in steps))
            needs = reduce(or_, (STEPS[step.name].needs for step in steps))
            with installation.in_round(changes, needs):
                await self._run_round(steps)
            await self._check(Random(f"check:{self._plan.seed}:{steps[:1]}"))

        installation.note("-- final checks")
        await center_checks.check_link_is_complete(installation, rng)
        await checks.check_archive(installation)
        await checks.check_replicas(installation.edge)
        await checks.check_maintenance(installation)
        await checks.check_doctor(installation, installation.center)
        await checks.check_space_is_freed(installation, rng)

    async def _run_round(self, steps: Sequence[PlannedStep]) -> None:
        stop = asyncio.Event()
        self._pairs.begin_round()
        earlier_rejections = self._installation.expected_rejections

        async def run_steps() -> None:
            await asyncio.sleep(LEAD_S)
            await asyncio.gather(*map(self._run_step, steps))
            stop.set()

        round_seed = f"{self._plan.seed}:{steps[:1]}"
        late_share = Random(f"late:{round_seed}").choice(LATE_SHARES)
        writers = [
            device.run(Random(f"{unit}:{round_seed}"), stop, late_share) for unit, device in self._devices.items()
        ]
        await asyncio.gather(run_steps(), *writers)
        # In any other round, a kept message is a fault that `doctor` must get to see.
        has_odd_records = self._installation.forms.json.odd_record is not None
        if has_odd_records or self._installation.expected_rejections > earlier_rejections:
            await repair_and_replay(self._installation)

    async def _run_step(self, step: PlannedStep) -> None:
        rng = Random(f"{step.name}:{step.seed}")
        delay_s = rng.uniform(0, rng.choice(START_DELAYS_S))
        await asyncio.sleep(delay_s if step.is_delayed else 0)
        self._installation.note(f"[{step.name}]")
        with self._pairs.running(step.name):
            await STEPS[step.name].action(self._installation, rng)

    async def _check(self, rng: Random, *, is_upgraded: bool = True) -> None:
        installation = self._installation
        installation.note("-- checks")
        await installation.edge.until_serving()
        await checks.check_catch_up(installation.edge.cluster)
        if self._plan.alerts and is_upgraded and not installation.defined.alerts:  # also on an edge that has lost them
            await set_up_alerts(installation, Random(f"alerts:{self._plan.seed}"), self._plan.alerts)
        await checks.check_edge(installation, rng)
        await center_checks.check_center(installation, rng)
        if installation.defined.alerts:
            await alert_checks.check_messages(installation)
        await checks.check_doctor(installation, installation.edge)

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
