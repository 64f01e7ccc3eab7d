"""Admission control: inserts wait while memory is full, and are rejected at once when disks are full."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from iotdb_cluster.cluster.config import NodeAddress, NodeMemory, Settings
from iotdb_cluster.cluster.replicas.admission import WAIT_MS_MAX, AdmissionControl, DiskSpace
from iotdb_cluster.cluster.transport.calls import Deadline
from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.request_ids import NO_REQUEST, RequestId
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.data.entries import EntryHeader, OpenShard, encode, encode_insert
from tests.simulator.world import Simulation

INSERT = encode_insert(
    EntryHeader(RequestId(1, 1, 1, 1), 1),
    [
        Tablet(
            "root.a.b",
            shape_of(("s",), (DataType.INT64,)),
            Column.of(DataType.INT64, [1]).values,
            [Column.of(DataType.INT64, [2])],
        )
    ],
)
OTHER = encode(EntryHeader(NO_REQUEST, 1), OpenShard(0, 0))


ME = 1


class Fixture:
    """Admission control on node 1, which leads a group on nodes 1 to 3. `free` gives each node's free disk bytes."""

    def __init__(self, simulation: Simulation, **free: int) -> None:
        self.world = simulation.world("guard")
        settings = Settings(
            NodeAddress("h", 1, 2, 3),
            (),
            "/data",
            memtable_bytes_max=1_000_000,
            disk_free_min_bytes=MIB,
            uncommitted_entries_max=5,
        )
        self.used = 0
        self.free = {int(node[1:]): size for node, size in free.items()}
        self.raw = SimpleNamespace(last_index=10, commit=10)
        self.group = SimpleNamespace(id=7, leads=True, voter_nodes=lambda: [1, 2, 3], raw=self.raw)
        memtables = NodeMemory(settings).memtables
        memtables.measure = lambda: self.used
        self.guard = AdmissionControl(settings, memtables, ME, self.free_bytes)

    def free_bytes(self, node: int) -> int | None:
        return self.free.get(node)

    def run(self, simulation: Simulation, payload: bytes) -> float:
        """Admit a payload and return the virtual milliseconds that it waited."""

        async def admit() -> float:
            began = simulation.now_ms
            await self.guard.admit(payload, self.group, Deadline(self.world, 30_000))  # type: ignore[arg-type]
            return simulation.now_ms - began

        return simulation.run(admit())


def test_admission_rejection_is_a_plain_caller_error() -> None:
    """Admission control rejects an insert with CallerError itself, not with a subclass.

    A subclass would be treated as a final result, even after an attempt that may have taken effect.
    """
    with Simulation(1) as simulation:
        fixture = Fixture(simulation)
        fixture.used = 1_000_000
        with pytest.raises(CallerError) as caught:
            fixture.run(simulation, INSERT)
    assert type(caught.value) is CallerError
    assert caught.value.code == Status.WRITE_PROCESS_REJECT


def test_a_writer_waits_for_memory() -> None:
    with Simulation(1) as simulation:
        fixture = Fixture(simulation)
        fixture.used = 1_000_000

        async def flush() -> None:
            await asyncio.sleep(1.0)
            fixture.used = 0

        simulation.spawn(flush())
        assert 1_000 <= fixture.run(simulation, INSERT) <= 1_200


def refused(simulation: Simulation, fixture: Fixture) -> CallerError:
    caught: list[Any] = []

    async def admit() -> None:
        try:
            await fixture.guard.admit(INSERT, fixture.group, Deadline(fixture.world, 30_000))  # type: ignore[arg-type]
        except CallerError as error:
            caught.append(error)

    simulation.run(admit())
    assert len(caught) == 1
    return caught[0]


def test_insert_is_rejected_if_memory_stays_full() -> None:
    with Simulation(1) as simulation:
        fixture = Fixture(simulation)
        fixture.used = 1_000_000
        error = refused(simulation, fixture)
        assert error.code == Status.WRITE_PROCESS_REJECT
        assert "writes are faster" in error.message
        assert WAIT_MS_MAX - 100 <= simulation.now_ms <= WAIT_MS_MAX + 100


@pytest.mark.parametrize(
    "free",
    [
        {"n1": MIB // 2, "n2": 0},
        {"n1": MIB // 2, "n2": 5 * MIB, "n3": 0},
        {"n1": 5 * MIB, "n2": 0, "n3": MIB - 1},
        {"n1": 0, "n2": 0, "n3": 0},
    ],
)
def test_only_inserts_are_rejected_when_a_majority_lacks_disk_space(
    free: dict[str, int],
) -> None:
    with Simulation(1) as simulation:
        fixture = Fixture(simulation, **free)
        error = refused(simulation, fixture)
        assert error.code == Status.WRITE_PROCESS_REJECT
        assert "reserve" in error.message
        for node, size in fixture.free.items():
            assert (f"node {node} has {size // MIB} MiB" in error.message) == (size < MIB)
        assert simulation.now_ms < 100
        fixture.used = 10_000_000
        assert fixture.run(simulation, OTHER) < 100


@pytest.mark.parametrize("free", [{}, {"n2": 0}, {"n1": 5 * MIB, "n3": 0}, {"n1": MIB, "n2": MIB, "n3": MIB}])
def test_insert_is_admitted_when_a_majority_has_disk_space(free: dict[str, int]) -> None:
    with Simulation(1) as simulation:
        assert Fixture(simulation, **free).run(simulation, INSERT) < 10


def test_leader_with_a_full_disk_rejects_an_insert_after_transferring_leadership() -> None:
    with Simulation(1) as simulation:
        fixture = Fixture(simulation, n1=0, n2=5 * MIB, n3=5 * MIB)

        async def hand_over() -> None:
            await asyncio.sleep(1.0)
            fixture.group.leads = False

        simulation.spawn(hand_over())
        assert "leadership is moving" in refused(simulation, fixture).message
        assert 1_000 <= simulation.now_ms <= 1_200


def test_waiting_insert_is_admitted_when_disk_space_is_freed() -> None:
    with Simulation(1) as simulation:
        fixture = Fixture(simulation, n1=0, n2=5 * MIB)

        async def clear() -> None:
            await asyncio.sleep(1.0)
            fixture.free[1] = 5 * MIB

        simulation.spawn(clear())
        assert 1_000 <= fixture.run(simulation, INSERT) <= 1_200


def test_insert_waits_while_too_many_entries_are_uncommitted() -> None:
    with Simulation(1) as simulation:
        fixture = Fixture(simulation)
        fixture.raw.last_index += 5
        assert "5 uncommitted entries" in refused(simulation, fixture).message
        assert simulation.now_ms >= WAIT_MS_MAX - 100
        fixture.raw.commit += 1
        assert fixture.run(simulation, INSERT) < 10


@pytest.mark.parametrize(
    ("free", "aside"),
    [
        ({"n1": MIB // 2 - 1}, True),
        ({"n1": MIB // 2 - 1, "n2": 0}, False),
        ({"n1": MIB // 2}, False),
        ({"n2": 0}, False),
    ],
)
def test_full_follower_declines_appends_only_if_the_others_form_a_majority(free: dict[str, int], aside: bool) -> None:
    with Simulation(1) as simulation:
        fixture = Fixture(simulation, **free)
        assert fixture.guard.declines_appends(fixture.group, [INSERT]) is aside  # type: ignore[arg-type]


def test_free_space_is_that_of_the_fullest_directory() -> None:
    with Simulation(1) as simulation:
        free = {"/data/data": 7, "/data/wal": 3}
        queried: list[str] = []

        def free_bytes(path: str) -> int:
            queried.append(path)
            return free[path]

        world = SimpleNamespace(clock=simulation.world("guard").clock, files=SimpleNamespace(free_bytes=free_bytes))
        short: list[bool] = []
        disk = DiskSpace(world, Settings(NodeAddress("h", 1, 2, 3), (), "/data"), lambda: bool(short))  # type: ignore[arg-type]
        assert [disk.free_bytes for _ in range(5)] == [3] * 5
        assert len(queried) == 2
        free["/data/data"] = 1
        simulation.run_until(1_000.0)
        assert disk.free_bytes == 1
        short.append(True)
        assert disk.free_bytes == 0


@pytest.mark.parametrize("used", [0, 500_000])
def test_insert_is_admitted_immediately_below_the_memory_limit(used: int) -> None:
    with Simulation(1) as simulation:
        fixture = Fixture(simulation)
        fixture.used = used
        assert fixture.run(simulation, INSERT) < 10
