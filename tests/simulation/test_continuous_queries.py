"""Continuous queries in a simulated cluster: failover, failing windows and the 0.13 syntax."""

import asyncio

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.precision import PER_MS
from tests.simulator.client import SimulatedClient
from tests.simulator.nodes import (
    CLIENT_PORT,
    NAMES,
    SERVES_AGAIN_MS,
    node_main,
    node_settings,
    until_serving,
)
from tests.simulator.world import Simulation

DURATION_S = 60
POINTS_PER_S = 4  # source points per second
CREATE = "CREATE CQ c BEGIN SELECT count(v), sum(v) INTO root.out.d(n, s) FROM root.src.d GROUP BY(1s) END"


async def fill(client: SimulatedClient, start: int, second: int) -> None:
    """Insert source points with future timestamps, so that no window depends on when it is computed."""
    for index in range(DURATION_S):
        step = second // POINTS_PER_S
        rows = ", ".join(f"({start + index * second + part * step}, {index + part}.5)" for part in range(POINTS_PER_S))
        await client.execute(f"INSERT INTO root.src.d(time, v) VALUES {rows}")


async def rows_of(client: SimulatedClient, sql: str) -> list[tuple[int, float, float]]:
    return [(time, float(count or 0), float(total or 0)) for time, (count, total) in await client.query(sql)]


async def until_written(client: SimulatedClient, timestamp: int) -> list[tuple[int, float, float]]:
    """Wait until the continuous query has written a row at or after `timestamp`, and return all its rows."""
    while True:
        try:
            rows = await rows_of(client, "SELECT n, s FROM root.out.d")
            if rows and rows[-1][0] >= timestamp:
                return rows
        except CallerError:
            pass
        await asyncio.sleep(0.2)


def median_s(simulation: Simulation) -> int:
    """Return the median of the nodes' wall clocks, in whole seconds."""
    return sorted(node.clock.wall_ms() for node in simulation.nodes.values())[1] // 1_000


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "precision", "skew_ms"), [(1, "ms", 100.0), (3, "us", 60_000.0)])
def test_continuous_query_writes_every_window_despite_leader_crashes(seed: int, precision: str, skew_ms: float) -> None:
    second = 1_000 * PER_MS[precision]
    with Simulation(seed, skew_ms=skew_ms) as simulation:
        for name in NAMES:
            simulation.add_node(name, node_main(node_settings(name, timestamp_precision=precision)))
        world = simulation.world("client")
        simulation.run(until_serving(world), SERVES_AGAIN_MS)
        client = SimulatedClient(world, NAMES[0], CLIENT_PORT, version="V_1_0")
        start = (median_s(simulation) - 2) * second
        simulation.run(fill(client, start, second))
        simulation.run(client.execute(CREATE))
        for index, name in enumerate(NAMES * 2):  # every second round crashes a majority for several windows
            victims = [name, NAMES[(index + 1) % 3]] if index % 2 else [name]
            simulation.run_until(2_500 + 130 * index)
            for victim in victims:
                simulation.crash(victim)
            simulation.run_until(3_500 if index % 2 else 1_500)
            for victim in victims:
                simulation.restart(victim)
        simulation.run(until_serving(world), SERVES_AGAIN_MS)
        written = simulation.run(until_written(client, median_s(simulation) * second))
        first, last = written[0][0], written[-1][0]
        assert last - first >= 20 * second
        assert last <= median_s(simulation) * second  # even if a leader's clock is ahead
        query = f"SELECT count(v), sum(v) FROM root.src.d GROUP BY([{first}, {last + second}), 1s)"
        assert written == simulation.run(rows_of(client, query))


@pytest.mark.slow
def test_continuous_query_with_discard_policy_skips_windows_that_keep_failing(monkeypatch: pytest.MonkeyPatch) -> None:
    """A continuous query with the DISCARD policy skips windows that keep failing.

    Windows have no result until the query's owner is granted the privilege to write.
    """
    monkeypatch.setattr("iotdb_cluster.coordinator.jobs.continuous.CONTINUOUS_QUERIES_MAX", 1)
    with Simulation(7) as simulation:
        for name in NAMES:
            simulation.add_node(name, node_main(node_settings(name)))
        world = simulation.world("client")
        simulation.run(until_serving(world), SERVES_AGAIN_MS)
        root = SimulatedClient(world, NAMES[0], CLIENT_PORT, version="V_1_0")
        user = SimulatedClient(world, NAMES[1], CLIENT_PORT, version="V_1_0", user="anna", password="secret12")
        start = (median_s(simulation) - 2) * 1_000
        simulation.run(fill(root, start, 1_000))
        for sql in ("CREATE USER anna 'secret12'", "GRANT USE_CQ ON root.** TO USER anna"):
            simulation.run(root.execute(sql))
        simulation.run(user.execute(CREATE.replace("CQ c", "CQ c TIMEOUT POLICY DISCARD")))
        with pytest.raises(CallerError, match="drop some"):
            simulation.run(root.execute(CREATE.replace("CQ c", "CQ d")))
        simulation.run_until(12_000)
        assert simulation.run(root.query("SELECT n FROM root.out.d")) == []
        simulation.run(root.execute("GRANT READ, WRITE, MANAGE_DATABASE ON root.** TO USER anna"))
        allowed = median_s(simulation) * 1_000
        rows = simulation.run(until_written(root, allowed + 3_000))
        assert start + 10_000 < rows[0][0] <= allowed + 6_000


def test_continuous_queries_in_0_13_syntax_run_and_are_listed() -> None:
    with Simulation(5) as simulation:
        simulation.add_node(NAMES[0], node_main(node_settings(NAMES[0], NAMES[:1], replication=1)))
        world = simulation.world("client")
        simulation.run(until_serving(world, NAMES[:1]), SERVES_AGAIN_MS)
        client = SimulatedClient(world, NAMES[0], CLIENT_PORT, version="V_0_13")
        start = simulation.nodes[NAMES[0]].clock.wall_ms() // 1_000 * 1_000
        simulation.run(
            client.execute(f"INSERT INTO root.src.d(time, v) VALUES ({start + 2_000}, 1), ({start + 2_001}, 7)")
        )
        for name, target in (("a", "top"), ("b", "root.out.${2}.top")):
            select = f"SELECT max_value(v) INTO {target} FROM root.src.* GROUP BY time(1s)"
            simulation.run(client.execute(f"CREATE CQ {name} BEGIN {select} END"))
        simulation.run_until(6_000)
        for device in ("root.src.d", "root.out.d"):
            assert simulation.run(client.points(f"{device}.top")) == {start + 2_000: 7.0}
        shown = b"select max_value(v) from root.src.* group by ([now() - 1s, now()), 1s)"
        assert [list(row)[-2:] for _, row in simulation.run(client.query("SHOW CQS"))] == [
            [shown, b"root.${1}.${2}.top"],
            [shown, b"root.out.${2}.top"],
        ]
