"""Clients of the healthy nodes keep their latency while one node is sick, and operators are told which it is."""

from __future__ import annotations

import asyncio
import statistics
from collections.abc import Callable
from itertools import permutations
from typing import Any

import pytest

from tests.simulator.nodes import node_address, node_name
from tests.support.doctor import findings
from tests.support.simulated_cluster import Trial

pytestmark = pytest.mark.slow

DATABASES = [f"root.db{number}" for number in range(6)]
TIMEOUT_MS = 30_000
RECOVERY_MS = 20_000
PAUSE_MS = 1_000


class Observed(Trial):
    """A cluster in which the headers lead, with some databases in every data group."""

    def __init__(self, seed: int, nodes: int = 3, timeout_ms: int = TIMEOUT_MS, **changes: Any) -> None:
        self.timeout_ms = timeout_ms
        timeouts = {"write_timeout_ms": timeout_ms, "read_timeout_ms": timeout_ms}
        super().__init__(seed, nodes, partition_interval_ms=10**9, **timeouts, **changes)
        self.count = 0
        self.latencies_ms(self.numbers, 1)
        self.until(self.is_balanced)
        self.until(lambda: sum(map(len, self.terms().values())) == nodes + 1)  # the former leaders have heard of it

    def is_balanced(self) -> bool:
        return all(self.leader(number) == number for number in self.numbers)

    def latencies_ms(self, through: list[int], duration_ms: float) -> list[float]:
        """Write to all databases and read from one through each node, repeatedly. No request may fail."""
        latencies_ms = []
        end_ms = self.simulation.now_ms + duration_ms

        async def use(number: int) -> None:
            writers = {database: self.client(number, self.timeout_ms) for database in DATABASES}
            while self.simulation.now_ms < end_ms:
                self.count += 1
                time, began_ms = self.count, self.simulation.now_ms
                await asyncio.gather(
                    *(self.written.insert(client, f"{name}.d.s", time, 1.5) for name, client in writers.items())
                )
                name = self.random.choice(DATABASES)
                assert time in await writers[name].points(f"{name}.d.s")
                latencies_ms.append(self.simulation.now_ms - began_ms)
                await asyncio.sleep(PAUSE_MS / 1000)
            for client in writers.values():
                client.disconnect()

        async def use_all() -> None:
            await asyncio.gather(*map(use, through))

        self.run(use_all(), duration_ms + 2 * self.timeout_ms)
        return latencies_ms

    def delay(self, round_trip_ms: float, is_affected: Callable[[int, int], bool]) -> None:
        for source, target in permutations(self.numbers, 2):
            if is_affected(source, target):
                self.simulation.network.slow_link(node_name(source), node_name(target), (round_trip_ms / 2,) * 2)

    def throttle(self, number: int, period_ms: float) -> asyncio.Task[None]:
        """Let a node run for a tenth of each period."""

        async def repeat() -> None:
            while True:
                self.simulation.pause(node_name(number))
                try:
                    await asyncio.sleep(0.9 * period_ms / 1000)
                finally:
                    self.simulation.resume(node_name(number))
                await asyncio.sleep(0.1 * period_ms / 1000)

        return self.simulation.spawn(repeat())

    def terms(self) -> dict[int, list[tuple[int, int]]]:
        return {number: sorted(node.leading()) for number, node in self.nodes.items()}

    def doctor(self, through: int) -> list[str]:
        reports = findings(self.send_command(through, "checkup"), self.send_command(through, "groups"))
        return [f"{finding.node} {finding.what}" for finding in reports if finding.wrong]

    def sick_labels(self, through: int) -> list[tuple[str, ...]]:
        collected: list[Any] = []
        self.simulation.run_as(node_name(through), lambda: collected.extend(self.nodes[through].metrics()))
        return [tuple(labels) for metric in collected if metric.name == "sick" for labels, _ in metric.samples]


def address(number: int) -> str:
    return node_address(node_name(number)).text


SICKNESSES: dict[str, tuple[Callable[[Observed, int], object], str, str]] = {
    "slow disk": (lambda trial, sick: trial.simulation.set_pace(node_name(sick), (110, 130)), "disk", "hung disk"),
    "hung disk": (lambda trial, sick: trial.simulation.set_pace(node_name(sick), (1e6, 1e6)), "disk", "hung disk"),
    "cpu": (lambda trial, sick: trial.throttle(sick, 400), "cpu", "short of CPU"),
    "delay": (lambda trial, sick: trial.delay(320, lambda *ends: sick in ends), "network", "slow links"),
}


@pytest.mark.parametrize(
    ("sickness", "nodes"), [("slow disk", 3), ("hung disk", 3), ("cpu", 3), ("delay", 3), ("hung disk", 5)]
)
def test_leadership_leaves_a_sick_node_and_stays_away(sickness: str, nodes: int) -> None:
    begin, cause, description = SICKNESSES[sickness]
    with Observed(len(sickness), nodes) as trial:
        sick = trial.leader(0)
        healthy = [number for number in trial.numbers if number != sick]
        usual_ms = statistics.median(trial.latencies_ms(healthy, 4_000))
        begin(trial, sick)
        assert max(trial.latencies_ms(healthy, RECOVERY_MS / 2)) < 8_000
        terms = trial.terms()
        assert not terms[sick]
        assert statistics.median(trial.latencies_ms(healthy, 15_000)) < 2 * usual_ms
        assert trial.terms() == terms
        (warning,) = (text for text in trial.send_command(healthy[0], "status")["warnings"] if "majority" in text)
        assert warning.startswith(address(sick))
        assert description in warning
        assert any(text.startswith(address(sick)) and description in text for text in trial.doctor(healthy[0]))
        assert trial.sick_labels(healthy[0]) == [(str(sick), cause, "")]


@pytest.mark.parametrize(("nodes", "replication"), [(3, 3), (5, 3), (3, 1)])
def test_both_ends_of_a_broken_link_serve_clients(nodes: int, replication: int) -> None:
    """A third node leads the groups of the two ends, or relays their calls if it has no replica."""
    with Observed(nodes, nodes, replication=replication) as trial:
        source = trial.leader(0)
        target = source % nodes + 1
        usual_ms = statistics.median(trial.latencies_ms(trial.numbers, 4_000))
        trial.simulation.network.block(node_name(source), node_name(target))
        assert max(trial.latencies_ms(trial.numbers, RECOVERY_MS / 2)) < 12_000
        assert statistics.median(trial.latencies_ms([source, target], 5_000)) < 2 * usual_ms
        low, high = sorted((source, target))
        problems = trial.doctor(source)
        assert f"{address(low)} has a broken link to {address(high)}" in problems
        assert not any("no leader" in text or "not respond" in text for text in problems)
        assert {state for _, state in trial.send_command(target, "status")["nodes"]} == {"on"}
        assert trial.sick_labels(source) == [(str(low), "link", str(high))]
        trial.simulation.network.heal()
        trial.simulation.run_until(3_000)
        trial.verify()


def test_calls_are_relayed_over_long_round_trips() -> None:
    """A relayed call and its liveness probe each take two round trips, which the caller must wait for."""
    with Observed(3, 5) as trial:
        trial.simulation.network.round_trip_ms = 400
        for number in (2, 3, 4):
            trial.simulation.network.block(node_name(number), node_name(1))
        trial.simulation.run_until(RECOVERY_MS)
        assert max(trial.latencies_ms([1], 5_000)) < 12_000


def test_leadership_leaves_a_node_whose_data_disk_hangs_although_its_log_works() -> None:
    with Observed(4, memtable_flush_bytes=1) as trial:
        syncs = trial.simulation.nodes["node1"].syncs
        syncs.directories = "data"
        syncs.stall()
        trial.latencies_ms([2], 25_000)
        assert not trial.nodes[1].leading()
        assert trial.sick_labels(2) == [("1", "disk", "")]
        for through in (2, 1):
            problems = trial.doctor(through)
            assert any(text.startswith(f"{address(1)} a small synced write takes") for text in problems)
            assert not any("does not respond" in text for text in problems)


def test_leadership_returns_later_after_each_relapse() -> None:
    with Observed(1) as trial:
        absences_ms = []
        for _ in range(2):
            trial.simulation.set_pace(node_name(1), (300, 300))
            trial.latencies_ms([2], 7_000)
            assert trial.leader(1) != 1
            trial.simulation.set_pace(node_name(1), None)
            recovered_ms = trial.simulation.now_ms
            trial.until(lambda: trial.leader(1) == 1, 120_000)  # without writes, so the node must test its disk
            absences_ms.append(trial.simulation.now_ms - recovered_ms)
            assert not trial.sick_labels(2)
        assert 30_000 < absences_ms[0] < 45_000
        assert 60_000 < absences_ms[1] < 75_000


def test_leadership_does_not_circle_in_a_cluster_that_overloads_any_leader() -> None:
    with Observed(6, election_timeout_ms=2_000) as trial:  # so that only transfers change the leader
        throttles: dict[int, asyncio.Task[None]] = {}
        leaders = [trial.leader(0)]
        for _ in range(56):  # ends before the first probation does
            leader = next((number for number, led in trial.terms().items() if 0 in dict(led)), 0)
            if leader not in throttles:
                while throttles:
                    throttles.popitem()[1].cancel()
                if leader:
                    throttles[leader] = trial.throttle(leader, 430)
            if leader not in (0, leaders[-1]):
                leaders.append(leader)
            trial.simulation.run_until(500)
        assert sorted(leaders) == [1, 2, 3]


def test_a_leader_that_is_late_because_of_its_own_work_keeps_its_groups_until_it_crashes() -> None:
    with Observed(3) as trial:
        busy = trial.leader(0)
        world = trial.nodes[busy].context.world
        object.__setattr__(world, "cpu_seconds", lambda: world.clock.monotonic_ms() / 1000)
        terms = trial.terms()
        for period_ms in (400, 1_500):  # the second stalls for longer than any election timeout
            throttle = trial.throttle(busy, period_ms)
            trial.simulation.run_until(8_000)
            throttle.cancel()
            trial.simulation.run_until(50)
        assert trial.terms() == terms
        assert trial.sick_labels(busy % 3 + 1)
        trial.crash(busy, power_cut=False)
        trial.simulation.network.drop_connections(node_name(busy))  # at once, as a kernel does
        trial.until(lambda: any(0 in dict(node.leading()) for node in trial.running().values()), 500)


def test_a_fault_that_comes_and_goes_is_also_reported_between_its_episodes() -> None:
    def warnings() -> list[str]:
        return [text for text in trial.send_command(2, "status")["warnings"] if text.startswith(address(1))]

    with Observed(1) as trial:
        for _ in range(3):
            assert not warnings()
            trial.simulation.set_pace(node_name(1), (300, 300))
            trial.latencies_ms([2], 6_000)
            trial.simulation.set_pace(node_name(1), None)
            trial.latencies_ms([2], 7_000)
            assert not trial.sick_labels(2)
        (warning,) = warnings()
        assert "slower than the others 3 times (last cause was disk)" in warning
        trial.until(lambda: trial.leader(1) == 1, 120_000)
        assert not warnings()


@pytest.mark.parametrize(("nodes", "round_trip_ms", "sync_ms"), [(5, 400, 0), (3, 160, 0), (3, 0, 1_500)])
def test_a_cluster_that_is_slow_everywhere_works_and_keeps_its_leaders(
    nodes: int, round_trip_ms: float, sync_ms: float
) -> None:
    # A failover waits for up to two election timeouts of four syncs each, and then for the votes and two entries.
    with Observed(2, nodes, max(TIMEOUT_MS, int(24 * sync_ms))) as trial:
        terms = trial.terms()
        trial.simulation.network.round_trip_ms = round_trip_ms
        for number in trial.numbers if sync_ms else ():
            trial.simulation.set_pace(node_name(number), (0.7 * sync_ms, 1.3 * sync_ms))
        assert max(trial.latencies_ms(trial.numbers, 15_000)) < TIMEOUT_MS
        trial.simulation.run_until(5_000)
        assert trial.terms() == terms
        assert not trial.sick_labels(1)
        if round_trip_ms:
            assert any("a round trip between the nodes takes" in text for text in trial.doctor(1))
            assert not any(trial.run(node.unready_reason()) for node in trial.nodes.values())
        victim = trial.leader(0)
        trial.simulation.pause(node_name(victim))
        trial.latencies_ms([number for number in trial.numbers if number != victim], 1)


def test_expired_points_are_erased_over_a_slow_network(caplog: pytest.LogCaptureFixture) -> None:
    """With five nodes, a barrier on a follower of the meta group takes two round trips."""
    caplog.set_level("INFO", "iotdb_cluster.cluster.maintenance.expiry")
    with Observed(5, 5, ttl_grace_ms=0) as trial:
        trial.execute("FLUSH")
        trial.simulation.network.round_trip_ms = 400
        for name in DATABASES:
            trial.execute(f"SET TTL TO {name} 1000")
        trial.until(lambda: all(f"deleted expired points of {name}" in caplog.text for name in DATABASES), 20_000)


def test_nodes_start_join_and_move_slots_over_a_slow_network() -> None:
    with Observed(3) as trial:
        trial.simulation.network.round_trip_ms = 400
        trial.restart_all()
        trial.add(4)
        trial.numbers.append(4)
        trial.until_serving()
        trial.until(lambda: trial.state().change is None and trial.state().table.counts().get(4, 0) > 0, 240_000)
        trial.latencies_ms(trial.numbers, 1)
        trial.verify()
