"""Runs the table workloads of a seed, and checks that the nodes finish all work that the statements began."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from itertools import count
from unittest.mock import patch

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.corrections import execution as corrections
from iotdb_cluster.coordinator.corrections import reads as correction_reads
from iotdb_cluster.coordinator.corrections import statement_queue
from iotdb_cluster.coordinator.tables import dropped_columns, steps
from iotdb_cluster.node import ClusterNode
from iotdb_cluster.tables.layout import INTERNAL_SERIES, field_series
from iotdb_cluster.tables.parsing.parser import table_parser
from tests.simulator.tables.corrections import CORRECTION_MODELS
from tests.simulator.tables.models import ROLLUP_MODELS, STATEMENT_MODELS, TableWorkload
from tests.simulator.tables.sessions import SimulatedTableSession
from tests.simulator.tables.signals import SignalWorkload
from tests.simulator.world import Simulation

MODELS = (*STATEMENT_MODELS, *ROLLUP_MODELS)  # a seed draws from these, so adding one would change known seeds
FOCUSED_MODELS: dict[str, Sequence[type[TableWorkload]]] = {  # by the option that selects them
    "rollups": ROLLUP_MODELS,
    "corrections": CORRECTION_MODELS,
    "signals": (SignalWorkload,),
}
MODELS_PER_SEED = 2
FOCUSED_BURSTS = 24  # in a run whose workloads are selected
CLIENTS = 3  # they run the same workload at the same time, so that their requests race
REQUESTS_MAX = 3  # per client and burst
CRASH_SHARE = 0.25  # fraction of the bursts that crash a coordinator
CRASH_WITHIN_S = 0.15
FINISHED_S = 30  # until abandoned work is completed or rolled back


@contextmanager
def small_steps() -> Iterator[None]:
    """Lower the limits, so that statements on tiny tables have several steps and entries."""
    with (
        patch.multiple(steps, PATTERNS_PER_DELETE=2, DEVICES_PER_DELETE=2, ENTRY_BYTES=200),
        patch.multiple(statement_queue, STEPS_PER_ENTRY=2),
        patch.multiple(corrections, PART_BYTES=400, STAGE_BYTES=300),
        patch.multiple(correction_reads, STEP_ROWS_MAX=4),
        patch.multiple(dropped_columns, SWEEP_INTERVAL_S=5),
    ):
        yield


class TableClients:
    """The table clients of a run. `nodes` has the latest start of each node. By default the seed draws `models`."""

    def __init__(
        self,
        simulation: Simulation,
        nodes: Mapping[str, ClusterNode],
        partition: int,
        models: Sequence[type[TableWorkload]] = (),
    ) -> None:
        table_parser()  # a node that has to build it uses a worker, so a run would depend on earlier runs
        self._simulation = simulation
        self._nodes = nodes
        self._rng = random.Random(f"table clients:{simulation.seed}")
        self._models = [model(partition) for model in models or self._rng.sample(MODELS, MODELS_PER_SEED)]
        self._events = count(1)

    def _session(self, node: str) -> closing[SimulatedTableSession]:
        return closing(SimulatedTableSession(self._simulation, self._nodes, node, self._events))

    async def set_up(self, node: str) -> None:
        with self._session(node) as session:
            await session.execute_all("CREATE DATABASE plant")
            for model in self._models:
                await model.set_up(session)

    async def run(
        self,
        names: Sequence[str],
        pauses_s: Iterable[float],
        crash: Callable[[str], None] | None = None,
        crash_share: float = CRASH_SHARE,
    ) -> None:
        """Run a burst of concurrent requests before each pause.

        `crash` is called on a coordinator in some bursts, because random faults rarely interrupt a statement.
        """
        rng, clients = self._rng, []
        for pause_s in pauses_s:
            model, coordinators = rng.choice(self._models), rng.choices(names, k=CLIENTS)
            clients += [self._simulation.spawn(self._burst(model, name)) for name in coordinators]
            if crash is not None and rng.random() < crash_share:
                await asyncio.sleep(rng.uniform(0.0, CRASH_WITHIN_S))
                crash(coordinators[0])
            await asyncio.sleep(rng.uniform(0.0, 2.0) * pause_s)
        await asyncio.gather(*clients)

    async def _burst(self, model: TableWorkload, node: str) -> None:
        with self._session(node) as session:
            try:
                for _ in range(self._rng.randint(1, REQUESTS_MAX)):
                    await model.act(session, self._rng)
            except CallerError as error:
                self._simulation.trace(node, "fails a table query", int(error.code))

    async def check(self, names: Sequence[str]) -> None:
        """Raise AssertionError unless these nodes finish all work, and the tables agree with their models."""
        with self._session(names[0]) as session:
            await session.execute_all("PURGE UNDO")  # until then, the values of dropped fields stay
        for _ in range(FINISHED_S):
            if not (unfinished := [work for name in names for work in _unfinished(self._nodes[name])]):
                break
            await asyncio.sleep(1)
        else:
            raise AssertionError(f"{FINISHED_S} s after the faults, {unfinished[0]}")
        for model in self._models:
            with self._session(self._rng.choice(names)) as session:
                await model.check(session)


def _unfinished(node: ClusterNode) -> Iterator[str]:
    """Yield a description of each open statement and each dropped field that a node still has."""
    tables = {table.storage_path: table for table in node.context.meta.state.tables.all_tables()}
    for machine in node.context.machines.values():
        for number, tree in machine.data.trees().items():
            if machine.data.statements(number):
                yield f"{tree.database} has open statements"
            if (table := tables.get(tree.database)) is not None:
                defined = {*INTERNAL_SERIES, *field_series(*table.fields)}
                if dropped := tree.measurement_names() - defined:
                    yield f"{table.full_name} still has the dropped fields {sorted(dropped)}"
