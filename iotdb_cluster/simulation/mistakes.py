"""The scenario of mistakes: TTLs are mistyped and clocks are set wrongly, under writes, flushes and crashes.

After each correction, all tables and views must equal a model in which the mistake never happened. At the end a TTL
stays short for the whole grace period, which must erase the source's rows and keep the view's.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from functools import partial
from itertools import count
from typing import Any, Final

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.cluster.maintenance.grace_timer import ADVANCE_MS
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.dialects.write_outcomes import WriteOutcome
from iotdb_cluster.node import ClusterNode
from iotdb_cluster.runtime.world import World
from iotdb_cluster.simulation.checked_node import ComparingNode
from iotdb_cluster.simulation.nodes import node_name, node_settings, until_serving, warm_up_parsers
from iotdb_cluster.simulation.swarm import SwarmFailure, SwarmResult, cheap_passwords
from iotdb_cluster.simulation.tables.sessions import FinishedRequest, SimulatedTableSession
from iotdb_cluster.simulation.world import WALL_START_MS, Simulation

GRACE_MS: Final = 120_000
STAGE_MS: Final = 600_000
ROUNDS: Final = 4
ATTEMPTS: Final = 30
ERASURE_S: Final = 12  # two rounds of expiry
AGES: Final = (0, 1, 5, 12, 19)  # of the rows, in days; the real TTLs are longer
STEPS_MS: Final = (1_826 * DAY_MS, 25 * DAY_MS, 7_200_000, -1_826 * DAY_MS, -7_200_000)
SOURCES: Final = {"meters": "meters_daily", "grid": "grid_daily"}  # a table and a view over the tree, with their views
# Each mistyped statement, with its correction.
TYPOS: Final = (
    ("ALTER TABLE plant.meters SET PROPERTIES TTL=365", "ALTER TABLE plant.meters SET PROPERTIES TTL=30d"),
    ("ALTER TABLE plant.meters SET PROPERTIES TTL=3d", "ALTER TABLE plant.meters SET PROPERTIES TTL=30d"),
    (
        "ALTER MATERIALIZED VIEW plant.meters_daily SET PROPERTIES TTL=730",
        "ALTER MATERIALIZED VIEW plant.meters_daily SET PROPERTIES TTL=730d",
    ),
    ("SET TTL TO root.grid 30", "SET TTL TO root.grid 30d"),
    ("SET TTL TO root.grid.a 40", "SET TTL TO root.grid.a 40d"),
    ("SET TTL TO root.grid.b 1h", "UNSET TTL FROM root.grid.b"),
)


class Mistakes:
    """One run of the scenario. `rows` has the acknowledged (time, device) pairs of each source."""

    def __init__(self, simulation: Simulation, precision: str) -> None:
        self._simulation = simulation
        self._precision = precision
        self._random = random.Random(f"mistakes:{simulation.seed}")
        self._names = [node_name(number + 1) for number in range((1, 3, 3, 2)[simulation.seed % 4])]
        self._running: dict[str, ClusterNode] = {}
        self._world = simulation.world("operator")
        self._numbers = count()
        self._day = DAY_MS * PER_MS[precision]
        self.rows: dict[str, set[tuple[int, str]]] = {source: set() for source in SOURCES}
        self.stages: list[str] = ["forming"]

    def _start_nodes(self) -> None:
        for name in self._names:
            settings = node_settings(
                name,
                self._names,
                replication=len(self._names),
                timestamp_precision=self._precision,
                partition_interval_ms=7 * DAY_MS,
                ttl_grace_ms=GRACE_MS,
            )

            async def main(world: World, name: str = name, settings: Settings = settings) -> None:
                node = self._running[name] = ComparingNode(world, settings)
                await node.run()

            self._simulation.add_node(name, main)

    def run(self) -> None:
        self._start_nodes()
        self._run(self._set_up)
        for _ in range(ROUNDS):
            self._random.choice((self._mistype_ttl, self._step_all_clocks, self._step_one_clock))()
            self._run(self._compare)
        self.stages.append("a shorter TTL that stays")
        self._outlast_grace()

    def _run(self, work: Callable[[], Awaitable[None]]) -> None:
        async def when_serving() -> None:
            await until_serving(self._world, self._names)
            await work()

        self._simulation.run(when_serving(), STAGE_MS)

    # --- requests -----------------------------------------------------------------------------------------------------

    def _session(self, name: str | None = None) -> closing[SimulatedTableSession]:
        node = name or self._random.choice(self._names)
        return closing(SimulatedTableSession(self._simulation, self._running, node, self._numbers))

    async def _until_final(self, send: Callable[[SimulatedTableSession], Awaitable[FinishedRequest]]) -> bool:
        """Repeat a request until it is stored or rejected, and return whether it was stored."""
        for _ in range(ATTEMPTS):
            with self._session() as session:
                request = await send(session)
            if request.outcome in (WriteOutcome.STORED, WriteOutcome.REJECTED):
                return request.succeeded
            await asyncio.sleep(1)
        raise AssertionError(f"a request keeps failing: {request}")

    async def _execute(self, statement: str, *, may_be_rejected: bool = False) -> bool:
        """Execute a statement of either model, and return whether it was stored."""
        is_tree = "root." in statement and not statement.startswith("CREATE VIEW")

        async def send(session: SimulatedTableSession) -> FinishedRequest:
            if is_tree and not (request := await session.execute("SET SQL_DIALECT=TREE")).succeeded:
                return request
            return await session.execute(statement, may_be_rejected=may_be_rejected)

        return await self._until_final(send)

    async def _select(self, query: str, name: str | None = None) -> list[tuple[Any, ...]]:
        for _ in range(ATTEMPTS):
            try:
                with self._session(name) as session:
                    return await session.select(query)
            except CallerError as error:
                failure = error
                await asyncio.sleep(1)
        raise AssertionError(f"{query} keeps failing: {failure}")

    async def _write(self, source: str, age: int, *, may_be_rejected: bool = False) -> None:
        """Write a row that is `age` days old. A new row has the true time, and must be accepted despite any mistake."""
        time_ms = self._world.clock.wall_ms() - age * DAY_MS
        time, device = time_ms * PER_MS[self._precision], self._random.choice("abc")
        if source == "grid":
            statement = f"INSERT INTO root.grid.{device} (time, kw) VALUES ({time}, 1.0)"
        else:
            statement = f"INSERT INTO plant.meters (time, meter, kw) VALUES ({time}, '{device}', 1.0)"
        if source == "meters" and not may_be_rejected and self._random.random() < 0.5:
            line = f"meters,meter={device} kw=1 {time}"
            is_stored = await self._until_final(lambda session: session.write_lines("plant", line))
        else:
            is_stored = await self._execute(statement, may_be_rejected=may_be_rejected)
        if is_stored:
            self.rows[source].add((time, device))

    async def _set_up(self) -> None:
        query = "SELECT date_bin(1d, time) AS time, meter, count(*) AS n FROM plant.{} GROUP BY 1, 2"
        for statement in (
            "CREATE DATABASE plant",
            "CREATE TABLE plant.meters (meter TAG, kw DOUBLE) WITH (TTL=30d)",
            "CREATE DATABASE root.grid WITH TTL=30d",
            "SET TTL TO root.grid.a 40d",
            "CREATE VIEW plant.grid (meter TAG, kw DOUBLE FIELD) AS root.grid.**",
            f"CREATE MATERIALIZED VIEW plant.meters_daily WITH (TTL=730d) AS {query.format('meters')}",
            f"CREATE MATERIALIZED VIEW plant.grid_daily AS {query.format('grid')}",
        ):
            await self._execute(statement)
        for source in SOURCES:
            for age in AGES * 2:
                await self._write(source, age)
        await self._compare()
        await self._execute("FLUSH")

    async def _work(self, *, is_ttl_wrong: bool = False) -> None:
        """Write rows, and give expiry the time and the files to erase them."""
        await asyncio.sleep(2)
        for source in SOURCES:
            await self._write(source, 0)
            await self._write(source, self._random.choice(AGES), may_be_rejected=is_ttl_wrong)
        await self._execute("FLUSH")
        await asyncio.sleep(ERASURE_S)

    # --- checks -------------------------------------------------------------------------------------------------------

    async def _compare(self, name: str | None = None) -> None:
        for source, view in SOURCES.items():
            await self._execute(f"REFRESH MATERIALIZED VIEW plant.{view}")
            await self._require(f"SELECT time, meter FROM plant.{source}", sorted(self.rows[source]), name)
            await self._require(f"SELECT time, meter, n FROM plant.{view}", self._daily(source), name)

    def _daily(self, source: str) -> list[tuple[int, str, int]]:
        counts = Counter((time - time % self._day, device) for time, device in self.rows[source])
        return sorted((*key, number) for key, number in counts.items())

    async def _require(self, query: str, expected: Sequence[tuple[Any, ...]], name: str | None = None) -> None:
        rows = sorted(await self._select(query, name))
        if rows != list(expected):
            missing, extra = sorted(set(expected) - set(rows)), sorted(set(rows) - set(expected))
            raise AssertionError(f"{query} differs from the model: missing {missing}, unexpected {extra}")

    async def _require_true_time(self, name: str) -> None:
        ((now,),) = await self._select("SELECT now()", name)
        if abs(now / PER_MS[self._precision] - self._world.clock.wall_ms()) > 5_000:
            raise AssertionError(f"now() is {now} on {name}, whose clock alone is wrong")

    # --- mistakes -----------------------------------------------------------------------------------------------------

    def _restart(self, names: Sequence[str]) -> None:
        for name in names:
            self._simulation.crash(name)
        for name in names:
            self._simulation.restart(name)

    def _restart_some(self) -> None:
        self._restart(self._random.sample(self._names, self._random.randint(0, len(self._names))))

    def _step(self, names: Sequence[str], step_ms: int) -> None:
        for name in names:
            self._simulation.nodes[name].clock.jump(step_ms)

    def _mistype_ttl(self) -> None:
        typo, correction = self._random.choice(TYPOS)
        self.stages.append(typo)

        async def execute(statement: str) -> None:
            await self._execute(statement)

        self._run(partial(execute, typo))
        self._restart_some()
        self._run(partial(self._work, is_ttl_wrong=True))
        self._run(partial(execute, correction))

    def _step_all_clocks(self) -> None:
        step_ms = self._random.choice(STEPS_MS)
        self.stages.append(f"all clocks step by {step_ms} ms")
        self._step(self._names, step_ms)
        self._restart_some()
        self._run(self._work)
        self._step(self._names, -step_ms)
        self._simulation.run_until(3_000)

    def _step_one_clock(self) -> None:
        if len(self._names) == 1:
            self._step_all_clocks()
            return
        name, step_ms = self._random.choice(self._names), self._random.choice(STEPS_MS)
        self.stages.append(f"the clock of {name} steps by {step_ms} ms")
        self._step([name], step_ms)
        self._restart_some()
        self._run(partial(self._require_true_time, name))
        self._run(self._work)
        self._run(partial(self._compare, name))
        self._step([name], -step_ms)

    def _outlast_grace(self) -> None:
        async def shorten() -> None:
            await self._execute("ALTER TABLE plant.meters SET PROPERTIES TTL=3d")
            await self._execute("FLUSH")
            await asyncio.sleep(GRACE_MS / 2_000)

        async def check() -> None:
            await asyncio.sleep((GRACE_MS / 2 + ADVANCE_MS) / 1000 + ERASURE_S)  # the restart loses some running time
            await self._execute("ALTER TABLE plant.meters SET PROPERTIES TTL='INF'")
            await self._execute("REFRESH MATERIALIZED VIEW plant.meters_daily")
            await self._require("SELECT time, meter, n FROM plant.meters_daily", self._daily("meters"))
            old = (WALL_START_MS - 11 * DAY_MS) * PER_MS[self._precision]
            await self._require(f"SELECT time, meter FROM plant.meters WHERE time < {old}", [])

        self._run(shorten)
        self._restart(self._names)
        self._run(check)


def run_mistakes(seed: int, precision: str = "ms") -> SwarmResult:
    """Run one seed. Raises SwarmFailure."""
    warm_up_parsers()
    with cheap_passwords(), Simulation(seed) as simulation:
        scenario = Mistakes(simulation, precision)
        try:
            scenario.run()
        except Exception as error:
            raise SwarmFailure(
                f"seed {seed}, after {'; '.join(scenario.stages)}: {type(error).__name__}: {error}\n"
                f"repeat it with: make sim MISTAKES=1 SEED={seed} PRECISION={precision}"
            ) from error
        written = sum(map(len, scenario.rows.values()))
        return SwarmResult(
            seed, len(simulation.nodes), simulation.digest(), simulation.events, simulation.now_ms,
            written, 0, 0, 0, ("mistakes",),
        )  # fmt: skip
