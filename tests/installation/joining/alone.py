"""Runs a history on a simulated cluster that does nothing else. Only here do rows expire and get restored."""

from __future__ import annotations

import asyncio
import traceback
from collections import Counter
from contextlib import ExitStack
from datetime import datetime
from random import Random
from typing import NamedTuple
from unittest.mock import patch

from tests.installation.joining import moves, writes
from tests.installation.joining.checks import check_park, until_current
from tests.installation.joining.histories import Move, change_park, draw_move, set_up
from tests.installation.joining.park import Operator, Park
from tests.installation.model import Violation
from tests.installation.sessions import Sessions, until
from tests.installation.simulated import SimulatedNodes, failing_on_logged_bugs
from tests.installation.steps import faults, members
from tests.installation.times import DAY, HOUR, MINUTE, WEEK
from tests.simulator import world
from tests.simulator.swarm import cheap_passwords
from tests.simulator.thresholds import preset, use_thresholds
from tests.simulator.world import NodeFailed, Simulation

ROUNDS = 14
LIMIT_MS = 25 * MINUTE  # after that, windows would freeze by themselves
STARTS = ("2024-04-01T20:13Z", "2024-10-28T07:13Z", "2024-07-01T22:13Z")  # Berlin's clocks change before the first two
TINY_SHARES = (0.5, 0, 0.9)  # of the limits in `tiny_views`, by seed


class Plan(NamedTuple):
    seed: int
    nodes: int = 1
    rounds: int = ROUNDS

    @property
    def has_faults(self) -> bool:
        return self.nodes > 1 or self.seed % 4 == 0


class Outcome(NamedTuple):
    """The result of a history. `promise` names the broken one, and is empty if the history has passed."""

    plan: Plan
    promise: str
    lines: list[str]
    counts: Counter[str]

    @property
    def report(self) -> str:
        options = "--seed {} --nodes {} --rounds {}".format(*self.plan)
        return "\n".join([*self.lines, f"repeat it with: python -m tests.installation.joining {options}"])


async def _jump(operator: Operator, rng: Random) -> None:
    """Advance all clocks, also those of nodes that join later. A node follows once the others confirm the step."""
    hours = rng.choice((1, 5, 13))
    operator.note(f"{hours} hours pass")
    world.WALL_START_MS += hours * HOUR
    cluster = operator.edge.cluster

    def follows(number: int) -> bool:
        node = cluster.machines.nodes[number]
        return node.built and abs(node.context.world.clock.wall_ms() - operator.now_ms()) < MINUTE

    await until("the step of the clocks", lambda: all(map(follows, cluster.members)))


async def pass_time(operator: Operator, rng: Random) -> None:
    """Let windows freeze, perhaps before the last changes have reached them."""
    if rng.random() < 0.6:
        await operator.refresh_all()
    else:
        operator.park.unchecked.may_freeze_early = True
    await _jump(operator, rng)


async def undo_after_freezing(operator: Operator, rng: Random) -> None:
    await check_park(operator)
    table = rng.choice(operator.park.sources)
    async with moves.undoing(operator, table, writes.draw_correction(operator, rng, table).sql):
        await operator.refresh_all()
        await _jump(operator, rng)
        await operator.refresh_all()


async def wait_for_views(operator: Operator, _: Random) -> None:
    await until_current(operator)


async def depose_leader(operator: Operator, rng: Random) -> None:
    """Kill or isolate the node that runs the views."""
    cluster = operator.edge.cluster
    await asyncio.sleep(rng.uniform(0, 0.3))
    running = [node for node in cluster.members if cluster.machines.is_running(node)]
    for node in [node for node in running if 0 in dict(cluster.machines.nodes[node].leading())]:
        operator.note(f"the leader {node} is away")
        if rng.random() < 0.5:
            with cluster.isolated(node):
                await asyncio.sleep(5)
        else:
            cluster.kill(node)
            await asyncio.sleep(rng.uniform(0.1, 5))
            cluster.start(node)


ENDINGS: dict[Move, float] = {  # a check must follow each
    moves.shorten_ttl: 5,
    pass_time: 3,
    undo_after_freezing: 1,
    wait_for_views: 2,
    moves.restore_source: 1,
    moves.move_to_copy: 0.6,
    moves.restore_cluster: 0.6,
}
# These steps of the installation only use its `edge` and `note`, which an operator has too.
FAULTS = {faults.crash: 2, faults.blackout: 0.5, faults.power_cut: 1, depose_leader: 2}
SLOT_MOVES = {members.resize: 1.5, members.move_slot: 3}


async def _run_round(operator: Operator, rng: Random, plan: Plan) -> None:
    cluster = operator.edge.cluster
    work = [change_park(operator, Random(rng.random()))]
    if plan.has_faults and rng.random() < 0.6:
        fault = draw_move(operator, rng, FAULTS | (SLOT_MOVES if plan.nodes > 1 else {}))
        work.append(fault(operator, Random(rng.random())))
    with ExitStack() as stack:
        for node in cluster.members if rng.random() < 0.5 else ():  # changes then arrive during slices
            stack.enter_context(cluster.machines.slowed(node))
        await asyncio.gather(*work)
    if rng.random() < 0.5:
        await draw_move(operator, rng, ENDINGS)(operator, rng)
    await check_park(operator)


async def _run_history(operator: Operator, plan: Plan) -> None:
    await operator.edge.until_serving()
    await operator.execute(f"CREATE DATABASE IF NOT EXISTS {operator.park.database}")
    await set_up(operator, Random(f"park:{plan.seed}"))
    for number in range(1, plan.rounds + 1):
        operator.note(f"-- round {number}")
        await _run_round(operator, Random(f"round:{plan.seed}:{number}"), plan)


def run_alone(plan: Plan) -> Outcome:
    rng = Random(f"settings:{plan.seed}")
    limits = {key: value for key, value in preset("tiny_views").items() if rng.random() < TINY_SHARES[plan.seed % 3]}
    start_ms = int(datetime.fromisoformat(rng.choice(STARTS)).timestamp()) * 1000
    settings = {
        "replication": min(plan.nodes, 3),
        "timestamp_precision": rng.choice(("ms", "ms", "us", "ns")),
        "partition_interval_ms": rng.choice((2 * DAY, WEEK, WEEK)),
    }
    lines = [f"{settings}, {limits}"]
    counts: Counter[str] = Counter()
    promise = ""
    with (
        cheap_passwords(),
        use_thresholds(limits),
        patch.object(world, "WALL_START_MS", start_ms),
        Simulation(plan.seed) as simulation,
        failing_on_logged_bugs(simulation),
    ):

        def note(text: str) -> None:
            lines.append(f"{simulation.loop.time():7.2f}  {text}")

        cluster = SimulatedNodes(simulation, 1, plan.nodes, settings)
        simulation.expected = cluster.has_left
        operator = Operator(Sessions(cluster, Random(plan.seed), dict, note), note, counts, Park("wind"))
        try:
            simulation.run(_run_history(operator, plan), LIMIT_MS)
        except Violation as violation:
            promise = violation.promise
            lines.append(f"FAILED: {violation}")
        except NodeFailed as failure:
            promise = "a node fails"
            lines += ["".join(traceback.format_exception(failure, limit=-6)), f"FAILED: {failure}"]
    return Outcome(plan, promise, lines, counts)
