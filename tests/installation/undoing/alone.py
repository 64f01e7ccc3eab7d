"""Runs a history on a simulated cluster that does nothing else."""

from __future__ import annotations

import traceback
from collections import Counter
from collections.abc import Sequence
from random import Random
from typing import NamedTuple

from tests.installation.model import Violation
from tests.installation.scenario import LIMIT_MS
from tests.installation.sessions import Sessions
from tests.installation.simulated import SimulatedNodes, failing_on_logged_bugs
from tests.installation.undoing.histories import CRASH_SHARE, MOVES, is_in_tree, run_history
from tests.installation.undoing.operator import Operator
from tests.simulator.swarm import cheap_passwords
from tests.simulator.world import NodeFailed, Simulation

UNRECOVERABLE_SHARE_MAX = 0.2


class Plan(NamedTuple):
    """A seed, the positions of the moves that it makes, and its cluster."""

    seed: int
    moves: Sequence[int] = range(MOVES)
    nodes: int = 1
    has_crashes: bool = False

    @property
    def options(self) -> str:
        moves = ",".join(map(str, self.moves))
        return f"--seed {self.seed} --moves {moves} --nodes {self.nodes}" + " --crashes" * self.has_crashes


class Outcome(NamedTuple):
    """The result of a history. `promise` names the broken one, and is empty if the history has passed."""

    plan: Plan
    promise: str
    lines: list[str]
    counts: Counter[str]

    @property
    def report(self) -> str:
        return "\n".join([*self.lines, f"repeat it with: python -m tests.installation.undoing {self.plan.options}"])


def run_alone(plan: Plan) -> Outcome:
    lines: list[str] = []
    counts: Counter[str] = Counter()
    promise = ""
    with cheap_passwords(), Simulation(plan.seed) as simulation, failing_on_logged_bugs(simulation):
        cluster = SimulatedNodes(simulation, 1, plan.nodes, {"replication": plan.nodes, "timestamp_precision": "ms"})
        sessions = Sessions(cluster, Random(plan.seed), dict, lines.append)

        async def run() -> None:
            await sessions.until_serving()
            operator = Operator(sessions, lines.append, counts, is_tree=is_in_tree(plan.seed))
            await run_history(operator, plan.seed, plan.moves, CRASH_SHARE * plan.has_crashes)

        try:
            simulation.run(run(), LIMIT_MS)
        except Violation as violation:
            promise = violation.promise
            lines.append(f"FAILED: {violation}")
        except NodeFailed as failure:
            promise = "a node fails"
            lines += ["".join(traceback.format_exception(failure, limit=-6)), f"FAILED: {failure}"]
    return Outcome(plan, promise, lines, counts)


def reduced(outcome: Outcome) -> Outcome:
    """Leave out each move without which the same promise still breaks."""
    for position in reversed(outcome.plan.moves):
        shorter = run_alone(outcome.plan._replace(moves=[other for other in outcome.plan.moves if other != position]))
        outcome = shorter if shorter.promise == outcome.promise else outcome
    return outcome


def refuses_too_many(counts: Counter[str]) -> bool:
    """Return whether too many undos stay refused, even though the advice of their refusals is followed."""
    return counts["unrecoverable"] > UNRECOVERABLE_SHARE_MAX * counts["wanted_undos"]
