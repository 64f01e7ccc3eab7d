"""The power-cut test: cuts the power of one, two or all three nodes at each of the first mutating disk calls.

    python -m tests.simulator.powercut --calls 2000 --jobs 2

A case is a call number and a number of nodes. The cluster bootstraps, and clients insert, delete and flush
(`powercut_workload.py`). At that call of one node's disk, the chosen nodes lose power, and they restart shortly
afterwards. Every node must then return all acknowledged points and no unwritten ones, and the replicas must be equal.
Cases also differ in the node, and in how much of the interrupted call takes effect.

Everything before the cut is the same for all cases, so it runs once. At each call the process forks: the child cuts the
power and reports the result, and the parent continues. `run_cut` reproduces a single case exactly.
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import selectors
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

import click

from iotdb_cluster.runtime.world import World
from tests.simulator import powercut_workload
from tests.simulator.client import SimulatedClient
from tests.simulator.nodes import (
    CLIENT_PORT,
    NAMES,
    NODES,
    SERVES_AGAIN_MS,
    node_main,
    node_settings,
    small_groups,
    until_serving,
    verify,
    warm_up_parsers,
)
from tests.simulator.runs import current_commit
from tests.simulator.swarm import cheap_passwords
from tests.simulator.world import Simulation

READ_BYTES = 1 << 16

WRITERS = 2
UNTIL_CUT_MS = 120_000
POWER_OFF_MS = 700  # before the nodes that lost power start again
AFTER_MS = 1_000  # how long the workload continues after the restart
CASE_LIMIT_S = 120
TIME_LIMIT_S = 7_200
FAILURE_CHARS = 2_000
PROGRESS_RUNS = 250

Case = tuple[int, int]  # number of a call, how many nodes are cut


class ForkPool:
    """A pool of forked children: at most `jobs` run at once, each for at most `timeout_s` seconds.

    `on_exit(key, result, wait status)` is called for each child that has ended. The result is empty if it sent none.
    """

    def __init__(self, jobs: int, limit_s: int, on_exit: Callable[[Any, bytes, int], None]) -> None:
        self._jobs = jobs
        self._limit_s = limit_s
        self._on_exit = on_exit
        self._pipes = selectors.DefaultSelector()
        self._result_fd = -1

    @property
    def is_child(self) -> bool:
        return self._result_fd >= 0

    def fork(self, key: Any) -> bool:
        """Fork, after waiting for a free job. Return True in the child, which must end with `exit_with_result`."""
        while len(self._pipes.get_map()) >= self._jobs:
            self._reap()
        loop = asyncio.events._get_running_loop()
        gc.freeze()  # so that garbage collection in a child does not copy the shared pages
        read_fd, write_fd = os.pipe()
        pid = os.fork()
        if pid:
            os.close(write_fd)
            self._pipes.register(read_fd, selectors.EVENT_READ, (pid, key, bytearray()))
            return False
        signal.alarm(self._limit_s)
        asyncio.events._set_running_loop(loop)  # asyncio resets it in a new process
        self._result_fd = write_fd
        return True

    def exit_with_result(self, result: bytes) -> None:
        """Send the result to the parent and exit this child at once, without closing or flushing anything."""
        while result:
            result = result[os.write(self._result_fd, result) :]
        os._exit(0)

    def _reap(self) -> None:
        for pipe, _ in self._pipes.select():
            pid, key, result = pipe.data
            data = os.read(pipe.fd, READ_BYTES)
            if data:
                result += data
                continue
            self._pipes.unregister(pipe.fd)
            os.close(pipe.fd)
            _, status = os.waitpid(pid, 0)
            self._on_exit(key, bytes(result), status)

    def wait(self) -> None:
        """Wait until every child has ended."""
        while self._pipes.get_map():
            self._reap()


@dataclass(slots=True)
class CutResult:
    """The outcome of one case. `struck` is true if its disk call was reached; `failure` is empty if it passed."""

    call: int
    nodes: int
    struck: bool = False
    acknowledged: int = 0
    deletes: int = 0
    digest: str = ""  # hash of all events
    failure: str = ""


class _Run:
    """One cluster and what was written to it."""

    def __init__(self, simulation: Simulation) -> None:
        warm_up_parsers()
        self.simulation = simulation
        self.points = powercut_workload.WorkloadPoints()
        self.victims: list[str] = []
        self.struck = False
        for name in NAMES:
            simulation.add_node(name, node_main(node_settings(name)), start=False)

    def schedule_cut(self, case: Case) -> None:
        """Schedule a case's power cut at its future disk call. The call number also selects the nodes."""
        call, nodes = case
        first = call % NODES
        self.victims = [NAMES[(first + step) % NODES] for step in range(nodes)]
        disk = self.simulation.nodes[self.victims[0]].disk
        disk.cut_at = call
        previous_callback = disk.on_cut
        disk.on_cut = lambda: self._on_cut(previous_callback)

    def _on_cut(self, previous_callback: Callable[[], None] | None) -> None:
        self.struck = True
        if previous_callback is not None:
            previous_callback()
        # The others lose power at the same virtual time, after the callback that made this disk call.
        self.simulation.loop.call_soon(self._cut_others)

    def _cut_others(self) -> None:
        for name in self.victims[1:]:
            if self.simulation.is_running(name):
                self.simulation.crash(name)

    def execute(self, should_stop: Callable[[], bool]) -> None:
        """Run the workload, restart the nodes after the power cut, and verify the data. Raises if it is wrong.

        Return without verifying if `should_stop()` becomes true before a cut.
        """
        simulation = self.simulation
        for name in NAMES:
            simulation.restart(name)
        tasks = [
            simulation.spawn(powercut_workload.write(self._clients(f"writer{number}"), number, self.points))
            for number in range(WRITERS)
        ]
        tasks.append(simulation.spawn(powercut_workload.flush(self._clients("flusher"), self.points)))
        simulation.run_until(lambda: self.struck or should_stop(), UNTIL_CUT_MS)
        if not self.struck:
            return
        simulation.run_until(POWER_OFF_MS)
        for name in NAMES:
            if not simulation.is_running(name):
                simulation.restart(name)
        simulation.run_until(AFTER_MS)
        self.points.stop = True
        simulation.run_until(lambda: all(task.done() for task in tasks), SERVES_AGAIN_MS)
        world = simulation.world("client")
        simulation.run(until_serving(world), SERVES_AGAIN_MS)
        simulation.run(verify(world, self.points), SERVES_AGAIN_MS)

    def _clients(self, name: str) -> list[SimulatedClient]:
        world: World = self.simulation.world(name)
        return [SimulatedClient(world, node, CLIENT_PORT, 5_000) for node in NAMES]

    def result(self, case: Case, failure: str = "") -> CutResult:
        return CutResult(
            *case, self.struck, self.points.count(), self.points.deletes, self.simulation.digest(), failure
        )


def run_cut(call: int, nodes: int, seed: int = 1) -> CutResult:
    """Run one case: cut the power of `nodes` nodes at mutating disk call number `call`."""
    with cheap_passwords(), small_groups(), Simulation(seed, debug=False) as simulation:
        run = _Run(simulation)
        run.schedule_cut((call, nodes))
        return _run_case(run, (call, nodes))


def _run_case(run: _Run, case: Case) -> CutResult:
    try:
        run.execute(lambda: False)
    except Exception as error:
        return run.result(case, f"{type(error).__name__}: {error}")
    return run.result(case)


def run_cuts(cases: Sequence[Case], on_result: Callable[[CutResult], None], *, seed: int = 1, jobs: int = 1) -> None:
    """Run the cases by forking one simulation at each call, passing results to `on_result`, within a time limit."""
    deadline = time.monotonic() + TIME_LIMIT_S
    forks = ForkPool(jobs, CASE_LIMIT_S, lambda case, payload, status: on_result(_parse_result(case, payload, status)))
    pending = set(cases)
    with cheap_passwords(), small_groups(), Simulation(seed, debug=False) as simulation:
        run = _Run(simulation)
        own_cases: list[Case] = []

        def at_call(first: int, call: int) -> None:
            """Fork a child for each case of this disk call. `first` is the index of the node that makes the call."""
            if forks.is_child or call % NODES != first:
                return
            for nodes in range(1, NODES + 1):
                if (call, nodes) in pending and time.monotonic() < deadline:
                    pending.discard((call, nodes))
                    if forks.fork((call, nodes)):
                        own_cases.append((call, nodes))
                        run.schedule_cut((call, nodes))
                        return

        for first, name in enumerate(NAMES):
            simulation.nodes[name].disk.before_change = partial(at_call, first)
        failure = ""
        try:
            run.execute(lambda: not pending or time.monotonic() > deadline)
        except Exception as error:
            failure = f"{type(error).__name__}: {error}"
        if own_cases:
            forks.exit_with_result(json.dumps(asdict(run.result(own_cases[0], failure[:FAILURE_CHARS]))).encode())
    forks.wait()
    if failure:
        raise AssertionError(f"without a power cut: {failure}")


def _parse_result(case: Case, payload: bytes, status: int) -> CutResult:
    if not payload:
        return CutResult(*case, failure=f"its process ended without a result, wait status {status}")
    return CutResult(**json.loads(payload))


@click.command()
@click.option("--calls", type=int, default=2_000, show_default=True, help="Number of the last disk call.")
@click.option("--first", type=int, default=1, show_default=True, help="Number of the first disk call.")
@click.option("--step", type=int, default=1, show_default=True, help="Cut the power at every nth call.")
@click.option("--nodes", type=click.Choice(["1", "2", "3", "each"]), default="each", help="Nodes that lose power.")
@click.option("--jobs", type=int, default=1, show_default=True, help="Processes.")
@click.option("--seed", type=int, default=1, show_default=True)
def main(calls: int, first: int, step: int, nodes: str, jobs: int, seed: int) -> None:
    """Exit with 1 if acknowledged data is lost or a node does not restart."""
    numbers = (1, 2, 3) if nodes == "each" else (int(nodes),)
    cases = [(call, count) for call in range(first, calls + 1, step) for count in numbers]
    print(f"{len(cases)} power cuts of three simulated nodes; at most {TIME_LIMIT_S // 60} minutes", flush=True)
    began = time.monotonic()
    failures: list[str] = []
    totals = Counter[str]()

    def on_result(result: CutResult) -> None:
        totals.update(runs=1, struck=result.struck, acknowledged=result.acknowledged, deletes=result.deletes)
        if result.failure:
            failures.append(f"--first {result.call} --calls {result.call} --nodes {result.nodes}: {result.failure}")
            print(failures[-1], flush=True)
        if totals["runs"] % PROGRESS_RUNS == 0:
            print(f"{totals['runs']} done, {len(failures)} failed", flush=True)

    run_cuts(cases, on_result, seed=seed, jobs=jobs)
    summary = {
        "target": "powercut",
        "ok": not failures and totals["struck"] == len(cases),
        **totals,
        "failures": failures[:10],
        "failed": len(failures),
        "seed": seed,
        "commit": current_commit(),
        "seconds": round(time.monotonic() - began, 1),
    }
    print(json.dumps(summary))
    sys.exit(0 if summary["ok"] else 1)


if __name__ == "__main__":
    main()
