"""The scenario of links: an edge changes its tables while both clusters and the network between them fail.

After each round, FLUSH LINK must succeed, and the center must agree with the models.
"""

from __future__ import annotations

import asyncio
import random
import sys
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, Final
from unittest.mock import patch

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.common.time_units import HOUR_MS
from iotdb_cluster.coordinator.links import reconnection
from iotdb_cluster.coordinator.links.linked_table import tracked_table
from iotdb_cluster.dialects.write_outcomes import WriteOutcome
from iotdb_cluster.meta.links import linked_tables
from iotdb_cluster.simulation.file_loss import DiskImage
from iotdb_cluster.simulation.links.clusters import SimulatedCluster, until
from iotdb_cluster.simulation.links.model import EdgeTable
from iotdb_cluster.simulation.links.wan import Fate, SimulatedWan
from iotdb_cluster.simulation.links.workload import CENTER_DEVICE, MAIN_TABLE, TREE_VIEW, LinkWorkload
from iotdb_cluster.simulation.nodes import warm_up_parsers
from iotdb_cluster.simulation.swarm import SwarmFailure, SwarmResult, cheap_passwords
from iotdb_cluster.simulation.world import WALL_START_MS, Simulation

ROUNDS: Final = 3
STEPS: Final = 14  # per round
EVENT_SHARE: Final = 0.65  # of the rounds, for each of the rarer events
LIMIT_MS: Final = 1_200_000  # less than half an hour, in which no row reaches its TTL by itself
FLUSH_ATTEMPTS: Final = 30
ERASURE_S: Final = 6  # a round of expiry
PAUSES_S: Final = (0, 0, 0.01, 0.1, 0.4, 1.2)
SIZES: Final = (*[(1, 1)] * 9, (2, 1), (3, 1), (1, 3))  # of the edge and the center
FEW_DELETES: Final = 3  # per day; the center holds any more
SITE: Final = "north"
PASSWORD: Final = "PASSWORD 'secret-123456'"
_OTHER_ROWS: Final = [(WALL_START_MS - age * HOUR_MS, "a", age) for age in (3, 1, -2)]  # of the site `south`


@dataclass(slots=True)
class _Copy:
    """A cluster's disks or else its backup, with the edge's tables and the last connection number at that time."""

    cluster: SimulatedCluster
    images: dict[str, DiskImage]
    backup: DiskImage
    tables: dict[str, EdgeTable]
    connection: int


class LinkScenario:
    """One run of the scenario. The seed decides the sizes of the clusters, and everything that happens to them."""

    def __init__(self, simulation: Simulation) -> None:
        rng = self._random = random.Random(f"links:{simulation.seed}")
        self._simulation = simulation
        edge_size, center_size = rng.choice(SIZES)
        self._precision = rng.choice(("ms", "ms", "us", "ns"))
        self.edge = SimulatedCluster(simulation, 1, edge_size, "plant", partition_interval_ms=HOUR_MS)
        self.center = SimulatedCluster(
            simulation, 51, center_size, "fleet", partition_interval_ms=3 * HOUR_MS, timestamp_precision=self._precision
        )
        self._wan = SimulatedWan(self.center)
        self._wan.round_trip_ms = rng.choice((2, 20, 200))
        self._wan.fate_of = lambda _: self._fates.pop() if self._fates else Fate.DELIVERED
        self.edge.open_channel = self._wan.open_channel
        self._now_ms = simulation.world("scenario").clock.wall_ms
        self.workload = LinkWorkload(self.edge, rng, self._now_ms)
        self._has_view = rng.random() < 0.3
        self._moves_slots = rng.random() < 0.5
        self._loses_data = rng.random() < 0.7
        self._fates: list[Fate] = []  # of the next requests, the last one first
        self._faults: list[asyncio.Task[None]] = []
        self._move: asyncio.Task[None] | None = None
        self._copies: list[_Copy] = []
        self._loaded_view_rows: list[tuple[int, str, int]] = []  # those that only the center has
        self.crashes = 0

    async def _at_edge(self, statement: str) -> None:
        await self.workload.execute(self.edge, statement)

    async def run(self) -> None:
        await self._set_up()
        for _ in range(ROUNDS):
            events = [self._take_copy, self._lose_data, self._expire, self._move_slots]
            schedule = dict(zip(self._random.sample(range(STEPS), len(events)), events, strict=True))
            for step in range(STEPS):
                if step in schedule and self._random.random() < EVENT_SHARE:
                    await schedule[step]()
                await self._step()
                await asyncio.sleep(self._random.choice(PAUSES_S))
            await self._check()
        await self._finish()

    async def _step(self) -> None:
        workload = self.workload
        changes: dict[Callable[[], Awaitable[None]], int] = {
            workload.insert: 8,
            workload.update: 4,
            workload.delete: 4,
            workload.alter: 2,
            partial(workload.load_at_center, self.center, SITE, PER_MS[self._precision]): 3,
            self._create_or_drop: 1,
        }
        if self._random.random() < 0.3:
            fault = self._random.choice((self._crash, self._cut, self._disturb_requests, self._deliver_late))
            self._faults.append(self._spawn(fault))
        await self._random.choices(list(changes), list(changes.values()))[0]()

    def _spawn(self, work: Callable[..., Coroutine[Any, Any, None]], *args: float) -> asyncio.Task[None]:
        self.workload.note(work.__name__.lstrip("_"))
        return self._simulation.spawn(work(*args))

    # --- set-up -------------------------------------------------------------------------------------------------------

    async def _set_up(self) -> None:
        await self.center.until_serving()
        other_rows = [(time * PER_MS[self._precision], "south", *rest) for time, *rest in _OTHER_ROWS]
        limit = self._random.choice((FEW_DELETES, 999))
        for statement in (
            f"CREATE USER gateway {PASSWORD.removeprefix('PASSWORD ')}",
            f"CREATE SITE {SITE} USER gateway INTO DATABASE fleet WITH (deletes_per_day={limit})",
            f"CREATE TABLE {MAIN_TABLE} (site TAG, meter TAG, kw INT32)",
            f"INSERT INTO {MAIN_TABLE} (time, site, meter, kw) VALUES {', '.join(map(repr, other_rows))}",
        ):
            await self.workload.execute(self.center, statement)
        await self.edge.until_serving()
        await self._set_up_edge(history=3)
        if self._has_view:
            query = f"SELECT date_bin(1h, time) AS time, meter, count(*) AS n FROM {MAIN_TABLE} GROUP BY 1, 2"
            await self._at_edge(f"CREATE MATERIALIZED VIEW hourly AS {query}")

    async def _set_up_edge(self, history: int) -> None:
        await self._at_edge("CREATE DATABASE plant")
        for table in (MAIN_TABLE, TREE_VIEW):
            await self.workload.create(table)
            for _ in range(history):
                await self.workload.insert(table)
        await self._at_edge(f"CREATE LINK up FOR DATABASE plant TO 'https://center.test' USER gateway {PASSWORD}")

    async def _create_or_drop(self) -> None:
        await self.workload.create_or_drop()
        if any(model.has_lost for model in self.workload.models.values()):
            await until(self._is_tracked)

    def _is_tracked(self) -> bool:
        """Return whether all tables have current trackers. Earlier writes overwrite nothing before a horizon."""
        if self.edge.meta_leader is None:
            return False
        state = self.edge.state
        link = state.links.named("up")
        machines = [item for name in self.edge.serving() for item in self.edge.nodes[name].context.machines.items()]
        tracked = {(group, item.source) for group, machine in machines for item in machine.data.links.trackers.values()}
        tables = linked_tables(state.tables, link)
        return all(
            (group.id, tracked_table(state, link, table)) in tracked for group in state.groups for table in tables
        )

    # --- faults that end by themselves --------------------------------------------------------------------------------

    async def _crash(self) -> None:
        cluster = self._random.choice((self.edge, self.center))
        await asyncio.sleep(self._random.uniform(0, self._random.choice((0.03, 1.2))))
        name = self._random.choice([cluster.meta_leader or cluster.members[0], *cluster.members])
        if name in cluster.serving():
            self.crashes += 1
            self.workload.note(name, "crashes")
            cluster.crash(name, power_cut=self._random.random() < 0.7)
            await asyncio.sleep(self._random.uniform(0.1, 2))
            if name in cluster.members:
                cluster.start(name)

    async def _cut(self, duration_s: float | None = None) -> None:
        self._wan.is_cut = True
        await asyncio.sleep(duration_s or self._random.uniform(0.5, 5))
        self._wan.is_cut = False

    async def _disturb_requests(self) -> None:
        for _ in range(self._random.randint(1, 2)):
            self._fates += [self._random.choice(list(Fate)), *[Fate.DELIVERED] * self._random.randrange(6)]
        self._fates.append(self._random.choice((Fate.HELD, Fate.DELIVERED)))

    async def _deliver_late(self) -> None:
        await asyncio.sleep(self._random.uniform(0, 2))
        await self._wan.deliver_held()

    async def _until_calm(self) -> None:
        await asyncio.gather(*self._faults, *filter(None, [self._move]))
        self._faults.clear()
        await self.edge.until_serving()
        await self.center.until_serving()

    # --- rarer events -------------------------------------------------------------------------------------------------

    async def _expire(self) -> None:
        """Let rows expire, usually before the link can send them, and then delete others."""
        if self._random.random() < 0.7:
            self._faults.append(self._spawn(self._cut, ERASURE_S + 1))
        await self.workload.shorten_ttl()
        await asyncio.sleep(ERASURE_S)
        await self.workload.delete()

    async def _move_slots(self) -> None:
        cluster = self._random.choice((self.edge, self.edge, self.center))
        if self._moves_slots and self._move is None and len(cluster.initial_members) == 1:
            self._move = self._spawn(cluster.shrink if len(cluster.members) > 1 else cluster.grow)

    def _connection_numbers(self) -> list[int]:
        connections = self.edge.state.links.named("up").accepted, self.center.state.sites.named(SITE).connection
        return [connection.number if connection else 0 for connection in connections]

    async def _take_copy(self) -> None:
        if not self._loses_data:
            return
        await self._until_calm()
        cluster = self._random.choice((self.edge, self.center))
        images = cluster.images() if self._random.random() < 0.5 else {}
        self.workload.note("copies" if images else "backs up", cluster.database)
        number = max(self._connection_numbers())
        tables = {name: deepcopy(model.edge) for name, model in self.workload.models.items()}
        self._copies.append(_Copy(cluster, images, {} if images else await cluster.back_up(), tables, number))

    async def _lose_data(self) -> None:
        """Roll back or restore either cluster, or replace the edge with an empty one."""
        if not self._loses_data or not (self._copies or self._random.random() < 0.3):
            return
        await self._until_calm()
        copy = self._random.choice(self._copies) if self._copies and self._random.random() < 0.9 else None
        while copy is not None and copy.images and min(self._connection_numbers()) < copy.connection + 2:
            await self._reconnect()  # only that makes a rollback noticeable
        kind = "replaces" if copy is None else "rolls back" if copy.images else "restores"
        self.workload.note(kind, (copy.cluster if copy else self.edge).database)
        self._has_view = False
        self.workload.sent_fields.clear()  # an earlier state of the edge may not have recorded their names
        for name, model in self.workload.models.items():
            if copy is not None and copy.cluster is self.center:
                model.roll_back_center()
            else:
                model.break_edge(copy.tables[name] if copy else EdgeTable(), self._now_ms())
        if copy is None:
            await self.edge.wipe()
            await self._set_up_edge(history=0)
        else:
            await (copy.cluster.roll_back(copy.images) if copy.images else copy.cluster.restore(copy.backup))
        if copy is not None and copy.cluster is self.edge:
            await self._resume(copy)
        await until(self._is_tracked)

    async def _reconnect(self) -> None:
        earlier = max(self._connection_numbers())
        await self._at_edge("ALTER LINK up PAUSE")
        await asyncio.sleep(1)
        await self._at_edge("ALTER LINK up RESUME")
        await until(lambda: min(self._connection_numbers()) > earlier)

    async def _resume(self, copy: _Copy) -> None:
        """Do what an operator has to do after the edge was restored or rolled back."""
        if copy.images:
            await until(
                lambda: self.edge.state.links.named("up").pause or min(self._connection_numbers()) > copy.connection + 1
            )
        else:
            await self._at_edge(f"ALTER LINK up {PASSWORD}")
        await self._at_edge("ALTER LINK up RESUME")

    # --- checks -------------------------------------------------------------------------------------------------------

    async def _until_done(self, statement: str) -> list[dict[str, Any]]:
        """Repeat a FLUSH or VERIFY LINK until it succeeds, and accept the deletes that the center holds."""
        self.workload.note(statement)
        for _ in range(FLUSH_ATTEMPTS):
            try:
                return await self.edge.execute(statement)
            except CallerError as error:
                failure = error.message
            if "holds the deletion" in failure:
                with suppress(CallerError):  # a repetition finds nothing to accept
                    await self.center.execute(f"ALTER SITE {SITE} ACCEPT DELETES")
            await asyncio.sleep(1)
        raise AssertionError(f"{statement} keeps failing: {failure}")

    async def _check(self) -> None:
        has_moved = self._move is not None
        if self._has_view:
            await self._at_edge("REFRESH MATERIALIZED VIEW hourly")
        await self._until_done("FLUSH LINK up")
        await self._compare()
        if self._has_view and not self._loaded_view_rows:
            await self._load_view_rows()
        if not has_moved:  # a move can bring back ranges that its source has released
            for model in self.workload.models.values():
                model.release_ranges()
        if self._move is not None and self._move.done():
            self._move = None

    async def _load_view_rows(self) -> None:
        self._loaded_view_rows = [(time - time % HOUR_MS, CENTER_DEVICE, 1) for time, _, _ in _OTHER_ROWS]
        rows = [(time * PER_MS[self._precision], SITE, *rest) for time, *rest in self._loaded_view_rows]
        await self.workload.execute(self.center, f"INSERT INTO hourly VALUES {', '.join(map(repr, rows))}")

    async def _compare(self) -> None:
        factor = PER_MS[self._precision]
        await until(self.center.serving)
        site = self.center.state.sites.named(SITE)
        # A break also protects the future rows whose deletion is held.
        tables = site.tables if site.deletes_per_day == FEW_DELETES else ()
        await self.workload.check(self.center, SITE, factor, {item.name: -(-item.horizon // factor) for item in tables})

        async def select(cluster: SimulatedCluster, query: str, unit: int) -> list[tuple[Any, ...]]:
            records = await self.workload.execute(cluster, f"SELECT time, meter, {query} ORDER BY 1, 2")
            return [(record["time"] // unit, *islice(record.values(), 1, None)) for record in records]

        if (rows := await select(self.center, f"kw FROM {MAIN_TABLE} WHERE site <> '{SITE}'", factor)) != _OTHER_ROWS:
            raise AssertionError(f"the rows of another site have become {rows}")
        if self._has_view:
            rows, copied = (
                await select(self.edge, "n FROM hourly", 1),
                await select(self.center, "n FROM hourly", factor),
            )
            if sorted(rows + self._loaded_view_rows) != copied:
                raise AssertionError(f"the center has {copied} of a materialized view with {rows}")

    async def _finish(self) -> None:
        """Check that neither late requests nor a verification change anything, and that a drop leaves no tracker."""
        await self._until_calm()
        await self._wan.deliver_held()
        await self._compare()
        results = await self._until_done("VERIFY LINK up")
        if any(result["repaired"] or result["error"] for result in results) or self.edge.state.links.named("up").gaps:
            raise AssertionError(f"the link has gaps, or its verification has found {results}")
        await self._compare()
        await self._at_edge("DROP LINK up")
        nodes = [self.edge.nodes[name].context for name in self.edge.members]
        await until(lambda: not any(item.data.links.trackers for node in nodes for item in node.machines.values()))


def run_links(seed: int) -> SwarmResult:
    """Run one seed. Raises SwarmFailure."""
    warm_up_parsers()
    with cheap_passwords(), Simulation(seed) as simulation:
        scenario = LinkScenario(simulation)

        async def fail(bug: BaseException | None) -> None:
            raise AssertionError(f"the sender has failed with {bug!r}") from bug

        def report_bug(*_: object) -> None:
            simulation.spawn(fail(sys.exception()))

        try:
            with patch.object(reconnection.logger, "exception", report_bug):  # a sender only logs its bugs
                simulation.run(scenario.run(), LIMIT_MS)
        except Exception as error:
            steps = "\n".join(scenario.workload.steps)
            raise SwarmFailure(
                f"seed {seed}: {type(error).__name__}: {error}\n{steps}\n"
                f"repeat it with: make sim-links SEEDS=1 START={seed}"
            ) from error
        outcomes = scenario.workload.outcomes
        return SwarmResult(
            seed, len(simulation.nodes), simulation.digest(), simulation.events, simulation.now_ms,
            outcomes[WriteOutcome.STORED], outcomes[WriteOutcome.UNKNOWN], outcomes[WriteOutcome.RETRYABLE],
            scenario.crashes, ("links",),
        )  # fmt: skip
