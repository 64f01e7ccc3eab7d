"""A node with a real catalog of views and an exact clock, but without data groups, so that idle time costs nothing."""

import asyncio
from datetime import UTC
from functools import cache
from types import SimpleNamespace
from typing import Any

from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.common.time_ranges import Intervals, unite
from iotdb_cluster.coordinator.tables.view_binding import DerivedTableBinding, bind_derived_table
from iotdb_cluster.data.changed_devices import DeviceChange
from iotdb_cluster.meta import MetaState, command_codec, commands
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.table_sql.views.analysis import RollupPlan, plan_rollup
from iotdb_cluster.table_sql.views.scopes import ViewLabels
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.layout import tag_node
from tests.coordinator.views.support import HOUR, HOURLY_QUERY, WEEK, create_meters, refreshed
from tests.simulator.world import Simulation
from tests.support.simulated_cluster import Trial
from tests.support.stub_nodes import INLINE_WORKERS, BareNode

START = 3_000 * WEEK
CLOCK_READS_MAX = 100_000  # in one test, so that a busy loop fails instead of hanging
QUERIES = {
    "hourly": HOURLY_QUERY,
    "daily": "SELECT date_bin(1d, time) AS time, max(kw) AS kw FROM hourly GROUP BY 1",
    "held": "SELECT window_start, avg(kw) AS kw FROM HOLD(DATA => meters, SIZE => 1h, MAX_AGE => 2h) GROUP BY 1",
}


@cache
def dumped_catalog() -> bytes:
    with Trial(1, nodes=1, replication=1) as trial:
        sql = create_meters(trial)
        for name, query in QUERIES.items():
            sql(f"CREATE MATERIALIZED VIEW {name} AS {query}")
            refreshed(sql, name)
        return trial.state().dump()


@cache
def analyzed(name: str = "hourly") -> tuple[DerivedTableBinding, RollupPlan, ViewLabels]:
    state = MetaState.load(dumped_catalog())
    binding = bind_derived_table(state, state.tables.get("plant", name))
    plan = plan_rollup(QUERIES[name], ParseContext(UTC), lambda *_: binding.source)
    return binding, plan, ViewLabels(binding.source, binding.table, plan.key_columns)


def hours(*numbers: int, origin: int = 0) -> Intervals:
    return unite([((origin + number * HOUR, origin + (number + 1) * HOUR - 1),) for number in numbers])


def change_of(meters: str, times: Intervals, table: Table | None = None) -> DeviceChange:
    """Return a change of the meters that are named by these letters, by default in the source."""
    path = (table or analyzed()[0].source).storage_path
    return DeviceChange.of(times, (f"{path}.{tag_node(meter)}" for meter in meters))


async def do_nothing(*_: Any) -> None:
    pass


class LoneMeta:
    """A meta replica that commits at once. It applies the `unseen` changes of other nodes only at a barrier."""

    def __init__(self) -> None:
        self.state = MetaState.load(dumped_catalog())
        self.leads = True
        self.unseen: list[changes.AnyChange] = []

    def apply(self, command: commands.Command) -> Any:
        payload = command_codec.encode(command, NO_REQUEST)
        result = self.state.apply(self.state.applied + 1, payload)
        assert result.error is None
        return result.value

    def change(self, change: changes.AnyChange) -> None:
        assert "refused" not in self.apply(commands.ChangeTables.of(change))

    async def propose(self, command: commands.Command, _: object) -> Any:
        return self.apply(command)

    async def barrier(self, _: object) -> None:
        while self.unseen:
            self.change(self.unseen.pop(0))


class LoneNode(BareNode):
    """A node whose clock begins at `START`, and advances only by sleeping."""

    partition_interval = 100 * WEEK

    def __init__(self, simulation: Simulation) -> None:
        super().__init__(SimpleNamespace(clock=self, workers=INLINE_WORKERS))
        self.simulation = simulation
        self.meta = LoneMeta()
        self._clock_reads = 0

    def monotonic_ms(self) -> int:
        self._clock_reads += 1
        assert self._clock_reads < CLOCK_READS_MAX
        return round(self.simulation.now_ms)

    def wall_ms(self) -> int:
        return START + self.monotonic_ms()

    def run(self, work: Any) -> Any:
        return self.simulation.run(work, 5 * HOUR)

    def sleep(self, duration_ms: int) -> None:
        self.run(asyncio.sleep(duration_ms / 1000))

    def table(self, name: str = "hourly") -> Table:
        return self.meta.state.tables.get("plant", name)

    def set_ttl(self, ttl_ms: int | None, table: str = "meters") -> None:
        self.meta.change(changes.SetTableTtl("plant", table=table, ttl_ms=ttl_ms))

    def freeze(self, before: int, view: str = "hourly") -> None:
        self.meta.change(changes.RecordExpiry("plant", self.table(view).id, (((), before),)))
